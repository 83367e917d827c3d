"""Notices when a script loads weights, so that state from before the load does not undo or amplify the change."""

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.optimizer_hooks import outside_graphs
from gosgd.gossip.weights.sharded_replicas import local_part
from gosgd.gossip.weights.tensor_pieces import checksum
from gosgd.gossip.weights.weight_jumps import JumpDetector

_log = logging.getLogger("gosgd")
_MAX_CONSECUTIVE_LOADS = 2
"""If a tensor is loaded in more steps in a row, as for clipping, its loads count as part of the local update."""


class _UncopiedHook(partial[None]):
    def __reduce__(self) -> tuple[Any, ...]:
        """Give copies and pickles of the model a function without effect, which they can load without gosgd."""
        return partial, ("".format,)


class LoadWatch:
    """Tracks `load_state_dict` on a model and its submodules, and notices other abrupt changes.

    Attributes:
        loads: for each loaded tensor, by its index in `flat.tensors`, whether its values have changed.
        saved_loads: replaces `loads` if the script has also loaded the exchange's state, which matches the weights.
        added_tensors: returns the exchanged tensors outside `flat`, by name.
    """

    def __init__(self, flat: FlatParameters, rank: int, watches_first_step: bool = True) -> None:
        self._flat, self._rank = flat, rank
        self._jumps = JumpDetector(flat)
        self._overlooks_step = not watches_first_step  # in which layers such as ActNorm initialize themselves
        self.loads: dict[int, bool] = {}
        self.saved_loads: dict[int, bool] | None = None
        self.added_tensors: Callable[[], Mapping[str, Tensor]] = dict
        self._added_checksums: dict[str, int] = {}  # before the first load
        self._added_loads: set[str] = set()
        self._has_warned = False
        self._checksums: dict[int, int | None] = {}  # before the first load; None after a write in place
        self._loaded_checksums: dict[int, Tensor] = {}  # of tensors that training may change before the next `observe`
        self._replays = False  # whether the last step ran no optimizer hook, like the replay of a CUDA graph
        self._disturbed: set[int] = set()  # tensors whose samples the script had changed before it loaded them
        self._written: set[int] = set()  # parameters whose version counters the script has advanced in this step
        self._streaks: Counter[int] = Counter()
        self._loaded_in_step: set[int] = set()
        self._possible_habits: set[int] = set()
        self._update_hook: RemovableHandle | None = None
        keys: dict[int, dict[str, int]] = {}
        for index, tensor in enumerate(flat.tensors):
            for store, key in tensor.places:
                keys.setdefault(id(store), {})[key] = index
        self._hooks = []
        for module in flat.model.modules():
            if module._parameters or module._buffers or module is flat.model:
                indices = keys.get(id(module._parameters), {}) | keys.get(id(module._buffers), {})
                hook = _UncopiedHook(self._before_module_load, indices)
                self._hooks.append(module.register_load_state_dict_pre_hook(hook))  # type: ignore[no-untyped-call]
        flat.before_write, flat.after_write = self.observe, self.skip
        self.skip()

    def _before_module_load(
        self, indices: Mapping[str, int], module: object, state: Mapping[str, Any], prefix: str, *_: Any
    ) -> None:
        self.before_load({index: state[prefix + key] for key, index in indices.items() if prefix + key in state})

    def before_load(self, values: Mapping[int, Any]) -> None:
        if self._flat.is_replaced:
            return
        self._jumps.observe()
        self._added_checksums = self._added_checksums or self._checksum_added_tensors()
        for index, value in values.items():
            if (index >= len(self._flat.parameters) or self._replays) and isinstance(value, Tensor):
                self._loaded_checksums[index] = checksum(local_part(value).to(self._flat.tensors[index].whole.dtype))
            self._loaded_in_step.add(index)
            if index not in self._checksums and self._streaks[index] < _MAX_CONSECUTIVE_LOADS:
                # A state dict shares the model's memory, so editing it has already changed the weights.
                was_written = index < len(self._versions) and self._versions[index] != self._version(index)
                self._checksums[index] = None if was_written else self._checksum(index)
                if self._has_moved(index):
                    self._disturbed.add(index)
        if self._update_hook is None:  # the exchange may not know the optimizer
            self._update_hook = register_optimizer_step_pre_hook(outside_graphs(lambda *_: self.observe()))

    def _version(self, index: int) -> int:
        return self._flat.tensors[index].whole._version

    def _checksum(self, index: int) -> int:
        return int(checksum(local_part(self._flat.tensors[index].whole)))

    def _checksum_added_tensors(self) -> dict[str, int]:
        return {name: int(checksum(tensor)) for name, tensor in self.added_tensors().items()}

    def _has_moved(self, index: int) -> bool:
        """Return whether the samples show a change by the script. They cannot while replays move them too."""
        return not self._replays and index < len(self._jumps.change) and bool(self._jumps.change[index].any())

    def observe(self) -> None:
        """Examine the script's changes. Weights that it has put back, as after the evaluation of an EMA, are none."""
        self._jumps.observe()
        if (versions := self._read_versions()) != self._versions:
            self._written.update(index for index, version in enumerate(versions) if version != self._versions[index])
        for index, before in self._checksums.items():
            after = int(self._loaded_checksums[index]) if index in self._loaded_checksums else self._checksum(index)
            has_changed = self._has_moved(index) or (index not in self._disturbed and before != after)
            self.loads[index] = has_changed or self.loads.get(index, False)
        if self._added_checksums:
            changed = self._added_checksums.items() - self._checksum_added_tensors().items()
            self._added_loads.update(name for name, _ in changed)
        self._checksums, self._loaded_checksums, self._added_checksums, self._disturbed = {}, {}, {}, set()

    def skip(self) -> None:
        """Call this after the optimizer or the exchange has changed the weights."""
        self._jumps.skip()
        self._versions = self._read_versions()

    def _read_versions(self) -> list[int]:
        return [tensor.whole._version for tensor in self._flat.tensors[: len(self._flat.parameters)]]

    @property
    def has_new_loads(self) -> bool:
        return bool(self.loads or self._checksums or self._added_loads or self._added_checksums)

    def take_added_loads(self) -> set[str]:
        """Return the names of the `added_tensors` that loads have changed since the last call."""
        names, self._added_loads = self._added_loads, set()
        return names

    def take(self, is_last: bool) -> dict[int, bool]:
        """Return and clear `loads`."""
        self.observe()
        loads, self.loads = self.loads, {}
        if is_last:
            loads = dict.fromkeys(self._loaded_in_step, True) | loads
        self._jumps.forget(loads)
        saved_loads, self.saved_loads = self.saved_loads, None
        return loads if saved_loads is None else saved_loads

    def find_single_load(self, changed: Iterable[int], ends_step: bool) -> bool:
        """Given the tensors that each step has loaded, return True once it is clear that a load began no habit."""
        self._possible_habits.update(changed)
        if not ends_step:
            return False
        habits = {index for index in self._loaded_in_step if self._streaks[index] >= _MAX_CONSECUTIVE_LOADS}
        self._possible_habits -= habits
        single_loads = self._possible_habits - self._loaded_in_step
        self._possible_habits -= single_loads
        return bool(single_loads)

    def end_step(self, is_last: bool, has_missed_update: bool) -> list[int]:
        """Return the parameters that the script has recently changed abruptly without loading them."""
        self._streaks = Counter({index: self._streaks[index] + 1 for index in self._loaded_in_step})
        self._loaded_in_step = set()
        self._remove_update_hook()
        if self._overlooks_step:
            self._overlooks_step = False
            self._jumps.forget(range(len(self._jumps.change)))
        written, self._written = self._written, set()
        self._replays = has_missed_update
        if is_last or not has_missed_update:
            return self._jumps.end_step(is_last)
        # The replay of a CUDA graph looks like the script's own change, except that it advances no version counter.
        self._versions = self._read_versions()
        return self._jumps.end_step(is_last, suspects=[index in written for index in range(len(self._versions))])

    def warn(self, event: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "worker %d: %s. The exchange takes that for a local update, and may undo or amplify it; set weights"
                " before the first step or after close(), or call load_state_dict on all workers at the same step",
                self._rank,
                event,
            )

    def _remove_update_hook(self) -> None:
        if self._update_hook is not None:
            self._update_hook.remove()
            self._update_hook = None

    def close(self) -> None:
        self._flat.before_write = self._flat.after_write = lambda: None
        self._remove_update_hook()
        for hook in self._hooks:
            hook.remove()
