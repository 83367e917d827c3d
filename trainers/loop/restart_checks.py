"""Stops a resumed loop whose own data or learning rate schedule begins again, because no checkpoint contains it."""

import gc
import math
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from torch.utils.data import dataloader
from torch.utils.hooks import RemovableHandle

from gosgd.trainers.data.loader_memory import collate_and_share

_SAMPLED_ELEMENTS = 256
_PENDING_ITERATIONS = 64
"""Inputs are read from the device only so often, because that waits for it."""


@dataclass
class FirstValue:
    """Remembers the value of a job's first iteration, such as a checksum of its batch, and when it has come back.

    A loop that counts by itself has this value again after every resume. One that computes it from the step has it
    again only at multiples of its period.

    Attributes:
        period: the greatest common divisor of the steps after which the value has come back; 0 if it never has.
        shortest_cycle: the fewest steps after which it has come back without a resume; 0 if it never has.
        is_restored: whether the next observation is the first after a resume.
    """

    value: Any = None
    position: int = 0
    period: int = 0
    is_current: bool = True
    last_return: int = 0
    shortest_cycle: int = 0
    is_restored: bool = False

    def observe(self, position: int, value: Any) -> bool:
        """Return whether the first value has come back at a position that its cycles do not explain."""
        if self.value is None:
            self.value, self.position = value, position
        has_returned = value == self.value and not self.is_current
        self.is_current = value == self.value
        is_restored, self.is_restored = self.is_restored, False
        if not has_returned:
            return False
        period, cycle = self.period, position - max(self.position, self.last_return)
        self.period, self.last_return = math.gcd(period, position - self.position), position
        if not is_restored:
            self.shortest_cycle = min(cycle, self.shortest_cycle or cycle)
        return self.period != period or cycle < self.shortest_cycle


class Suspicions:
    """Decides whether something that has begun again at a resume was forgotten, or has only ended a cycle there.

    One resume cannot tell. So the job saves a checkpoint as soon as the new cycle is under way, and resumes from that.
    A correct loop continues. One that begins again in the middle of its cycle has proved the mistake.

    Attributes:
        earlier: the checks that the previous resume has made suspect. Checkpoints store `current`.
    """

    def __init__(self) -> None:
        self.earlier: set[str] = set()
        self.current: set[str] = set()

    def is_proved(self, check: str) -> bool:
        """Record that the subject of a check has begun again at this resume."""
        self.current.add(check)
        return check in self.earlier


class InputWatch:
    """Computes a checksum of what each iteration first passes to one of the modules. It cannot see compiled calls."""

    def __init__(self) -> None:
        self.first = FirstValue()
        self._hooks: list[RemovableHandle] = []
        self._pending: list[tuple[int, list[Tensor]]] = []
        self._position = 0

    def begin_iteration(self, position: int, modules: Sequence[nn.Module]) -> None:
        self._position = position
        if len(self._pending) >= _PENDING_ITERATIONS:
            self.read_pending()

        # A closure, because a deep copy of the model would also copy the owner of a bound method.
        def hook(module: nn.Module, args: Any, kwargs: Any) -> None:
            if not torch.compiler.is_compiling() and torch.is_grad_enabled() and self._hooks:
                self._record((args, kwargs))

        if not self._hooks:  # those that compiled code has ignored stay, because a change would compile it again
            hookable = [module for module in modules if not isinstance(module, torch.jit.ScriptModule)]
            self._hooks = [module.register_forward_pre_hook(hook, with_kwargs=True) for module in hookable]

    def _record(self, inputs: Any) -> None:
        self.close()
        samples = []
        for leaf in tree_leaves(inputs):
            if (
                type(leaf) is Tensor
                and leaf.layout == torch.strided
                and not (leaf.is_nested or leaf.is_meta or leaf.is_complex())
            ):
                values = leaf.detach().flatten()
                sample = values[:: len(values) // _SAMPLED_ELEMENTS | 1].to(torch.float32, copy=True)
                samples.append(torch.func.debug_unwrap(sample).detach())  # it must outlive a call of `vmap`
        self._pending.append((self._position, samples))

    def read_pending(self) -> bool:
        """Pass the recorded inputs to `first`, and return whether it has noticed an unexplained repetition."""
        pending, self._pending = self._pending, []
        results = [
            self.first.observe(position, [zlib.crc32(sample.cpu().numpy().tobytes()) for sample in samples])
            for position, samples in pending
        ]
        return any(results)

    def close(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()


class OwnLoaders:
    """The `DataLoader` iterators that a resumed loop holds after its first iteration, which is when to create this.

    Their shuffling or augmentation may hide from `InputWatch` that they have begun a new pass.
    """

    def __init__(self, earlier_steps: int) -> None:
        self._earlier_steps = earlier_steps
        iterators: list[Any] = [one for one in gc.get_objects() if _begins_with_first_sample(one)]
        self._yielded = [(iterator, iterator._num_yielded) for iterator in iterators]

    def have_begun_again(self) -> bool:
        """Call this after the second iteration, which tells how many batches a step draws."""
        for iterator, yielded in self._yielded:
            per_step, length = iterator._num_yielded - yielded, len(iterator)
            if per_step > 0:
                # A loop may drop the batches of an incomplete step, prefetch a batch, or skip ahead by itself.
                due = min(
                    self._earlier_steps * per_step % length, self._earlier_steps % (length // per_step) * per_step
                )
                if yielded - per_step < min(due, 2):
                    return True
        return False


def _begins_with_first_sample(iterator: Any) -> bool:
    """Return whether this is an iterator of the user whose sampler is known to have an order, and no way to resume."""
    if not issubclass(type(iterator), dataloader._BaseDataLoaderIter) or not hasattr(iterator, "_num_yielded"):
        return False
    sampler = getattr(iterator._index_sampler, "sampler", iterator._index_sampler)
    return (
        type(sampler).__module__.startswith(("torch.utils.data.sampler", "torch.utils.data.distributed", "torchdata."))
        and hasattr(sampler, "__len__")
        and not getattr(sampler, "replacement", False)
        and getattr(iterator._collate_fn, "func", None) is not collate_and_share
    )
