"""Compare the all-reduce of the timing model with published nccl-tests results of three A100 clusters.

The model gets the nominal bandwidths and no latency. benchmarks/README.md cites the sources.
"""

from typing import NamedTuple

from benchmarks.common import command_line, report
from gosgd.gossip.simulation.cluster import SimulatedCluster
from gosgd.gossip.simulation.options import SimulateConfig

_FIRST_MIB, _NVLINK = 32, "300GB/s"


class Published(NamedTuple):
    """A cluster and its out-of-place times for messages of 32 MiB, 64 MiB and so on."""

    nodes: int
    gpus_per_node: int
    bandwidth: str
    microseconds: list[float]


CLUSTERS = {
    "AWS p4de": Published(2, 8, "400Gbit/s", [1540.2, 2644.6, 3912.9, 7201.7, 13552, 26217, 51406]),
    "Oracle A100": Published(2, 8, "1600Gbit/s", [452.3, 821.7, 1542.0, 3042.7, 6436.0, 9187.8, 18289, 34176, 67689]),
    "ALCF Polaris": Published(8, 4, "400Gbit/s", [2900.0, 3725.9, 7224.2, 14570, 28906, 57697]),
}


def errors(published: Published) -> dict[int, float]:
    """Return the relative error of the predicted time, by message size in MiB."""
    nodes, gpus, bandwidth, microseconds = published
    options = SimulateConfig(step_time=1.0, bandwidth=bandwidth, intra_node_bandwidth=_NVLINK)
    cluster = SimulatedCluster(options, nodes, gpus)
    seconds = {_FIRST_MIB << index: time / 1e6 for index, time in enumerate(microseconds)}
    return {
        mib: cluster.all_reduce_seconds(mib << 20, range(nodes), all_processes=True) / measured - 1
        for mib, measured in seconds.items()
    }


def main(arguments: list[str] | None = None) -> None:
    given, machine = command_line.begin(command_line.parser("simulation.nccl", __doc__), arguments)
    results = {name: errors(published) for name, published in CLUSTERS.items()}
    rows = [[name, str(mib), f"{error:+.0%}"] for name, own in results.items() for mib, error in own.items()]
    print(report.table(["cluster", "MiB", "error of the predicted time"], rows))
    report.finish(given, machine, results)


if __name__ == "__main__":
    report.run(main)
