"""Lets worker processes memory-map the dataset that their parent (the launcher) loaded, instead of reloading it.

The data is stored in a memfd, which takes no space in /dev/shm and is freed when the last process exits. Workers map
it copy-on-write, so one worker's in-place operations do not affect other workers.
"""

import contextlib
import os
from collections.abc import Iterator

import torch

from gosgd.trainers.data.base import CustomData, Data, DataConfig
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.utils.memory_file import create_memory_file

_PATH_ENV_VAR = "GOSGD_SHARED_DATA"


class SharedDataset:
    """Shares an in-memory dataset with worker processes, unless it is user-defined and so may depend on the rank."""

    def __init__(self, config: DataConfig | CustomData | None, data: Data | None) -> None:
        is_built_in = isinstance(config, DataConfig) and type(config).__module__.startswith("gosgd.trainers.data.")
        self._data = data if is_built_in and isinstance(data, MapStyleData) and data.is_in_memory else None

    @contextlib.contextmanager
    def serve(self) -> Iterator[dict[str, str]]:
        """Move the data into shared memory, and yield the environment variables with which workers find it."""
        with contextlib.ExitStack() as stack:
            path = ""
            # If writing fails, for example under `ulimit -f`, each worker loads the data itself.
            with contextlib.suppress(OSError, RuntimeError):
                if self._data is not None:
                    memfd = create_memory_file("gosgd-data")
                    stack.callback(os.close, memfd)
                    memfd_path = f"/proc/{os.getpid()}/fd/{memfd}"
                    torch.save(self._data, memfd_path)
                    path = memfd_path
            self.release()
            yield {_PATH_ENV_VAR: path}

    def release(self) -> None:
        self._data = None


def map_shared_dataset() -> Data | None:
    """Memory-map the dataset shared by the launcher, or return None if no dataset is shared."""
    path = os.environ.get(_PATH_ENV_VAR, "")
    if not os.access(path, os.R_OK):
        return None
    data: Data = torch.load(path, mmap=True, weights_only=False)
    return data
