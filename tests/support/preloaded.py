"""The last import of the tests' fork server: modules of the tests, the digits, and an end of garbage collections.

Forks do not have to read the digits again. A collection in a fork would visit and copy all objects of torch.
"""

import functools
import gc
import importlib
from typing import Any

from support import commands, hosts, interpreters, remote_workers  # noqa: F401

digits: Any = importlib.import_module("gosgd.trainers.data.images.digits")
digits._table = functools.cache(digits._table)
digits._table()
gc.collect()
gc.freeze()
