"""The states of the random generators in the journal. Work that is skipped does not advance them."""

from __future__ import annotations

import ctypes
import random
import struct
from typing import Any

import numpy as np
import torch

from gosgd.trainers.user_scripts.collectives.call import CPU
from gosgd.trainers.user_scripts.journal.frames import Entry, bytes_of, tensor_of

_WORDS = struct.Struct("<625I")
"""The state of a Mersenne Twister, and its position."""


class Generators:
    """Reads those of Python, NumPy and torch. The parts of an entry are in this order, and an empty one is left out.

    Attributes:
        device: whose generator is the fourth.
    """

    def __init__(self) -> None:
        self.device = CPU
        self._of_python: Any = None
        self._numpy_memory = b""
        self._numpy_rest: list[Any] = [0, 0, 0.0]
        self._parts = [b""] * 4
        self._lasting = self._parts

    def read(self) -> Entry:
        """Return the states. One that has not changed is the same object as before, which a frame stores once."""
        parts = self._parts = list(self._parts)
        if (of_python := random.getstate()) != self._of_python:
            self._of_python, parts[0] = of_python, _WORDS.pack(*of_python[1])
        self._read_numpy()
        if (of_torch := bytes_of(torch.default_generator.get_state())) != parts[2]:
            parts[2] = of_torch
        if self.device != CPU:
            parts[3] = bytes_of(torch.get_device_module(self.device).get_rng_state(self.device))
        return Entry([of_python[2], *self._numpy_rest], parts)

    def _read_numpy(self) -> None:
        """`get_state` takes longer than all other generators together, so look at the generator's memory first."""
        generator: Any = np.random.get_bit_generator()  # type: ignore[attr-defined, no-untyped-call, unused-ignore]
        if type(generator) is not np.random.MT19937:
            return
        memory = ctypes.string_at(generator.ctypes.state_address, _WORDS.size)
        if memory != self._numpy_memory or self._numpy_rest[1]:  # a cached normal number is used without a change
            state: Any = np.random.get_state()
            self._numpy_memory, self._parts[1], self._numpy_rest = memory, state[1].tobytes(), list(state[2:])

    def read_changed(self) -> Entry:
        """Return the states that differ from those of the last call. A repetition has not advanced the others."""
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
