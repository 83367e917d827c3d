"""The default evaluation interval of a sweep, which gives every run a learning curve."""

from collections.abc import Sequence
from dataclasses import replace

from gosgd.configs.loader import LoadedConfig, with_values
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.launch.experiments.sweep.combinations import Combination, prefix_errors_with_run
from gosgd.launch.jobs.load_config import import_custom_components, locate_errors
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step.components import training_batches
from gosgd.trainers.local_step.task_batches import step_count
from gosgd.trainers.run_data import load_run_data

_EVALUATIONS_PER_RUN = 20


def with_default_eval_interval(combinations: Sequence[Combination]) -> list[Combination]:
    """Set a default `run.eval_every` where it is unset, so that every run has a learning curve."""
    step_counts: dict[str, int] = {}
    results = []
    for combo in combinations:
        run = combo.loaded.config
        if not combo.lacks_eval_every or (run.loop and not run.train.steps):  # only its workers know a loop's epoch
            results.append(combo)
            continue
        cache_key = run.model_dump_json(include={"data": True, "train": True, "run": {"workers"}})
        if cache_key not in step_counts:
            with prefix_errors_with_run(combo.name):
                step_counts[cache_key] = run.train.steps or steps_from_epochs(combo.loaded)
        interval = max(1, step_counts[cache_key] // _EVALUATIONS_PER_RUN)
        results.append(replace(combo, loaded=with_values(combo.loaded, {"run.eval_every": interval})))
    return results


def steps_from_epochs(loaded: LoadedConfig[RunConfig]) -> int:
    run = loaded.config
    import_custom_components(loaded)
    with locate_errors(loaded, "data"):
        return step_count(run, training_batches(run, load_run_data(run, None), WorkerId(0, 0), run.run.workers))
