"""Detects weights that differ between DDP ranks. DDP does not notice this, because it only all-reduces gradients.

At the same steps, each rank writes a sketch of its weights (a norm and a few elements per tensor) to the board, so no
rank has to wait. Sketches are compared with a tolerance, because different GPUs round the same update differently.
"""

import pickle
from collections import defaultdict
from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from gosgd.extras.run.health.late_values import LateValues
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.launch.diagnosis.findings import Finding
from gosgd.utils.safeguard import Safeguard

_PERIOD = 64
"""Number of steps between comparisons. Early in training, weights are also compared at steps 1, 2, 4, 8 and so on."""
_MIN_EPOCH_STEPS = 16
_TRIES = 3
"""Number of steps for which a comparison is retried, because sketches from other hosts arrive late."""
_SAMPLED_ELEMENTS = 8
_TOLERANCE = 1e-4

Models = Sequence[tuple[nn.Module, Sequence[Tensor]]]
"""Modules, each with the parameters whose gradients DDP all-reduces."""


class ReplicaWatch:
    """Compares this rank's weights with those of rank 0, until a comparison finds a difference."""

    def __init__(self, ranks: Ranks, models: Callable[[], Models]) -> None:
        self._ranks = ranks
        self._models = models
        self._step = self._epoch_step = self._tries = 0
        self._pending: list[_Sketch] = []
        self._own: dict[str, list[float]] = {}
        self._safeguard = Safeguard.with_warning("the comparison of the ranks' weights")
        self.findings: list[Finding] = []

    def begin_step(self, step: int) -> None:
        """Compare the latest weight sketch with other ranks' sketches, and create a new one if it is due."""
        with self._safeguard:
            if self._tries:
                self._tries -= 1
                self._compare(waits=not self._tries)
            if step % _PERIOD == 0 or (step < _PERIOD and step.bit_count() == 1):
                self._sketch(step)

    def end_epoch(self, step: int) -> None:
        """Sketch the weights after an epoch, which may be the last one. Very short epochs are skipped."""
        if step - self._epoch_step >= _MIN_EPOCH_STEPS:
            self._epoch_step = step
            with self._safeguard:
                self._sketch(step)

    def finish(self) -> None:
        """Compare the last weight sketch, at the end of the script."""
        if self._tries:
            with self._safeguard:
                self._compare(waits=True)

    def _sketch(self, step: int) -> None:
        if step == self._step or self.findings or self._ranks.size == 1 or self._ranks.is_extra_worker:
            return
        by_device: dict[torch.device, dict[str, Tensor]] = defaultdict(dict)
        for name, weights in _named_weights(self._models()).items():
            by_device[weights.device][name] = weights
        self._pending = [_Sketch(named) for named in by_device.values()]
        self._step, self._tries = step, _TRIES
        self._compare(waits=False)

    def _compare(self, waits: bool) -> None:
        board, rank = self._ranks.board, self._ranks.rank
        if self._pending:
            if not (waits or all(one.values.have_arrived for one in self._pending)):
                return
            self._own = {name: values for one in self._pending for name, values in one.read().items()}
            self._pending = []
            board.replace(f"sketch-{rank}", pickle.dumps((self._step, self._own)))
        # Rank 0 compares too, because the other ranks may exit before it has published its last sketch.
        others = [0] if rank else range(1, self._ranks.size) if waits else ()
        for other in others:
            step, theirs = pickle.loads(record) if (record := board.get(f"sketch-{other}")) else (None, {})
            if step == self._step:
                self._report_differences(rank or other, theirs)

    def _report_differences(self, rank: int, theirs: dict[str, list[float]]) -> None:
        self._tries = 0
        names = [name for name, own in self._own.items() if _differ(own, theirs.get(name, own))]
        if names:
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            text = (
                f"after {self._step} steps the weights of {{ranks}} differ from those of rank 0, in {names[0]}{more};"
                " DDP only sums gradients, so all ranks must change their weights in the same way"
            )
            self.findings.append(Finding("replicas", self._step, rank, text))


def _named_weights(models: Models) -> dict[str, Tensor]:
    named: dict[str, Tensor] = {}
    for number, (module, summed) in enumerate(models, 1):
        suffix = f" of model {number}" if len(models) > 1 else ""
        chosen = {id(one) for one in summed if one.numel() and one.is_floating_point() and type(one.data) is Tensor}
        named |= {name + suffix: one.data for name, one in module.named_parameters() if id(one) in chosen}
    return named


class _Sketch:
    """A cheap summary of the weights on one device: the root mean square and a few elements of each tensor."""

    def __init__(self, named: dict[str, Tensor]) -> None:
        self._sizes = {name: one.numel() for name, one in named.items()}
        norms = torch.stack(torch._foreach_norm(list(named.values())))
        elements = [one.as_strided((_SAMPLED_ELEMENTS,), (one.numel() // _SAMPLED_ELEMENTS,)) for one in named.values()]
        self.values = LateValues(torch.cat([norms[:, None], torch.stack(elements)], dim=1))

    def read(self) -> dict[str, list[float]]:
        rows = zip(self._sizes.items(), self.values.read(), strict=True)
        return {name: [norm / size**0.5, *elements] for (name, size), (norm, *elements) in rows}


def _differ(own: Sequence[float], theirs: Sequence[float]) -> bool:
    limit = _TOLERANCE * max(own[0], theirs[0])
    return any(abs(one - other) > limit for one, other in zip(own, theirs, strict=False))
