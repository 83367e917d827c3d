"""The options with which `gosgd explain` and `gosgd compare` describe a cluster, in place of a `simulate` section."""

from __future__ import annotations

import math
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from gosgd.launch.argument_parser import parse_duration
from gosgd.utils.durations import parse_quantity
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from gosgd.configs import LoadedConfig
    from gosgd.gossip.simulation.options import SimulateConfig
    from gosgd.launch.calibration.cluster_file import ClusterFile
    from gosgd.launch.calibration.sources import Sources
    from gosgd.trainers.config import RunConfig

DEFAULT_STEP_TIME_S = 1.0
_MAX_JITTER = 5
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


def _parse_jitter(text: str) -> float:
    jitter = parse_quantity(text, {"": 1.0, "%": 0.01})
    if jitter is None or jitter > _MAX_JITTER:
        raise ArgumentTypeError(f"got {text!r}, expected a number from 0 to {_MAX_JITTER}, such as 0.2 or 20%")
    return jitter


def _parse_stragglers(text: str) -> list[float]:
    factors = [parse_quantity(word, {"x": 1.0}) or 0.0 for word in text.split(",")]
    if min(factors) < 1:
        raise ArgumentTypeError(f"got {text!r}, expected a factor of at least 1x for each slow host, as in 3x,1.5x")
    return factors


def add_cluster_options(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--cluster",
        type=Path,
        metavar="FILE",
        help="the measurements of gosgd calibrate; the options below replace single figures",
    )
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
    parser.add_argument(
        "--latency",
        type=parse_duration,
        metavar="TIME",
        help="one-way latency between hosts, such as 5ms (default: simulate.latency)",
    )
    parser.add_argument(
        "--stragglers",
        type=_parse_stragglers,
        metavar="Ax,Bx",
        help="permanent stragglers: how many times as long a step takes on each slow host, such as 3x or 3x,1.5x",
    )
    parser.add_argument(
        "--jitter",
        type=_parse_jitter,
        metavar="SIGMA",
        help="random stragglers: the relative variation of each step's time, such as 0.2 (default: simulate.jitter)",
    )


class GivenJob(NamedTuple):
    """A configuration and its cluster, and which of its parts are the user's rather than placeholders.

    Attributes:
        simulate: the job's section with the cluster file and the options applied; None if there are none of these.
        sources: which of its figures were measured.
        cluster_file: that of `--cluster`, unless `--model-size` replaces the model that it was measured with.
    """

    loaded: LoadedConfig[RunConfig]
    has_step_time: bool
    has_exchange: bool
    simulate: SimulateConfig | None
    sources: Sources | None
    cluster_file: ClusterFile | None


def load_job(args: Namespace) -> GivenJob:
    from gosgd.launch.calibration.cluster_file import ClusterFile
    from gosgd.launch.jobs.load_config import read_run_config
    from gosgd.launch.jobs.placeholders import NO_EXCHANGE, read_with_placeholders
    from gosgd.trainers.run_options import MAX_WORKERS

    config, overrides, workers = args.config, args.overrides, args.workers
    for flag, count in (("--hosts", args.hosts), ("--workers", workers)):
        if count is not None and not 1 <= count <= MAX_WORKERS:
            raise UserError(f"got {flag} {count}, expected 1 to {MAX_WORKERS}")
    cluster_file = None if args.cluster is None else ClusterFile.read(args.cluster)
    if config is None:
        if args.plot or not (cluster_file or (args.model_size and args.bandwidth and (args.hosts or workers))):
            alternative = "for --plot" if args.plot else "or else --model-size, --hosts and --bandwidth"
            raise UserError(f"got no CONFIG, expected a YAML file or a recipe such as gpt2, {alternative}")
        config, overrides = _BASE_RECIPE, ["run.workers=1"]
    # The command supplies the step time and chooses the method, so the job may lack them. A plot needs a real method.
    placeholders = {"simulate.step_time": str(DEFAULT_STEP_TIME_S)} | (
        {} if getattr(args, "plot", None) else NO_EXCHANGE
    )
    loaded, filled_in = read_with_placeholders(config, overrides, workers, placeholders)
    overrides = [*overrides, *(f"{key}={placeholders[key]}" for key in filled_in)]
    has_workers = workers is not None or (args.config is not None and "run.workers" in loaded.places)
    if cluster_file is not None and not has_workers:
        hosts = args.hosts or len(cluster_file.nodes)
        loaded = read_run_config(config, overrides, hosts * _measured_workers_per_node(cluster_file, loaded.config))
    elif workers is None and (args.hosts or 0) > loaded.config.run.workers:
        loaded = read_run_config(config, overrides, args.hosts)
    _check_network_options(args, loaded.config)
    has_own_step_time = loaded.config.simulate is not None and "simulate.step_time" not in filled_in
    has_step_time = has_own_step_time or args.step_time is not None or cluster_file is not None
    has_exchange = args.config is not None and "exchange" not in filled_in
    simulate, sources = _describe_cluster(args, loaded.config, cluster_file)
    return GivenJob(loaded, has_step_time, has_exchange, simulate, sources, None if args.model_size else cluster_file)


