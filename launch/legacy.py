"""Released functions that the commands no longer call."""

from __future__ import annotations

from gosgd.configs import ConfigError, LoadedConfig
from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.launch.consensus.curve import Curve
from gosgd.launch.jobs.load_config import build_model_for_planning, locate_errors
from gosgd.launch.jobs.validation import format_regularized_layers
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.run_data import load_run_data


def describe_regularized_layers(loaded: LoadedConfig[RunConfig]) -> list[str]:
    """Return one line for each regularizer, and one for each of its layers.

    Raises:
        UserError: a regularizer does not fit the model.
    """
    run = loaded.config
    if not run.regularizers:
        return []
    try:
        with locate_errors(loaded):
            data = load_run_data(run)
            model = build_model_for_planning(run, data)
    except ConfigError as error:  # the configuration may be meant for a host that has the files
        return [f"the regularized layers cannot be listed without the data and the model: {error}"]
    with locate_errors(loaded, "regularizers"):
        regularizers = regularizer_setup.build(run, model, data)
    return format_regularized_layers(run, regularizers)


def repeats_of(curves: list[Curve], settings: ConsensusSimConfig) -> str:
    """Return the number of repeats for a heading. A user's code is executed only once."""
    executed = [bool(curve.case.custom_code) for curve in curves]
    if all(executed):
        return "1"
    return f"{settings.repeats} (1 for executed code)" if any(executed) else str(settings.repeats)
