"""The states of the random generators in the journal. Work that is skipped does not advance them."""

from __future__ import annotations

import random
import struct
from typing import Any

import numpy as np
import torch

from gosgd.trainers.user_scripts.collectives.call import CPU
from gosgd.trainers.user_scripts.journal.frames import Entry, bytes_of, tensor_of

_WORDS = struct.Struct("<625I")


class Generators:
    """Reads those of Python, NumPy and torch. The parts of an entry are in this order, and an empty one is left out.

    Attributes:
        device: whose generator is the fourth.
    """

    def __init__(self) -> None:
        self.device = CPU
        self._of_python: Any = None
        self._parts = [b""] * 4
        self._lasting = self._parts

    def read(self) -> Entry:
        """Return the states. One that has not changed is the same object as before, which a frame stores once."""
        of_python = random.getstate()
        of_numpy: Any = np.random.get_state(legacy=False)
        is_usual = of_numpy["bit_generator"] == "MT19937"
        parts = [
            self._parts[0] if of_python == self._of_python else _WORDS.pack(*of_python[1]),
            of_numpy["state"]["key"].tobytes() if is_usual else b"",
            bytes_of(torch.default_generator.get_state()),
            b"" if self.device == CPU else bytes_of(torch.get_device_module(self.device).get_rng_state(self.device)),
        ]
        self._of_python = of_python
        self._parts = [old if old == new else new for old, new in zip(self._parts, parts, strict=True)]
        about = [of_python[2], of_numpy["state"].get("pos"), of_numpy["has_gauss"], of_numpy["gauss"]]
        return Entry(about, self._parts)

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
