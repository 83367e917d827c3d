"""Finds and loads the Python objects that `gosgd.train` has stored because workers cannot import them.

A configuration refers to such an object as `gosgd.objects:NAME`. Its files are in objects/, next to the configuration
file. NAME ends with a content hash, so it identifies the same object in every directory.

NAME.cpython-314.pickle    the cloudpickled object, which loads only in the same Python version
NAME.txt                   its source code, for reference
NAME.npy                   used instead of both files if the object is an array
"""

import functools
import pickle
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError

MODULE_NAME = "gosgd.objects"
OBJECTS_DIR = "objects"
PICKLE_SUFFIX = f".{sys.implementation.cache_tag}.pickle"
_REFERENCE_PATTERN = re.compile(rf"{re.escape(MODULE_NAME)}:(\w+)")

_MOVED = {
    "configs.support.errors:UserError": "utils.errors:UserError",
    "gossip.communication_matrices:Rule": "gossip.communication_matrices:MixingRule",
    "gossip.communication_matrices:Together": "gossip.communication_matrices:SyncMixing",
    "gossip.communication_matrices:WithCenter": "gossip.communication_matrices:ServerMixing",
    "gossip.communication_matrices:WithPeer": "gossip.communication_matrices:PeerMixing",
    "gossip.consensus.consensus_error:consensus_error": "gossip:consensus_error",
    "gossip.health.recovery:DivergedError": "gossip:DivergedError",
    "gossip.job:Job": "gossip:Job",
    "gossip.kinds.peers:Pushing": "gossip.runtime.traits.peers:GossipTraits",
    "gossip.membership.job_view:JobView": "gossip.communication.membership.job_view:JobView",
    "gossip.membership.published_weights:consensus_of": "gossip:consensus_of",
    "gossip.methods.gosgd.rule_gossip:RuleGossip": "gossip:GoSGD",
    "trainers.integrations.lightning:GossipCallback": "extras.integrations.lightning:GossipCallback",
    "trainers.integrations.transformers:GossipCallback": "extras.integrations.transformers:GossipCallback",
    "trainers.user_scripts.job_sampler:JobSampler": "extras.run.job_sampler:JobSampler",
}
"""Where the documented classes and functions are that a stored pickle names by the path of an earlier release."""

search_path: list[Path] = []
"""Directories whose objects/ subfolder is searched for pickled user objects. Later entries take precedence."""


class _MovedNamesUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if module.startswith("gosgd.") and (moved := _MOVED.get(f"{module.removeprefix('gosgd.')}:{name}")):
            module, name = f"gosgd.{moved}".split(":")
        return super().find_class(module, name)


def add_to_search_path(directory: Path) -> None:
    """Search `directory`/objects first when loading the pickled objects that a configuration refers to."""
    if (directory / OBJECTS_DIR).is_dir():
        directory = directory.absolute()
        search_path[:] = [*(other for other in search_path if other != directory), directory]


@functools.cache
def load(name: str) -> Any:
    """Load an object or array that `gosgd.train` saved for its workers. Unpickling can run arbitrary code.

    Raises:
        UserError: its file is missing or damaged, or is for another version of Python.
    """
    files = {file.name.removeprefix(name): file for file in _find_files(name) if file.suffix != ".txt"}
    if not files:
        raise UserError(
            f"cannot load {MODULE_NAME}:{name}: its file is not in {OBJECTS_DIR}/ next to the configuration file; use"
            f" the config.resolved.yaml in the original run directory, or copy {OBJECTS_DIR}/ from that directory"
        )
    if (file := files.get(".npy") or files.get(PICKLE_SUFFIX)) is None:
        raise UserError(
            f"{min(files.values())} was saved by another Python version than this one"
            f" ({sys.implementation.cache_tag}); define the object in a module and give its path in the"
            " configuration, as in model.name=my_module:Net, or pass a model to load_model"
        )
    import numpy as np  # imported lazily to keep CLI startup fast

    try:
        with file.open("rb") as stream:
            return np.load(stream, allow_pickle=False) if file.suffix == ".npy" else _MovedNamesUnpickler(stream).load()
    except Exception as error:  # unpickling imports user modules, which may raise anything
        raise UserError(f"{file}: cannot be loaded: {type(error).__name__}: {error}") from error


def copy_into(directory: Path, config: str) -> None:
    """Copy the files of every `gosgd.objects:NAME` in the text `config` to `directory`, to make it self-contained."""
    for name in set(_REFERENCE_PATTERN.findall(config)):
        for file in _find_files(name):
            if not (destination := directory / OBJECTS_DIR / file.name).exists():
                write_atomically(destination, functools.partial(shutil.copyfile, file))


def _find_files(name: str) -> list[Path]:
    for directory in reversed(search_path):
        if files := [file for file in directory.glob(f"{OBJECTS_DIR}/*") if file.name.partition(".")[0] == name]:
            return files
    return []
