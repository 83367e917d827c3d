"""The options with which `gosgd explain` and `gosgd compare` describe a cluster, in place of a `simulate` section."""

from __future__ import annotations

import math
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from typing import TYPE_CHECKING, Any, NamedTuple

from gosgd.launch.argument_parser import parse_duration
from gosgd.utils.errors import ConfigError, UserError

if TYPE_CHECKING:
    from gosgd.configs import LoadedConfig
    from gosgd.gossip.simulation.options import SimulateConfig
    from gosgd.trainers.config import RunConfig

DEFAULT_STEP_TIME_S = 1.0
_BASE_RECIPE = "digits"
"""Supplies the defaults if only --model-size is given. Its model and its method are not used."""


def _parse_bandwidth(text: str) -> float:
    """Convert a bandwidth such as `100Mbit/s` or `12.5MB/s` to bytes per second."""
    from gosgd.gossip.simulation.options import parse_bandwidth

    bytes_per_s = parse_bandwidth(text)
    if math.isinf(bytes_per_s):
        raise ArgumentTypeError(f"got {text!r}, expected a bandwidth above 0 such as 100Mbit/s, 1Gbit/s or 12.5MB/s")
    return bytes_per_s


def _parse_model_size(text: str) -> str:
    from gosgd.gossip.simulation.options import SimulateConfig

    try:
        SimulateConfig.of(step_time=DEFAULT_STEP_TIME_S, model_size=text)
    except UserError as error:
        raise ArgumentTypeError(str(error).removeprefix("model_size: ")) from None
    return text


def add_cluster_options(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--model-size",
        type=_parse_model_size,
        metavar="SIZE",
        help="size of the weights, such as 4GB (default: simulate.model_size, or the model's)",
    )
    parser.add_argument(
        "--workers", type=int, metavar="N", help="worker processes (default: run.workers, at least --hosts)"
    )
    parser.add_argument(
        "--bandwidth",
        type=_parse_bandwidth,
        metavar="RATE",
        help="network bandwidth per host, such as 100Mbit/s (default: simulate.bandwidth)",
    )
    parser.add_argument(
        "--step-time",
        type=parse_duration,
        metavar="TIME",
        help="computation time of a training step (default: simulate.step_time)",
    )
    parser.add_argument(
        "--hosts",
        type=int,
        metavar="N",
        help="number of hosts (default: from simulate, or one per worker)",
    )


class GivenJob(NamedTuple):
    """A configuration, and which of its parts are the user's rather than placeholders."""

    loaded: LoadedConfig[RunConfig]
    has_step_time: bool
    has_exchange: bool


def load_job(args: Namespace) -> GivenJob:
    from gosgd.configs.error_messages import MISSING_TEXT
    from gosgd.launch.jobs.load_config import read_run_config
    from gosgd.trainers.run_options import MAX_WORKERS

    config, overrides, workers = args.config, args.overrides, args.workers
    for flag, count in (("--hosts", args.hosts), ("--workers", workers)):
        if count is not None and not 1 <= count <= MAX_WORKERS:
            raise UserError(f"got {flag} {count}, expected 1 to {MAX_WORKERS}")
    if config is None:
        if args.plot or not (args.model_size and args.bandwidth and (args.hosts or workers)):
            alternative = "for --plot" if args.plot else "or else --model-size, --hosts and --bandwidth"
            raise UserError(f"got no CONFIG, expected a YAML file or a recipe such as gpt2, {alternative}")
        config, overrides = _BASE_RECIPE, ["run.workers=1"]
    # The command supplies the step time and chooses the method, so the job may lack them. A plot needs a real method.
    placeholders: dict[str, Any] = {"simulate.step_time": DEFAULT_STEP_TIME_S}
    if not getattr(args, "plot", None):
        placeholders["exchange"] = "{method: none}"
    filled_in: list[str] = []
    while True:
        try:
            loaded = read_run_config(config, overrides, workers)
            break
        except ConfigError as error:
            missing = [key for key in placeholders if f": {key}: {MISSING_TEXT}" in str(error) and key not in filled_in]
            if not missing:
                raise
            filled_in += missing
            overrides = [*overrides, *(f"{key}={placeholders[key]}" for key in missing)]
    if workers is None and (args.hosts or 0) > loaded.config.run.workers:
        loaded = read_run_config(config, overrides, args.hosts)
    _check_network_options(args, loaded.config)
    has_own_step_time = loaded.config.simulate is not None and "simulate.step_time" not in filled_in
    has_exchange = args.config is not None and "exchange" not in filled_in
    return GivenJob(loaded, has_own_step_time or args.step_time is not None, has_exchange)


def _check_network_options(args: Namespace, job: RunConfig) -> None:
    workers = job.run.workers
    if args.step_time is not None and args.bandwidth is None and job.simulate is None:
        raise UserError(
            "got --step-time without --bandwidth, expected a bandwidth as well, such as --bandwidth 1Gbit/s"
        )
    if args.step_time == 0:
        raise UserError("got --step-time 0, expected a time above 0 such as 0.5s")
    if args.hosts is not None and args.hosts > workers:
        raise UserError(f"got --hosts {args.hosts}, expected 1 to {workers}, the number of workers; see --workers")


def simulate_section(args: Namespace, job: RunConfig) -> SimulateConfig | None:
    """Return the job's simulated-cluster settings with the command-line options applied; None if unset."""
    from gosgd.gossip.simulation.options import SimulateConfig

    changes: dict[str, Any] = {}
    if args.step_time is not None:
        changes["step_time"] = args.step_time
    if args.bandwidth is not None:
        megabits = args.bandwidth * 8 / 1e6
        changes["bandwidth"] = f"{megabits / 1e3:.15g}Gbit/s" if megabits >= 1e3 else f"{megabits:.15g}Mbit/s"
    if args.model_size is not None:
        changes["model_size"] = args.model_size
    if args.hosts is not None:
        changes["workers_per_node"] = math.ceil(job.run.workers / args.hosts)
    if args.hosts == 1:
        changes["bandwidth"] = None
    return (
        (job.simulate or SimulateConfig(step_time=DEFAULT_STEP_TIME_S)).model_copy(update=changes)
        if changes
        else job.simulate
    )
