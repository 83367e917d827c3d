"""Detects abrupt changes that a script makes to the parameters outside the optimizer, such as the reset of a layer."""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from gosgd.gossip.weights.divergence import AsyncRms, event_recorder
from gosgd.gossip.weights.flat_parameters import FlatParameters

_SAMPLE_SIZE = 64
_BATCH_STEPS = 16
_MIN_JUMP = 0.05
"""As a fraction of the tensor's norm. It is well above the rounding errors that SAM leaves in bf16."""
_MIN_GROWTH = 10
"""As a multiple of the script's change in the previous step."""


class JumpDetector:
    """Follows a sample of each parameter, because writes through `.data` leave no other trace. It never syncs a GPU.

    Attributes:
        change: what the script has added to the samples in this step, shape [parameters, sample size].
    """

    def __init__(self, flat: FlatParameters) -> None:
        self._vector = flat.vector
        generator = torch.Generator().manual_seed(0)
        indices = [
            start + torch.randint(shape.numel(), (_SAMPLE_SIZE,), generator=generator, device="cpu")
            for start, shape in zip(flat.parameter_starts, flat.parameter_shapes.values(), strict=True)
        ]
        self._indices = torch.cat(indices).to(flat.vector.device)
        self.change = flat.vector.new_zeros(len(indices), _SAMPLE_SIZE)
        self.skip()
        self._all = torch.ones(len(indices), dtype=torch.bool, device="cpu")
        self._history = [(self._sample, self.change, self._all)] * 2
        self._jumps = flat.vector.new_zeros(len(indices), dtype=torch.float32)
        self._any_jump: AsyncRms | None = None

    def skip(self) -> None:
        """Attribute the changes since the last call to the optimizer or the exchange."""
        self._sample = self._baseline = self._read()
        self._earlier_change = self.change

    def observe(self) -> None:
        """Attribute the changes since the last call to the script."""
        self._sample = self._read()
        self.change = (self._sample - self._baseline).add_(self._earlier_change)  # exactly 0 if they were put back

    def forget(self, indices: Iterable[int]) -> None:
        """Disregard the observed changes of these tensors."""
        for index in indices:
            self.change[index : index + 1] = 0
        self._baseline, self._earlier_change = self._sample, self.change

    def _read(self) -> Tensor:
        return self._vector.index_select(0, self._indices).view(-1, _SAMPLE_SIZE)

    def end_step(self, is_last: bool, suspects: Sequence[bool] | None = None) -> list[int]:
        """Return the indices of the parameters that have jumped. Steps are examined in batches, so this comes late.

        Args:
            suspects: for each parameter, whether the script can have changed it in this step. By default it can.
        """
        is_suspect = self._all if suspects is None else torch.tensor(suspects, device="cpu")
        self._history.append((self._sample, self.change, is_suspect))
        self.change = self._earlier_change = torch.zeros_like(self.change)
        if is_last:
            self._history.append((self._sample, self.change, is_suspect))
        if is_last or len(self._history) >= _BATCH_STEPS:
            self._examine_history()
        if self._any_jump is None or not (is_last or self._any_jump.ready()):
            return []
        has_jumped, self._any_jump = self._any_jump.read(), None
        if not has_jumped:
            return []
        jumps, self._jumps = self._jumps, torch.zeros_like(self._jumps)
        return jumps.nonzero().flatten().tolist()

    def _examine_history(self) -> None:
        samples, changes, is_suspect = (torch.stack(column) for column in zip(*self._history, strict=True))
        samples, changes = samples.float(), changes.float()
        del self._history[:-3]  # a step is compared with its neighbours
        by_training = (samples[1:] - samples[:-1] - changes[1:]).norm(dim=2)
        by_script = changes[1:].norm(dim=2)
        before, now, after = by_script[:-2], by_script[1:-1], by_script[2:]
        # Clipping and pruning take back at most what training has just added, except when they begin.
        usual = by_training[:-2] + by_training[1:-1] + _MIN_GROWTH * before
        begins = (before == 0) & (after > 0)
        is_abrupt = (now > usual + _MIN_JUMP * samples[1:-2].norm(dim=2)) & ~begins
        self._jumps += (is_abrupt & is_suspect[2:-1].to(is_abrupt.device, non_blocking=True)).sum(0)
        self._any_jump = AsyncRms(self._jumps, event_recorder(self._jumps))
