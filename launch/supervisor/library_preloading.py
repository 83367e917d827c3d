"""Imports a library in the fork server, and finds out whether all workers may share that import."""

import os
import pickle
import pkgutil
import random
import threading
from pathlib import Path
from typing import Any

import numpy as np
import torch

_WORKER_VARIABLES = {"RANK", "LOCAL_RANK", "WORLD_SIZE"}


def preload(name: str) -> bool:
    """Import a module or one of its attributes. Return False if this process must not be forked afterwards.

    That is so if the import fails, depends on the rank (as Lightning's does), draws random numbers, or leaves a thread
    or an open file.
    """
    environment_class: Any = type(os.environ)
    read_variable, read_names = environment_class.__getitem__, set()

    def record_read(environment: Any, key: str) -> Any:
        read_names.add(key)
        return read_variable(environment, key)

    state = _process_state()
    for variable in _WORKER_VARIABLES:  # or a copy of the whole environment would count as reading them
        os.environ.pop(variable, None)
    environment_class.__getitem__ = record_read
    try:
        pkgutil.resolve_name(name)
    except BaseException:  # the worker reports it
        return False
    finally:
        environment_class.__getitem__ = read_variable
    return not read_names & _WORKER_VARIABLES and _process_state() == state


def _process_state() -> tuple[object, ...]:
    generators = random.getstate(), pickle.dumps(np.random.get_state()), torch.get_rng_state().tolist()
    open_files = len(list(Path("/proc/self/fd").iterdir()))
    return generators, threading.active_count(), open_files
