"""Saves and restores RNG states for the journal, because the work that a replay skips does not advance the RNGs."""

import _random
import ctypes
import random
import struct
from typing import Any

import numpy as np
import torch

from gosgd.extras.run.collectives.call import CPU
from gosgd.extras.run.journal.frames import Entry, bytes_of, tensor_of

_TWISTER_STATE = struct.Struct("<625I")
"""The state of a Mersenne Twister: 624 words and an index."""
_PYTHON_GENERATOR: random.Random = random.getstate.__self__  # type: ignore[attr-defined]


class _GeneratorMemory:
    """A view of an RNG's raw memory. Comparing it detects a change much faster than calling `getstate`."""

    def __init__(self, generator: Any, address: int, size: int) -> None:
        self.generator = generator
        self._bytes = (ctypes.c_char * size).from_address(address)
        self._seen = b""

    def has_changed(self) -> bool:
        """Return whether the memory has changed since the last call."""
        before, self._seen = self._seen, self._bytes.raw
        return self._seen != before


class Generators:
    """Reads and sets the global RNG states of Python, NumPy, torch on the CPU, and torch on `device`.

    An entry has one part for each, in this order. An empty part leaves that RNG unchanged.
    """

    def __init__(self) -> None:
        self.device = CPU
        header = object.__basicsize__
        self._python_memory = _GeneratorMemory(
            _PYTHON_GENERATOR, id(_PYTHON_GENERATOR) + header, _random.Random.__basicsize__ - header
        )
        self._numpy_memory: _GeneratorMemory | None = None
        self._numpy_rest: list[Any] = [0, 0, 0.0]
        self._parts = [b""] * 4
        self._lasting = self._parts

    def read(self) -> Entry:
        """Return the RNG states. An unchanged state is the same object as before, so a frame stores it only once."""
        parts = self._parts = list(self._parts)
        if self._python_memory.has_changed():
            parts[0] = _TWISTER_STATE.pack(*random.getstate()[1])
        self._read_numpy()
        if (torch_state := bytes_of(torch.default_generator.get_state())) != parts[2]:
            parts[2] = torch_state
        if self.device != CPU:
            parts[3] = bytes_of(torch.get_device_module(self.device).get_rng_state(self.device))
        return Entry([vars(_PYTHON_GENERATOR)["gauss_next"], *self._numpy_rest], parts)

    def _read_numpy(self) -> None:
        generator: Any = np.random.get_bit_generator()  # type: ignore[attr-defined, no-untyped-call, unused-ignore]
        if type(generator) is not np.random.MT19937:
            return
        if self._numpy_memory is None or self._numpy_memory.generator is not generator:
            self._numpy_memory = _GeneratorMemory(generator, generator.ctypes.state_address, _TWISTER_STATE.size)
        # NumPy caches one Gaussian sample outside this memory, so `has_changed` misses a draw that consumes it.
        if self._numpy_memory.has_changed() or self._numpy_rest[1]:
            state: Any = np.random.get_state()
            self._parts[1], self._numpy_rest = state[1].tobytes(), list(state[2:])

    def read_changed(self) -> Entry:
        """Return only the RNG states that changed since the last call. A replay does not advance the others either."""
        about, parts = self.read()
        # NumPy's index is stored separately from its words.
        states: list[Any] = [parts[0], (parts[1], about[1]), *parts[2:]]
        changed = [b"" if old == new else part for old, new, part in zip(self._lasting, states, parts, strict=True)]
        self._lasting = states
        return Entry(about, changed)

    def write(self, entry: Entry) -> None:
        (python_gauss, *numpy_rest), (python_state, numpy_state, torch_state, device_state) = entry
        if python_state:
            random.setstate((3, _TWISTER_STATE.unpack(python_state), python_gauss))
        if numpy_state:
            state: Any = ("MT19937", np.frombuffer(numpy_state, np.uint32), *numpy_rest)
            np.random.set_state(state)
        if torch_state:
            torch.default_generator.set_state(tensor_of(["uint8", [len(torch_state)]], torch_state))
        if device_state and self.device != CPU:
            state = tensor_of(["uint8", [len(device_state)]], device_state)
            torch.get_device_module(self.device).set_rng_state(state, self.device)
