"""The states of the random generators in the journal. Work that is skipped does not advance them."""

from __future__ import annotations

import _random
import ctypes
import random
import struct
from typing import Any

import numpy as np
import torch

from gosgd.extras.run.collectives.call import CPU
from gosgd.extras.run.journal.frames import Entry, bytes_of, tensor_of

_WORDS = struct.Struct("<625I")
"""The state of a Mersenne Twister, and its position."""
_OF_PYTHON: random.Random = random.getstate.__self__  # type: ignore[attr-defined]


class _Memory:
    """The raw memory of a generator, which shows a change much sooner than a call of `getstate`."""

    def __init__(self, generator: Any, address: int, size: int) -> None:
        self.generator = generator
        self._bytes = (ctypes.c_char * size).from_address(address)
        self._seen = b""

    def has_changed(self) -> bool:
        """Return whether it differs from that of the last call."""
        before, self._seen = self._seen, self._bytes.raw
        return self._seen != before


class Generators:
    """Reads and sets the global generators of Python, NumPy and torch.

    The parts of an entry are in this order, and an empty part sets nothing.

    Attributes:
        device: whose generator is the fourth.
    """

    def __init__(self) -> None:
        self.device = CPU
        header = object.__basicsize__
        self._of_python = _Memory(_OF_PYTHON, id(_OF_PYTHON) + header, _random.Random.__basicsize__ - header)
        self._of_numpy: _Memory | None = None
        self._numpy_rest: list[Any] = [0, 0, 0.0]
        self._parts = [b""] * 4
        self._lasting = self._parts

    def read(self) -> Entry:
        """Return the states. One that has not changed is the same object as before, which a frame stores once."""
        parts = self._parts = list(self._parts)
        if self._of_python.has_changed():
            parts[0] = _WORDS.pack(*random.getstate()[1])
        self._read_numpy()
        if (of_torch := bytes_of(torch.default_generator.get_state())) != parts[2]:
            parts[2] = of_torch
        if self.device != CPU:
            parts[3] = bytes_of(torch.get_device_module(self.device).get_rng_state(self.device))
        return Entry([vars(_OF_PYTHON)["gauss_next"], *self._numpy_rest], parts)

    def _read_numpy(self) -> None:
        generator: Any = np.random.get_bit_generator()  # type: ignore[attr-defined, no-untyped-call, unused-ignore]
        if type(generator) is not np.random.MT19937:
            return
        if self._of_numpy is None or self._of_numpy.generator is not generator:
            self._of_numpy = _Memory(generator, generator.ctypes.state_address, _WORDS.size)
        if self._of_numpy.has_changed() or self._numpy_rest[1]:  # a cached normal number is used without a change
            state: Any = np.random.get_state()
            self._parts[1], self._numpy_rest = state[1].tobytes(), list(state[2:])

    def read_changed(self) -> Entry:
        """Return the states that differ from those of the last call. A replay has not advanced the others."""
        about, parts = self.read()
        states = [parts[0], (parts[1], about[1]), *parts[2:]]  # NumPy's position is not among its words
        changed = [b"" if old == new else part for old, new, part in zip(self._lasting, states, parts, strict=True)]
        self._lasting = states
        return Entry(about, changed)

    def write(self, entry: Entry) -> None:
        """Give the generators the states of an entry."""
        (python_gauss, *numpy_rest), (of_python, of_numpy, of_torch, of_device) = entry
        if of_python:
            random.setstate((3, _WORDS.unpack(of_python), python_gauss))
        if of_numpy:
            np.random.set_state(("MT19937", np.frombuffer(of_numpy, np.uint32), *numpy_rest))
        if of_torch:
            torch.default_generator.set_state(tensor_of(["uint8", [len(of_torch)]], of_torch))
        if of_device and self.device != CPU:
            state = tensor_of(["uint8", [len(of_device)]], of_device)
            torch.get_device_module(self.device).set_rng_state(state, self.device)
