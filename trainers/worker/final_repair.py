"""Repairs a final model that lacks the last weights of some workers, from their checkpoints."""

from __future__ import annotations

from gosgd.gossip.communication.membership.member import StopReason
from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.checkpoints.consensus import CheckpointConsensus
from gosgd.trainers.checkpoints.selection import load_for_consensus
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
    # The job survives a worker that fails during its training, however late.
    if finished := [rank for rank in lost if rank in statuses and statuses[rank].finish == StopReason.ALL_STEPS_DONE]:
        exchange.job.checks.fail(
            "incomplete_final_model",
            f"workers {finished} have finished training, but their last weights have not arrived, so the model in"
            " final/ lacks them; bring the checkpoints of all workers into one run directory, delete final/, and"
            " repeat the command with --resume auto",
        )
