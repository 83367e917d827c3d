"""The last import of each test process and its fork server. It fills caches and freezes the garbage collector's heap.

Forks then do not have to load the digits data again, and their garbage collections do not copy all of torch's objects.
"""

import argparse
import atexit
import functools
import gc
import importlib
import sys
from typing import Any

import torch
from support import commands, hosts, interpreters, remote_workers  # noqa: F401

from gosgd.launch.process_setup import skip_final_collection

digits: Any = importlib.import_module("gosgd.trainers.data.images.digits")
digits._load_digits_array = functools.cache(digits._load_digits_array)
digits._load_digits_array()
# torchrun labels each rendezvous event using `inspect.stack`, which is slow: it searches all modules for every frame.
rendezvous: Any = importlib.import_module("torch.distributed.elastic.rendezvous.dynamic_rendezvous")
rendezvous.get_method_name = lambda depth=2: sys._getframe(depth).f_code.co_name
argparse._ = functools.cache(argparse._)  # argparse searches the disk for translations three times per parser
# Without a GPU, a CUDA build of torch registers eight fake devices at the first FakeTensorMode or torch.compile.
# Autograd then starts a thread for each, and rejects backward passes in all later forks. A CPU build registers none.
torch._C._ensureCUDADeviceGuardSet = lambda: None
gc.freeze()
gc.enable()
atexit.register(skip_final_collection)
gc.set_threshold(50_000)  # short jobs would otherwise spend much of their time in garbage collection
