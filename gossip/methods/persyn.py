"""PerSyn: all workers average their weights periodically (thesis alg. 2).

PerSyn is also known as local SGD. At a synchronisation, the workers' rows of the mixing matrix are (0, 1/M, ..., 1/M).
Row 0, for the unused central weights, is an identity row, because the zero row in the thesis would erase them.
"""

from fractions import Fraction
from functools import cached_property, lru_cache, partial
from typing import Any, Literal

from pydantic import Field, field_validator, model_validator
from torch import Tensor

from gosgd.gossip.communication_matrices import Average, Mix, Schedule, SyncMixing, worker_rows
from gosgd.gossip.methods.base import METHODS
from gosgd.gossip.methods.overlapping import Overlapping, check_overlap
from gosgd.gossip.methods.overlapping_config import OverlappingConfig
from gosgd.gossip.rules.diloco import MeanUpdate
from gosgd.gossip.runtime.devices.transfer_pipeline import Finish, Scratch
from gosgd.gossip.schedules.block_mixing import PendingTransfer
from gosgd.gossip.schedules.neighbour_exchange import StoreChunk
from gosgd.gossip.schedules.streaming import MAX_BLOCKS
from gosgd.gossip.weights.weight_means import all_reduce_bytes


@lru_cache  # cached because it is called at every step
def _periodic_average(tau: int | None, rho: float | None, workers: int, delay: int, blocks: int) -> SyncMixing:
    # Parse rho as an exact decimal, because 0.29 * 100 is less than 29 in floating point.
    rate = Fraction(str(rho)) if tau is None else Fraction(1, tau)
    return SyncMixing("a synchronisation", Average(worker_rows(workers)), rate, delay=delay, blocks=blocks)


class PerSynConfig(OverlappingConfig):
    """Options of `persyn` (local SGD). The rate `rho` is an alternative to the period `tau`.

    Attributes:
        tau: communication period: local steps between two synchronisations; null if `rho` is given.
        rho: synchronisations per step; 1/rho need not be an integer. `auto` stands for 0.1, so that a configuration for
            gossip can be run with `exchange.method=persyn`.
        overlap_steps: local steps during which the all-reduce runs in the background, from 0 (blocking) to the period.
        blocks: number of equal parts of the weights, which are averaged at evenly spaced steps of the period.
        compress: the compressor of the update since the last average, such as `int4`. It uses error feedback.
    """

    alternatives = ("tau", "rho")
    method: Literal["persyn"] = "persyn"
    tau: int | None = Field(default=10, ge=1)
    rho: float | None = Field(default=None, ge=0, le=1)
    overlap_steps: int = Field(default=0, ge=0)
    blocks: int = Field(default=1, ge=1, le=MAX_BLOCKS)

    @model_validator(mode="before")
    @classmethod
    def _rate_replaces_default_period(cls, options: Any) -> Any:
        has_rate = isinstance(options, dict) and options.get("rho", cls.model_fields["rho"].default) is not None
        return {"tau": None, **options} if has_rate else options

    @field_validator("rho", mode="before")
    @classmethod
    def _replace_auto(cls, rho: Any) -> Any:
        return 0.1 if rho == "auto" else rho

    def exchanges(self, workers: int) -> Schedule:
        return [_periodic_average(self.tau, self.rho, workers, self.exchange_delay(), self.streamed_blocks())]

    def exchange_delay(self) -> int:
        return self.overlap_steps

    def streamed_blocks(self) -> int:
        return self.blocks

    def block_rule(self) -> MeanUpdate | None:
        return MeanUpdate() if self.message_compression() else None

    def check(self, workers: int) -> None:
        self.check_compression()
        if self.exchange_delay() or self.streamed_blocks() > 1:
            check_overlap(self, self.exchanges(workers)[0].rate)

    def synchronises(self, step: int) -> bool:
        """Return whether the workers average their weights, or the last block, after this zero-based step."""
        return self.exchanges(1)[0].due(step)

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"rho": rate, "tau": None}


@METHODS.register(PerSynConfig)
class PerSyn(Overlapping):
    """Local SGD with a periodic average over all workers, in one all_reduce of the flat vector."""

    Options = PerSynConfig
    options: PerSynConfig
    synchronisations = 0
    _streamed_bytes = 0  # sent bytes beyond one model per synchronisation; negative if resumed within a round

    def _weights_ready(self) -> None:
        super()._weights_ready()
        self._start_rules()

    def step(self) -> None:
        self.count_step()
        self._exchange_due_block()

    @cached_property
    def _uniform_op(self) -> Mix:
        return Mix.uniform(self.job.workers)

    def _plan_transfer(self, lead: int) -> PendingTransfer | None:
        if not self.options.synchronises(self.steps - 1 + lead):
            return None
        block = self._block_slices[lead]
        return PendingTransfer(
            self.steps + self._overlap_steps,
            lead=lead,
            op=self._uniform_op,
            mix=lambda bucket, store: [partial(self._start_average, bucket, store)],
            report=partial(self.job.clock.all_reduce, self.flat.vector[block].nbytes),
            mix_in_place=partial(self._average_block, block),
        )

    def _transfer_started(self, transfer: PendingTransfer) -> None:
        weights = self.flat.vector[self._block_slices[transfer.lead]]
        self._streamed_bytes += all_reduce_bytes(weights.nbytes, self.job.workers)
        if self._rules is None:
            self.job.clock.recorder.all_reduce(self.job.rank, self.job.workers, weights.nbytes)
        if transfer.lead == 0:
            self.synchronisations += 1
            self._streamed_bytes -= all_reduce_bytes(self.flat.vector.nbytes, self.job.workers)

    def _average_block(self, block: slice) -> None:
        if self._streamed_rule is None:
            self.average()  # a subclass may override it
        elif self.job.workers > 1:
            weights = self._all_reduce(self.flat.vector[block]).div_(self.job.workers)
            self.job.clock.all_reduce(weights.nbytes)
            self.flat.write_back(block)

    def _start_average(self, bucket: Tensor, store: StoreChunk, scratch: Scratch) -> Finish:
        total = scratch.view(len(bucket), bucket.dtype, bucket.device).copy_(bucket)
        work = self._start_all_reduce(total, self.side_groups["overlap"])

        def finish() -> None:
            if work is not None:
                work.wait()
            store(0, total.div_(self.job.workers))

        return finish

    def stats(self) -> dict[str, float | None]:
        # Round each all-reduce, so that the counts before and after a restart add up to the same total.
        sent_bytes = self.synchronisations * all_reduce_bytes(self.flat.vector.nbytes, self.job.workers)
        total = self._rules.stats()["sent_bytes"] if self._rules else sent_bytes + self._streamed_bytes
        return {"synchronisations": self.synchronisations, "sent_bytes": total}
