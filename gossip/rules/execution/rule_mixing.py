"""Exchanges the blocks of a synchronous method through an update rule, which is also how they are compressed.

Overlapped exchanges run one after the other, so that all ranks issue their dependent rounds in the same order.
"""

import contextlib
import copy
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from gosgd.gossip.communication.queue.completion_queue import CompletionQueue
from gosgd.gossip.communication_matrices import Mix
from gosgd.gossip.compression.base import Workspace
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.range_monitor import RangeMonitor
from gosgd.gossip.rules.base import UpdateRule
from gosgd.gossip.rules.execution.block_runner import BlockRunner
from gosgd.gossip.rules.execution.loading import is_built_in
from gosgd.gossip.runtime.devices.background_queue import BackgroundQueue, use_on_current_stream
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.schedules.block_mixing import BlockMixing, PendingTransfer
from gosgd.gossip.schedules.compressed_mixing import CompressionContext
from gosgd.gossip.schedules.neighbour_exchange import MixingTraffic, NeighbourExchange, communicates_via_cpu
from gosgd.gossip.weights.flat_parameters import FlatParameters

_SCRATCH_NUMEL = 2**22
_MAX_KNOWN_EXCHANGES = 4096


@dataclass
class _Tally:
    """What one exchange has sent, and which groups of the received `modulo` messages were out of range."""

    messages: float = 0
    nbytes: int = 0
    bytes_per_peer: list[tuple[int, int]] = field(default_factory=list)
    is_counted: bool = False
    out_of_range: list[Tensor] = field(default_factory=list)


