"""The table that `gosgd calibrate` prints."""

import itertools
from collections.abc import Sequence

from gosgd.gossip.simulation.computation import UNCOMPRESSED
from gosgd.launch.calibration.cluster_file import ClusterFile
from gosgd.launch.output import table
from gosgd.trainers.data.summary_line import pluralize
from gosgd.utils.byte_sizes import size
from gosgd.utils.durations import format_duration

_SHOWN_FORMATS = (UNCOMPRESSED, "bfloat16", "int8", "modulo")
_SHOWN_POWERSGD = "rank4"


def format_cluster(cluster: ClusterFile) -> str:
    assert isinstance(cluster.step_time, list) and cluster.model_bytes
    title = (
        f"{cluster.job}: {size(cluster.model_bytes)} of weights, on {pluralize(len(cluster.nodes), 'node')} with"
        f" {pluralize(cluster.workers_per_node, 'worker')} each ({cluster.device})"
    )
    bandwidths = cluster.bandwidth if isinstance(cluster.bandwidth, list) else [None] * len(cluster.nodes)
    step_times = itertools.batched(cluster.step_time, cluster.workers_per_node, strict=True)
    nodes = [["node", "step time", "bandwidth"]] + [
        [f"{index} {name}", _format_range(times), bandwidth or "-"]
        for index, (name, times, bandwidth) in enumerate(zip(cluster.nodes, step_times, bandwidths, strict=True))
    ]
    return "\n\n".join([title, table(nodes), table(_other_rows(cluster), left=2)])


def _format_range(times: Sequence[float]) -> str:
    return " to ".join(dict.fromkeys(map(format_duration, (min(times), max(times)))))


def _other_rows(cluster: ClusterFile) -> list[list[str]]:
    rows = [["jitter of a step", f"{cluster.jitter:.1%}"]]
    if cluster.bandwidth is not None:
        rows.append(["latency between nodes", format_duration(cluster.latency_s)])
    if cluster.intra_node_latency is not None:
        rows.append(["within a node", f"{cluster.intra_node_bandwidth}, {format_duration(cluster.intra_node_latency)}"])
    if isinstance(cluster.write_time, dict) and isinstance(cluster.merge_time, dict):
        for name in _SHOWN_FORMATS:
            times = f"{format_duration(cluster.write_time[name])} + {format_duration(cluster.merge_time[name])}"
            rows.append([f"write + merge, {'uncompressed' if name == UNCOMPRESSED else name}", times])
    if isinstance(cluster.powersgd_time, dict):
        rows.append(["PowerSGD with rank 4", format_duration(cluster.powersgd_time[_SHOWN_POWERSGD])])
    if "orthogonalize_time" in cluster.model_fields_set:
        rows.append(["orthogonalization", format_duration(cluster.orthogonalize_time)])
    return rows
