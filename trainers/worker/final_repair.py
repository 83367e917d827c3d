"""Finds the workers whose last weights the final model lacks, and adds them from their checkpoints if possible."""

from collections.abc import Sequence

from gosgd.gossip.communication.membership.member import StopReason
from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.checkpoints.consensus import CheckpointConsensus
from gosgd.trainers.checkpoints.selection import load_for_consensus, read_all_metadata
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import RunSummary


def repair_final_model(exchange: Exchange, directory: RunDirectory, summary: RunSummary) -> None:
    """Add the missing workers to the weights, and record the outcome. Every shard of the last worker calls this."""
    if not (missing := exchange.missing_workers):
        return
    flat, shard = exchange.flat, exchange.job.shard or Shard()
    statuses = {member.rank: exchange.transport.status_of(member) for member in sorted(exchange.transport.members())}
    last_steps = {rank: status.step for rank, status in statuses.items() if status.finished or rank in missing}
    checkpoints = {
        metadata.worker: (metadata, state)
        for metadata, state in load_for_consensus(directory.checkpoints, interval=0)
        if metadata.job == directory.job_number() and metadata.step >= last_steps.get(metadata.worker, float("inf"))
    }
    failures = shard.sum(*(rank not in checkpoints for rank in missing))
    repaired = [rank for rank, count in zip(missing, failures, strict=True) if not count]
    lost = [rank for rank in missing if rank not in repaired]
    if not shard.any(checkpoints.keys() != last_steps.keys()):
        # Start over, because a failed worker may have sent some of its blocks, or received those of others.
        flat.load_part(CheckpointConsensus(directory, [*checkpoints.values()]).vector())
    elif repaired:
        vector = CheckpointConsensus(directory, [checkpoints[rank] for rank in repaired]).vector()
        flat.vector.lerp_(flat.part(vector), len(repaired) / (len(last_steps) - len(lost)))
    flat.reshard()
    summary["repaired_workers"], summary["missing_workers"] = repaired, lost
    if shard.index == 0 and repaired:
        directory.add_notice(f"the final average lacked workers {repaired}, and was repaired from the checkpoints")
    if shard.index == 0 and lost:
        directory.add_notice(
            f"warning: the final model lacks the last weights of workers {lost}; no checkpoint here has them"
        )
    if finished := finished_workers(exchange, lost):
        exchange.job.checks.fail(
            "incomplete_final_model",
            f"workers {finished} have finished training, but their last weights have not arrived, so the model in"
            " final/ lacks them; bring the checkpoints of all workers into one run directory, delete final/, and"
            " repeat the command with --resume auto",
        )


def finished_workers(exchange: Exchange, ranks: Sequence[int]) -> list[int]:
    """Return those that have taken all their steps. The job survives a worker that fails earlier, however late."""
    finishes = {
        member.rank: exchange.transport.status_of(member).finish for member in sorted(exchange.transport.members())
    }
    return [rank for rank in ranks if finishes.get(rank) == StopReason.ALL_STEPS_DONE]


def check_not_partitioned(exchange: Exchange, directory: RunDirectory, steps: int) -> None:
    """Fail if workers that were taken for lost have completed the job of `steps` steps on their own.

    From here, a network partition looks like a failed host. Only a shared run directory can tell them apart.
    """
    transport = exchange.transport
    cut_off = {
        (directory.job_number(), member.rank, member.generation)
        for member in transport.members()
        if transport.long_unreachable(member) and not transport.status_of(member).finished
        if member.rank not in exchange.missing_workers
    }
    checkpoints = read_all_metadata(directory.checkpoints) if cut_off else []
    if apart := {
        one.worker for one in checkpoints if (one.job, one.worker, one.incarnation) in cut_off and one.job_step >= steps
    }:
        exchange.job.checks.fail(
            "unreachable_workers",
            f"workers {sorted(apart)} were cut off from worker {exchange.me.rank} and have trained a separate model, so"
            " the model in final/ lacks their training; repair the network, and train again in a new run directory",
        )