class RuleMixing(BlockMixing):
    """Runs one instance of `rule` for each of the `blocks`.

    Args:
        all_reduce: see `NeighbourExchange`.
        show: prints a message for the user.

    Attributes:
        main_runner: the last runner with parameters. It holds the optimizer's hook.
    """

    def __init__(
        self,
        rule: UpdateRule,
        compression: Compression | None,
        flat: FlatParameters,
        blocks: Mapping[int, slice],
        job: Job,
        seed: int,
        all_reduce: Callable[..., object],
        show: Callable[[str], None],
    ) -> None:
        super().__init__()
        self.rule, self.compression = rule, compression
        self._sent_messages: float = 0
        self._sent_bytes = 0
        self._show, self._has_warned = show, False
        self._range_monitor = RangeMonitor(len(blocks), self._warn_once)
        self._reads = CompletionQueue()
        self._job, self._flat, self._blocks = job, flat, blocks
        self._neighbours = NeighbourExchange(job.rank, flat.vector.device, self._on_traffic, all_reduce)
        self._queue: BackgroundQueue | None = None
        self._workspaces: dict[tuple[torch.dtype, torch.device], Workspace] = {}
        self._tallies: dict[int, _Tally] = {}
        self._running_tally = _Tally()
        self._known_traffic: dict[Hashable, tuple[float, int, list[tuple[int, int]]]] = {}  # by block and matrix
        self._exchanged_leads: set[int] = set()
        self._in_thread = False
        context = None
        if compression is not None:
            context = CompressionContext(
                compression, self._neighbours, job.rank, job.workers, self._workspace, self._on_range, self._warn_once
            )
        rules = [rule] if len(blocks) == 1 else [copy.deepcopy(rule) for _ in blocks]
        self.runners = {
            lead: BlockRunner(instance, flat, job, self._neighbours, show, block, context, seed)
            for instance, (lead, block) in zip(rules, blocks.items(), strict=True)
        }
        self.main_runner = max(reversed(self.runners.values()), key=lambda runner: runner.has_parameters)

    def _workspace(self, vector: Tensor) -> Workspace:
        key = vector.dtype, vector.device
        if key not in self._workspaces:
            template = vector.new_empty(1).expand(min(self._flat.dimension, _SCRATCH_NUMEL))
            self._workspaces[key] = Workspace(template)
        return self._workspaces[key]

    def attach(self, optimizer: Optimizer, before_update: Callable[[], None]) -> None:
        self.main_runner.attach(optimizer, before_update)
        for runner in self.runners.values():
            runner.follow_learning_rate(optimizer)

    def connect(
        self, step: int, group: dist.ProcessGroup | None, check_group: dist.ProcessGroup | None, overlaps: bool
    ) -> None:
        """Initialize the rule. Its messages use `group`, and the workers compare their calls over `check_group`."""
        self._neighbours.group = group
        if overlaps and self._queue is None:
            device = self._flat.vector.device
            self._in_thread = communicates_via_cpu(group, device) and not self._job.clock.simulated
            self._queue = BackgroundQueue(device, self._in_thread, pipelined=False)
        for runner in self.runners.values():
            runner.queue = self._queue
            runner.start(step, check_group)

    # ---- training steps

    def begin_step(self, step: int) -> None:
        for runner in self.runners.values():
            runner.begin_step(step)

    def change_gradient(self, op: Mix | None) -> None:
        """Call each block's `gradient`. It shares the state with `exchange`, so it waits for the background."""
        for lead, transfer in self.in_flight.items():
            self.runners[lead].wait()
            self._job.clock.wait_for_background(transfer.simulated_ends, 0)
        for lead, runner in self.runners.items():
            if runner.has_parameters:
                self._running_tally = _Tally()
                runner.change_gradient(op)
                self._count(self._running_tally, lead)

    def end_step(self, step: int) -> None:
        for runner in self.runners.values():
            runner.end_step(step)

    def advance(self, next_transfer: PendingTransfer | None, lead: int = 0) -> None:
        if (transfer := self.in_flight.pop(lead, None)) is None:
            return
        self.runners[lead].apply_exchange()
        if transfer.op is None:  # it was sent before a resume
            return
        tally = self._tallies.pop(lead)
        self._count(tally, lead)
        if tally.out_of_range:
            use_on_current_stream(tally.out_of_range)
            failed = torch.cat(tally.out_of_range)
            self._reads.read_later([failed.count_nonzero()], partial(self._range_monitor.count, len(failed)))
        self._reads.run_completed()
        # After its first exchange, a built-in rule always sends the same bytes for the same matrix.
        repeats = self._in_thread and is_built_in(self.rule) and lead in self._exchanged_leads
        if repeats and len(self._known_traffic) < _MAX_KNOWN_EXCHANGES:
            self._known_traffic[lead, transfer.op.key] = tally.messages, tally.nbytes, tally.bytes_per_peer
        self._exchanged_leads.add(lead)

    def start(self, transfer: PendingTransfer) -> None:
        assert transfer.op is not None
        # In simulated time, too, this exchange begins only when the previous one has ended.
        if previous := next(reversed(self.in_flight.values()), None):
            self._job.clock.wait_for_background(previous.simulated_ends, 0)
        known = self._known_traffic.get((transfer.lead, transfer.op.key))
        tally = self._tallies[transfer.lead] = _Tally(is_counted=known is not None)

        def prepare() -> None:
            self._running_tally = tally
            if transfer.check is not None:
                transfer.check()

        self.runners[transfer.lead].start_exchange(transfer.op, prepare)
        self.in_flight[transfer.lead] = transfer
        if not self._in_thread:
            self._count(tally, transfer.lead)
        elif known is not None:
            expected = _Tally(*known)
            self._count(expected, transfer.lead)
            self._record(expected.bytes_per_peer)

    # ---- metrics

    def _on_traffic(self, traffic: MixingTraffic) -> None:
        self._running_tally.messages += traffic.messages_sent_by(self._job.rank)
        self._running_tally.nbytes += traffic.bytes_sent_by(self._job.rank)
        bytes_per_peer = traffic.bytes_per_peer(self._job.rank, self._job.workers)
        self._running_tally.bytes_per_peer += bytes_per_peer
        if not self._running_tally.is_counted:
            self._record(bytes_per_peer)
        traffic.simulate(self._job.clock, self._neighbours.group)

    def _record(self, bytes_per_peer: list[tuple[int, int]]) -> None:
        for peer, nbytes in bytes_per_peer:
            self._job.clock.recorder.send(peer, nbytes)

    def _on_range(self, out_of_range: Tensor) -> None:
        self._running_tally.out_of_range.append(out_of_range)

    def _warn_once(self, text: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._show(f"warning: {text}")

    def _count(self, tally: _Tally, lead: int) -> None:
        if not tally.is_counted:
            tally.is_counted = True
            block = self._blocks[lead]
            share = 1 if len(self._blocks) == 1 else (block.stop - block.start) / self._flat.dimension
            self._sent_messages += tally.messages * share  # so that jobs with different blocks can be compared
            self._sent_bytes += tally.nbytes

    def stats(self) -> dict[str, float | None]:
        """Count all exchanges that have started. This waits for those whose traffic only the rule's code knows."""
        for lead, tally in self._tallies.items():
            if not tally.is_counted and self._queue is not None:
                with contextlib.suppress(RuntimeError):  # a failed transfer raises again when it is due
                    self.runners[lead].wait()
                self._count(tally, lead)
        self._reads.finish()
        ranges = self._range_monitor.stats() if self.compression and self.compression.sizer.has_range else {}
        return {"sent": self._sent_messages, "sent_bytes": self._sent_bytes, **ranges}

    # ---- checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Return the state of all blocks. The first is at the top level, as in checkpoints of unstreamed rules."""
        state, *others = (runner.state_dict() for runner in self.runners.values())
        if others:
            state["other_blocks"] = others
        if self.in_flight:
            state["in_flight"] = {
                self._blocks[lead].start: transfer.state_dict() for lead, transfer in self.in_flight.items()
            }
        return state

    def can_restore(self, saved: dict[str, Any] | None, op: Mix | None) -> bool:
        states = [] if saved is None else [saved, *saved.get("other_blocks", ())]
        return len(states) == len(self.runners) and all(
            runner.can_restore(state, op) for runner, state in zip(self.runners.values(), states, strict=True)
        )

    def lacks_ranges(self, saved: dict[str, Any] | None) -> bool:
        """Return whether a compressor with a range would resume without knowing how far apart the workers are."""
        saved_name = (saved or {}).get("compression", {}).get("name")
        return self.compression is not None and self.compression.sizer.has_range and saved_name != self.compression.name

    def restore(self, saved: dict[str, Any]) -> None:
        for runner, state in zip(self.runners.values(), [saved, *saved.get("other_blocks", ())], strict=True):
            runner.restore(state)
        leads = {block.start: lead for lead, block in self._blocks.items()}  # they change with the period
        self.in_flight = {
            leads[start]: PendingTransfer(**fields | {"lead": leads[start]})
            for start, fields in saved.get("in_flight", {}).items()
        }

    def close(self) -> None:
        if self._queue is not None:
            self._queue.close()
        # gloo's threads exit only when the last reference to their process group is dropped.
        self._queue = self._neighbours.group = None
