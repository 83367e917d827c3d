"""Verifies that a recovery was exact, because the rules for restoring state cannot cover every script.

A repeated forward pass must produce the same loss as the first time, and after the first step all ranks must still have
the same weights. Each mismatch, and each slot that could not be restored, is reported to the user as a deviation.
"""

import json
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from gosgd.extras.run import deviations
from gosgd.extras.run.journal.frames import Entry, describe, tensor_of
from gosgd.extras.run.journal.journal import Journal
from gosgd.extras.run.ranks.board import only_for
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.tensor_records import decode, encode
from gosgd.extras.run.state.flat_values import FlatValue
from gosgd.extras.run.state.module_state import Flaw, ModuleState
from gosgd.extras.run.state.own_record import OWN_BYTES
from gosgd.extras.run.state.slots import describe_slots

_CPU_TOLERANCE, _GPU_TOLERANCE = 1e-5, 2e-3
"""Relative tolerances for comparing losses. GPU kernels may be nondeterministic."""


class RecoveryCheck:
    """Verifies this process's own recovery, and takes part in verifying the recoveries of other ranks."""

    def __init__(self, ranks: Ranks, journal: Journal, state: ModuleState) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self._journal = journal
        self._state = state
        self._step_start = -1
        self._has_recovered = self._awaits_repair = False
        self._checked_step: int | None = None

    def check_loss(self, loss: Tensor, trains: bool) -> None:
        """Record a computed loss. In the first step of a recovery, compare it with the loss from before the restart."""
        journal, rank = self._journal, self._ranks.rank
        key = journal.key("loss")
        if (self._has_recovered or not trains) and (entry := journal.find_held(rank, key)) is not None:
            now, before = loss.item(), tensor_of(entry.about, entry.parts[0]).item()
            tolerance = max(_CPU_TOLERANCE if loss.is_cpu else _GPU_TOLERANCE, torch.finfo(loss.dtype).eps)
            if abs(now - before) > tolerance * abs(before):
                deviations.warn_of_lost_state(
                    f"rank {rank} has repeated a forward pass and got the loss {now:.7g} instead of {before:.7g}; the"
                    " script has state that was not restored after a restart, so keep such state in a buffer or an"
                    " attribute of a module"
                )
        journal.add_passing(key, Entry(describe(loss), [journal.part_of(loss)]))

    def report_flaws(self, flaws: Mapping[str, Flaw]) -> None:
        """Warn about the slots that were not restored exactly, once for each reason."""
        rank, limit = self._ranks.rank, f"{OWN_BYTES // 2**20} MiB"
        if names := [name for name, flaw in flaws.items() if flaw is Flaw.NOT_SHARED]:
            deviations.warn_of_lost_state(
                f"rank {rank} could not restore {describe_slots(names)}, so its recovery is not exact: the value cannot"
                " be copied from another rank because it may differ between ranks, and the recovery log, which holds"
                f" at most {limit} of such state, has no current copy"
            )
        if names := [name for name, flaw in flaws.items() if flaw is Flaw.MID_STEP]:
            deviations.warn_of_lost_state(
                f"the script changes {describe_slots(names)} in the middle of a step, so the recovery of rank {rank} is"
                f" not exact: the value from before the step is not in the recovery log, which holds at most {limit} of"
                " such state"
            )
        if names := [name for name, flaw in flaws.items() if flaw is Flaw.NO_MODULE]:
            deviations.warn_of_lost_state(
                f"rank {rank} cannot restore the saved {describe_slots(names)}, because the script has no matching"
                " module; a module outside DDP is identified by the source lines that create it, so do not edit those"
                " lines before resuming"
            )

    def end_replay(self, flaws: Mapping[str, Flaw]) -> None:
        """Report the slots that were not restored exactly, and ask all ranks to compare checksums after this step."""
        self.report_flaws(flaws)
        rank, names = self._ranks.rank, [name for name, flaw in flaws.items() if flaw is Flaw.MID_STEP]
        self._has_recovered, self._awaits_repair = True, bool(names) and self._state.sender != rank
        if self._awaits_repair:
            request = self._state.sender, self._repair_record(), names
            self._board.put(f"needs-repair-{self._step_start}-{rank}", json.dumps(request).encode())
        self._board.put(f"recovered-at-{self._step_start}")

    def begin_step(self, updates: int, trains: bool, is_scan_due: bool) -> bool:
        """Return whether to scan all slots now, because a scan is due or a rank recovered in the previous step."""
        is_checked = trains and self._board.has(f"recovered-at-{self._step_start}")
        if is_checked:
            self._send_repairs()
            if self._awaits_repair:
                self._receive_repair()
        if is_checked or is_scan_due:
            self._checked_step = updates if is_checked else None
        self._step_start = self._journal.position
        self._has_recovered = self._awaits_repair = False
        return is_checked or is_scan_due

    def report_divergence(self) -> None:
        """Warn about parameters that differ between ranks in the scan after a recovery."""
        changes = self._state.changes
        names, changes.diverged = changes.diverged, []
        if names and self._checked_step is not None and not self._ranks.is_extra_worker:
            deviations.warn_of_lost_state(
                f"after a recovery, the ranks begin step {self._checked_step} with different values of"
                f" {describe_slots(names)}; the script has state that was not restored"
            )

    # ---- repair: a rank that got mid-step values fetches them again at the next step, or it would stay diverged

    def _repair_record(self) -> str:
        return only_for(self._ranks.own.host, f"repair-{self._step_start}-{self._ranks.rank}")

    def _send_repairs(self) -> None:
        for rank in range(self._ranks.size):
            request = self._board.get(f"needs-repair-{self._step_start}-{rank}")
            sender, record, names = json.loads(request) if request else (None, "", [])
            if sender == self._ranks.rank:
                self._send(record, names)

    def _send(self, record: str, names: Sequence[str]) -> None:
        values = {slot.name: slot.flatten() for slot in filter(None, map(self._state.index.slots.get, names))}
        about = [(name, value.tree, len(value.tensors)) for name, value in values.items()]
        self._board.put_parts(record, *encode(about, [one for value in values.values() for one in value.tensors]))
        self._board.put(f"sent-{record}")

    def _receive_repair(self) -> None:
        ranks, state, record = self._ranks, self._state, self._repair_record()

        def is_decided() -> bool:
            status = ranks.status(state.sender)
            if status is None or not status.in_exchange or not ranks.responds(state.sender, status):
                return True
            has_missed_request = status.met.step > self._step_start and not self._board.has(f"sent-{record}")
            return has_missed_request or self._board.has(record)

        ranks.wait(is_decided)
        if (data := self._board.map(record)) is None:
            return
        about, tensors = decode(data)
        remaining = iter(tensors)
        for name, tree, count in about:
            state.index.slots[name].set(FlatValue(tree, [next(remaining) for _ in range(count)]), state.device)
        self._board.remove(record)
