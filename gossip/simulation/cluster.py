"""The nodes of a simulated cluster, and the duration of collective operations on them."""

import math
from collections import Counter
from collections.abc import Collection

from gosgd.gossip.simulation.network import Network, all_reduce_seconds
from gosgd.gossip.simulation.options import SimulateConfig, parse_bandwidth
from gosgd.utils.errors import UserError


class SimulatedCluster:
    """Assigns consecutive workers to nodes. The last node may be partly filled.

    Attributes:
        processes: number of GPUs per worker.
        server: rank of the parameter server, which has a separate node with the same bandwidth as node 0.
        bytes_per_s: bandwidth of each node, including the server's.

    Raises:
        UserError: the options are incompatible with the number of workers.
    """

    def __init__(self, options: SimulateConfig, workers: int, processes: int = 1) -> None:
        self.workers = workers
        self.processes = processes = options.gpus_per_worker or processes
        self.workers_per_node = min(workers, options.workers_per_node)
        self.nodes = math.ceil(workers / self.workers_per_node)
        self.server = self.nodes * self.workers_per_node
        self.links_per_node = options.links_per_node
        self.latency_s = options.latency_s
        self._intra_node_bytes_per_s = parse_bandwidth(options.intra_node_bandwidth)
        if processes > 1 and workers > 1 and self.nodes == 1 and options.bandwidth is not None:
            raise UserError(
                f"got simulate.workers_per_node={options.workers_per_node}, which puts all {workers} workers of"
                f" {processes} GPUs each on one node, where simulate.bandwidth has no effect; it counts workers, not"
                " GPUs, so set it to 1 for one replicated worker per node"
            )
        bandwidths = options.bandwidth if isinstance(options.bandwidth, list) else [options.bandwidth] * self.nodes
        if len(bandwidths) != self.nodes:
            raise UserError(
                f"simulate.bandwidth: got {len(bandwidths)} values, expected one for each of the {self.nodes} nodes;"
                " change the list, --workers or simulate.workers_per_node"
            )
        self.bytes_per_s = [parse_bandwidth(bandwidth) for bandwidth in [*bandwidths, bandwidths[0]]]
        self.card = self.network().card
        self._rings: dict[tuple[tuple[int, ...], int], tuple[float, float]] = {}

    def node_index(self, rank: int) -> int:
        return rank // self.workers_per_node

    def network(self) -> Network:
        return Network(
            len(self.bytes_per_s),
            self.bytes_per_s,
            self.latency_s,
            self.workers_per_node,
            self._intra_node_bytes_per_s,
            self.links_per_node,
            self.processes,
        )

    def all_reduce_seconds(self, nbytes: int, ranks: Collection[int], all_processes: bool) -> float:
        """Return the duration of an all-reduce among the given workers, using either one or all GPUs per worker.

        As in NCCL, the ring visits a node's GPUs consecutively, so it crosses each node's link once per direction. The
        slowest link determines the speed. NCCL runs parallel rings through the network cards of the GPUs involved.
        """
        gpus_per_rank = self.processes if all_processes else 1
        num_gpus = len(ranks) * gpus_per_rank
        if num_gpus == 1:
            return 0.0
        ring = tuple(ranks), gpus_per_rank
        if ring not in self._rings:  # cached because every worker asks for every gradient bucket
            self._rings[ring] = self._ring_bandwidth_and_latency(*ring)
        return all_reduce_seconds(nbytes, num_gpus, *self._rings[ring])

    def _ring_bandwidth_and_latency(self, ranks: Collection[int], gpus_per_rank: int) -> tuple[float, float]:
        """Return the bandwidth of a ring's slowest hop, and the mean latency of its hops."""
        cards = {self.card(rank, gpu) for rank in ranks for gpu in range(gpus_per_rank)}
        cards_by_node = Counter(card // self.links_per_node for card in cards)
        num_gpus, num_nodes = len(ranks) * gpus_per_rank, len(cards_by_node)
        bandwidths = [self._intra_node_bytes_per_s] if num_gpus > num_nodes else []
        if num_nodes > 1:
            bandwidths += [self.bytes_per_s[node] * used / self.links_per_node for node, used in cards_by_node.items()]
        return min(bandwidths), self.latency_s * ((num_nodes - 1) / (num_gpus - 1))

    def broadcast_seconds(self, nbytes: int) -> float:
        """Return the time to broadcast new weights from a worker's first process to its other processes."""
        return nbytes / self._intra_node_bytes_per_s if self.processes > 1 else 0.0
