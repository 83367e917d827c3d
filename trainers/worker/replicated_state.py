"""Training for a worker that consists of several DDP processes (`train.replicate`).

The first process, the leader, acts as an ordinary worker: it exchanges weights, evaluates, writes checkpoints and
decides when to stop. The followers execute its commands, and compute gradients on their slices of each batch.
"""

# mypy: disable-error-code="safe-super"
import io
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.utils._pytree import tree_flatten, tree_unflatten

from gosgd.gossip.methods.replication import Replication
from gosgd.trainers.checkpoints.model_state import load_unexchanged_state, unexchanged_state
from gosgd.trainers.worker.training_state import TrainingState, preserve_state

_LOAD_STATE, _STEP, _REDUCE_METRICS, _GATHER_STATES, _END = range(5)
"""Commands that the leader process broadcasts to its DDP followers."""


def _is_dense_array(value: Any) -> bool:
    return type(value) is torch.Tensor and value.layout == torch.strided and value.numel() > 1


class ReplicatedState(TrainingState):
    """Mixin that repeats the leader's calls in its followers. List it before the class that implements them."""

    replication: Replication
    _restored_follower_states: Sequence[dict[str, Any]] = ()

    def gather_process_states(self) -> list[dict[str, Any]]:
        self.replication.share((_GATHER_STATES, None))
        states = super().gather_process_states()
        for index, compression in enumerate(self.replication.gather_compression_states()):
            states[index]["compression"] = compression
        return states

    def load_state_dict(self, state: dict[str, Any], optimizer: bool = True, own: bool = True) -> None:
        """Restore a checkpoint, and keep the other DDP processes' saved states so that `begin` can send them."""
        super().load_state_dict(state, optimizer, own)
        self._restored_follower_states = state.get("processes", []) if own else []

    def begin(self) -> None:
        """Before the first step, send the optimizer and data state from the first DDP process to the others."""
        # Each follower gets only its own error feedback, which is as large as the model.
        compression = [one.pop("compression") for one in self._restored_follower_states if "compression" in one]
        state = self.state_dict() | {"processes": self._restored_follower_states}
        # Send optimizer tensors separately, to avoid pickling them.
        leaves, structure = tree_flatten(state["optimizer"])
        tensors = {index: leaf for index, leaf in enumerate(leaves) if _is_dense_array(leaf)}
        state["optimizer"] = tree_unflatten([None if _is_dense_array(leaf) else leaf for leaf in leaves], structure)
        buffer = io.BytesIO()
        torch.save((state, unexchanged_state(self.bare_model, self.replication.flat), list(tensors)), buffer)
        self.replication.share((_LOAD_STATE, buffer.getvalue()))
        self.replication.share_tensors(list(tensors.values()))
        self.replication.scatter_compression_states(compression)

    def _receive_state(self, state_bytes: bytes) -> None:
        state, model_state, indices = torch.load(io.BytesIO(state_bytes), map_location="cpu", weights_only=True)
        leaves, structure = tree_flatten(state["optimizer"])
        for index, tensor in zip(indices, self.replication.share_tensors(), strict=True):
            leaves[index] = tensor
        self.replication.scatter_compression_states([])
        self._restore_regularizers(state["regularizers"])
        with preserve_state(self.replication.modules[1:]):
            self.load_state_dict(state | {"optimizer": tree_unflatten(leaves, structure)})
        load_unexchanged_state(self.bare_model, model_state)

    def announce_step(self, position: int) -> None:
        if self.shard.index == 0:
            self.replication.share((_STEP, position))

    def figures(self) -> dict[str, Any]:
        """Return the training metrics, reduced over the worker's DDP processes."""
        self.replication.share((_REDUCE_METRICS, None))
        return super().figures()

    def end(self) -> None:
        """Tell this worker's other DDP processes to exit."""
        super().end()
        self.replication.share((_END, None))

    def follow(self) -> Iterator[int]:
        """Execute the leader's commands until the end of training, and yield the position of each step."""
        while True:
            message: tuple[int, Any] = self.replication.share()
            command, argument = message
            if command == _LOAD_STATE:
                self._receive_state(argument)
            elif command == _STEP:
                yield argument
            elif command == _REDUCE_METRICS:
                super().figures()
            elif command == _GATHER_STATES:
                super().gather_process_states()
                self.replication.gather_compression_states()
            else:
                return
