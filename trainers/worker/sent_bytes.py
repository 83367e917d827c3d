"""Counts the bytes that the workers have sent since the start of training, across restarts and resumes."""

from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.sharded_replicas import Shard


class SentBytesCounter:
    """Adds the bytes of a rank's earlier processes to those of its exchange.

    Counts are None if the method reports no bytes, or if the job was resumed from a checkpoint without a count.
    """

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._shard = exchange.job.shard or Shard()
        self._earlier_bytes: int | None = 0
        self._gathered_counts: dict[int, int | None] = {}

    def restore(self, worker_total: int | None) -> None:
        """Continue from a checkpoint's count, which covers all shards of a worker."""
        self._earlier_bytes = worker_total if worker_total is None or self._shard.index == 0 else 0

    def start(self) -> None:
        """Continue from the count of a failed predecessor, whose steps remain part of the job."""
        exchange = self._exchange
        if exchange.traits.rejoins:
            for worker_id in exchange.view.all_members():
                if worker_id.rank == exchange.me.rank and worker_id != exchange.me:
                    status = exchange.view.status(worker_id)
                    if status.process_steps:
                        self._earlier_bytes = status.sent_bytes
        exchange.departure.after_late_answer = self.share
        self.share()

    def _shard_total(self) -> int | None:
        count = self._exchange.counter.sent_bytes()
        return None if count is None or self._earlier_bytes is None else self._earlier_bytes + round(count)

    def worker_total(self) -> int | None:
        """Return this worker's bytes. All its shards must call this."""
        total = self._sum_over_shards(self._shard_total())
        return None if total is None else round(total)

    def share(self) -> None:
        """Make the count visible to the evaluating worker and to a successor. Call this after every step."""
        if not self._exchange.traits.collective:
            self._exchange.status.set_sent_bytes(self._shard_total())

    def gather(self, all_workers: bool = True) -> None:
        """Collect the counts of synchronous workers for an evaluation, if they all make this call at the same step."""
        pairs = (
            self._exchange.coordination.gather_at_step([self._exchange.me.rank, self._shard_total()])
            if all_workers
            else None
        )
        self._gathered_counts = dict(pairs or ())

    def mean_at_evaluation(self) -> float | None:
        """Return the mean bytes that a worker had sent when it provided the weights that are being evaluated.

        A finished worker has no newer weights, but still sends to the others, so its current count is used.
        """
        exchange, view = self._exchange, self._exchange.view
        contributors = set(view.contributors())
        snapshot_counts = {source.member: source.sent_bytes for source in exchange.publishing.sources}
        counts: dict[int, int | None] = {}
        for worker_id in view.all_members():  # a rank's newest process with a count overwrites the older ones
            status = view.status(worker_id)
            published_count = snapshot_counts.get(worker_id, status.published_sent_bytes)
            if worker_id in contributors and published_count is not None and not status.finished:
                counts[worker_id.rank] = published_count
            elif status.sent_bytes is not None:
                counts[worker_id.rank] = status.sent_bytes
        counts |= self._gathered_counts
        mean = sum(filter(None, counts.values())) / max(len(counts), exchange.job.workers)
        return self._sum_over_shards(None if self._shard_total() is None else mean)

    def _sum_over_shards(self, count: float | None) -> float | None:
        num_unknown, total = self._shard.sum(count is None, count or 0)
        return None if num_unknown else total
