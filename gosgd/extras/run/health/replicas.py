"""Finds weights that differ between the ranks of DDP, which only sums gradients and never looks at the weights.

Each rank puts a sketch of its weights on the board at the same steps, so none waits for another. Sketches are compared
with a tolerance, because different GPUs round the same update differently.
"""

from __future__ import annotations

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
"""Steps between two comparisons. Before the first period they are at the powers of two."""
_SHORTEST_EPOCH = 16
_TRIES = 3
"""Steps after a sketch in which those of other hosts may arrive."""
_ELEMENTS = 8
_TOLERANCE = 1e-4

Models = Sequence[tuple[nn.Module, Sequence[Tensor]]]
"""Modules, each with the parameters whose gradients DDP all-reduces."""


class ReplicaWatch:
    """Compares the weights of this rank with those of rank 0.

    Attributes:
        findings: of the first comparison that has shown a difference.
    """

    def __init__(self, ranks: Ranks, models: Callable[[], Models]) -> None:
        self._ranks = ranks
        self._models = models
        self._step = self._epoch_step = self._tries = 0
        self._on_the_way: list[_Sketch] = []
        self._own: dict[str, list[float]] = {}
        self._safeguard = Safeguard.with_warning("the comparison of the ranks' weights")
        self.findings: list[Finding] = []

    def begin_step(self, step: int) -> None:
        """Compare the last sketch with those of other ranks, and make a new one if it is due at this step."""
        with self._safeguard:
            if self._tries:
                self._tries -= 1
                self._compare(waits=not self._tries)
            if step % _PERIOD == 0 or (step < _PERIOD and step.bit_count() == 1):
                self._sketch(step)

    def end_epoch(self, step: int) -> None:
        """Make a sketch at the end of an epoch that is long enough, because no further step may follow."""
        if step - self._epoch_step >= _SHORTEST_EPOCH:
            self._epoch_step = step
            with self._safeguard:
                self._sketch(step)

    def finish(self) -> None:
        """Compare the last sketch, at the end of the script."""
        if self._tries:
            with self._safeguard:
                self._compare(waits=True)

    def _sketch(self, step: int) -> None:
        if step == self._step or self.findings or self._ranks.size == 1 or self._ranks.is_extra_worker:
            return
        by_device: dict[torch.device, dict[str, Tensor]] = defaultdict(dict)
        for name, weights in _named_weights(self._models()).items():
            by_device[weights.device][name] = weights
        self._on_the_way = [_Sketch(named) for named in by_device.values()]
        self._step, self._tries = step, _TRIES
        self._compare(waits=False)

    def _compare(self, waits: bool) -> None:
        board, rank = self._ranks.board, self._ranks.rank
        if self._on_the_way:
            if not (waits or all(one.values.have_arrived for one in self._on_the_way)):
                return
            self._own = {name: values for one in self._on_the_way for name, values in one.read().items()}
            self._on_the_way = []
            board.replace(f"sketch-{rank}", pickle.dumps((self._step, self._own)))
        # Rank 0 compares too, because the others may have ended before it has made its last sketch.
        others = [0] if rank else range(1, self._ranks.size) if waits else ()
        for other in others:
            step, theirs = pickle.loads(record) if (record := board.get(f"sketch-{other}")) else (None, {})
            if step == self._step:
                self._judge(rank or other, theirs)

    def _judge(self, rank: int, theirs: dict[str, list[float]]) -> None:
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
    """The root mean square and a few elements of each tensor on a device, by which ranks compare weights."""

    def __init__(self, named: dict[str, Tensor]) -> None:
        self._sizes = {name: one.numel() for name, one in named.items()}
        norms = torch.stack(torch._foreach_norm(list(named.values())))
        elements = [one.as_strided((_ELEMENTS,), (one.numel() // _ELEMENTS,)) for one in named.values()]
        self.values = LateValues(torch.cat([norms[:, None], torch.stack(elements)], dim=1))

    def read(self) -> dict[str, list[float]]:
        rows = zip(self._sizes.items(), self.values.read(), strict=True)
        return {name: [norm / size**0.5, *elements] for (name, size), (norm, *elements) in rows}


def _differ(own: Sequence[float], theirs: Sequence[float]) -> bool:
    limit = _TOLERANCE * max(own[0], theirs[0])
    return any(abs(one - other) > limit for one, other in zip(own, theirs, strict=False))