def _measured_workers_per_node(cluster_file: ClusterFile, job: RunConfig) -> int:
    workers, remainder = divmod(cluster_file.gpus_per_node, job.train.processes)
    if remainder:
        raise UserError(
            f"--cluster: got nodes with {cluster_file.gpus_per_node} processes, expected a multiple of"
            f" train.{job.train.processes_key} = {job.train.processes}; calibrate this job, or add --hosts and"
            " --workers"
        )
    return workers


def _check_network_options(args: Namespace, job: RunConfig) -> None:
    workers = job.run.workers
    if args.bandwidth is None and job.simulate is None and args.cluster is None:
        for name in ("step_time", "latency", "stragglers", "jitter"):
            if getattr(args, name) is not None:
                raise UserError(
                    f"got --{name.replace('_', '-')} without --bandwidth, expected a bandwidth as well, such as"
                    " --bandwidth 1Gbit/s"
                )
    if args.step_time == 0:
        raise UserError("got --step-time 0, expected a time above 0 such as 0.5s")
    if args.hosts is not None and args.hosts > workers:
        raise UserError(f"got --hosts {args.hosts}, expected 1 to {workers}, the number of workers; see --workers")


def _describe_cluster(
    args: Namespace, job: RunConfig, cluster_file: ClusterFile | None
) -> tuple[SimulateConfig | None, Sources | None]:
    """The options take precedence over the cluster file, and that over the job's `simulate` section."""
    from gosgd.gossip.simulation.options import SimulateConfig, format_bandwidth, parse_size
    from gosgd.launch.calibration.sources import find_sources

    workers = job.run.workers
    changes: dict[str, Any] = {
        key: value
        for key in ("step_time", "latency", "jitter", "model_size")
        if (value := getattr(args, key)) is not None
    }
    if args.bandwidth is not None:
        changes["bandwidth"] = format_bandwidth(args.bandwidth)
    if args.hosts is not None:
        changes["workers_per_node"] = math.ceil(workers / args.hosts)
    elif cluster_file is not None:
        changes["workers_per_node"] = min(workers, _measured_workers_per_node(cluster_file, job))
    if args.hosts == 1 or (cluster_file is not None and changes["workers_per_node"] == workers):
        changes["bandwidth"] = None
    if job.simulate is None and not changes:
        return None, None
    measured: dict[str, Any] = {}
    if cluster_file is not None:
        measured = cluster_file.figures(workers, changes["workers_per_node"], job.train.processes)
        if args.model_size is not None:
            changes |= cluster_file.scaled_to(parse_size(args.model_size))
    simulate = (job.simulate or SimulateConfig(step_time=DEFAULT_STEP_TIME_S)).model_copy(update=measured | changes)
    if cluster_file is not None and workers > simulate.workers_per_node and simulate.bandwidth is None:
        raise UserError(
            "--cluster: got a file without a bandwidth between nodes, expected one for several hosts; calibrate on at"
            " least two nodes, or add --bandwidth"
        )
    if args.stragglers:
        changes["step_time"] = _with_stragglers(simulate, workers, args.stragglers)
        simulate = simulate.model_copy(update=changes)
    return simulate, find_sources(simulate, workers, job.train.processes, measured.keys() - changes.keys())


def _with_stragglers(simulate: SimulateConfig, workers: int, factors: list[float]) -> list[float]:
    """Return each worker's step time if the last hosts are slower."""
    hosts = math.ceil(workers / simulate.workers_per_node)
    if len(factors) > hosts:
        raise UserError(f"--stragglers: got {len(factors)} factors, expected at most one for each of the {hosts} hosts")
    if isinstance(times := simulate.step_time, str):
        raise UserError(f"--stragglers: got the step time {times}, expected seconds; add --step-time")
    by_host = dict(enumerate(factors, hosts - len(factors)))
    by_rank = times if isinstance(times, list) else [times] * workers
    return [seconds * by_host.get(rank // simulate.workers_per_node, 1) for rank, seconds in enumerate(by_rank)]
