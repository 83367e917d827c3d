"""The time for which a new job transfers weights before its first step and after its last one."""

from gosgd.gossip.methods.async_diloco.options import AsyncDiLoCoConfig
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSyncConfig
from gosgd.gossip.methods.downpour import DownpourConfig
from gosgd.gossip.methods.easgd import EASGDConfig
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.overlapping_config import OverlappingConfig
from gosgd.gossip.methods.p2p.options import PeerToPeerConfig
from gosgd.gossip.weights.weight_means import summation_dtype
from gosgd.launch.jobs.prediction.asynchronous import packet_bytes
from gosgd.launch.jobs.prediction.dry_run import DryRun


def start_and_finish_s(dry_run: DryRun, options: MethodConfig) -> tuple[float, float] | None:
    """Return both durations on the slowest link, or None for an unknown method.

    The workers of a new job build equal weights, so only DDP broadcasts them. Simulated time includes neither phase.
    """
    finish_copies = _finish_copies(dry_run, options)
    if finish_copies is None:
        return None
    if dry_run.cluster.nodes == 1:
        return 0.0, 0.0
    copy_s = dry_run.simulated_bytes(dry_run.flat.vector.nbytes) / min(dry_run.link_bytes_per_s())
    return copy_s if isinstance(options, FullySyncConfig) else 0.0, finish_copies * copy_s


def _finish_copies(dry_run: DryRun, options: MethodConfig) -> float | None:
    """Return the copies of the weights that the busiest link carries for the final model."""
    cluster = dry_run.cluster
    remote_workers = cluster.workers - cluster.workers_per_node
    widening = summation_dtype(dry_run.flat.vector.dtype).itemsize / dry_run.flat.vector.itemsize
    match options:
        case GoSGDConfig() | PeerToPeerConfig():  # a pipelined chain through the hosts
            return widening * (1 + (cluster.nodes - 2) / (8 * max(1, cluster.nodes - 1)))
        case AsyncDiLoCoConfig():  # a last update from every worker to every other
            update_bytes = sum(packet_bytes(dry_run, bits=2 if options.bits == 2 else 1))
            return (
                cluster.workers_per_node
                * remote_workers
                * update_bytes
                / dry_run.simulated_bytes(dry_run.flat.vector.nbytes)
            )
        case DownpourConfig():  # the last push
            return remote_workers
        case FullySyncConfig() | BalancedSyncConfig() | EASGDConfig():  # worker 0's host has the final model
            return 0
        case OverlappingConfig():  # an all-reduce, unless the last step leaves equal weights
            return widening * 2 * (cluster.workers - 1) / cluster.workers
    return None
