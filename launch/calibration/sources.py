"""Tells which figures of a simulated cluster were measured, and which are assumptions."""

from collections.abc import Collection
from typing import NamedTuple

from gosgd.gossip.simulation.options import COMPUTATION_KEYS, SimulateConfig
from gosgd.trainers.data.summary_line import join_with_and

_FIGURES = {
    "step_time": ("step times", ""),
    "jitter": ("jitter", "no random stragglers"),
    "bandwidth": ("bandwidth", "unlimited bandwidth"),
    "latency": ("latency", "no latency"),
    "intra_node_bandwidth": ("bandwidth within nodes", "unlimited bandwidth within nodes"),
    "write_time": ("writing messages", ""),
    "merge_time": ("merging messages", ""),
    "powersgd_time": ("PowerSGD", ""),
    "orthogonalize_time": ("orthogonalization", ""),
}
"""For each key of `simulate`, its name, and what its default means unless that is to take no time."""


class Sources(NamedTuple):
    """The keys of `simulate` that matter for a job, by their origin, and the sentences that say so."""

    measured: list[str]
    assumed: list[str]
    text: list[str]


def find_sources(simulate: SimulateConfig, workers: int, processes: int, measured_keys: Collection[str]) -> Sources:
    """Sort the figures of a job with `processes` GPUs per worker."""
    unused = {"bandwidth", "latency"} if workers <= simulate.workers_per_node else set()
    if simulate.workers_per_node * processes == 1:
        unused.add("intra_node_bandwidth")
    measured = [key for key in _FIGURES if key in measured_keys and key not in unused]
    assumed = [key for key in _FIGURES if key not in measured_keys and key not in unused]
    is_given = {key: bool(simulate.latency_s if key == "latency" else getattr(simulate, key)) for key in assumed}
    assumptions = []
    if given := [key for key in assumed if is_given[key]]:
        assumptions.append(f"the given {_names(given)}")
    assumptions += [_FIGURES[key][1] for key in assumed if not is_given[key] and key not in COMPUTATION_KEYS]
    if free := [key for key in assumed if not is_given[key] and key in COMPUTATION_KEYS]:
        assumptions.append(f"no time for {_list(free)}")
    text = [f"Measured by gosgd calibrate: {_names(measured)}."] if measured else []
    if assumptions:
        advice = "" if measured else " To measure them, run gosgd calibrate and pass its file with --cluster."
        text.append(f"Assumed: {'; '.join(assumptions)}.{advice}")
    return Sources(measured, assumed, text)


def _names(keys: list[str]) -> str:
    names = [_FIGURES[key][0] for key in keys if key not in COMPUTATION_KEYS]
    computation = [key for key in keys if key in COMPUTATION_KEYS]
    return join_with_and([*names, f"the time of {_list(computation)}"] if computation else names)


def _list(keys: list[str]) -> str:
    return join_with_and([_FIGURES[key][0] for key in keys])
