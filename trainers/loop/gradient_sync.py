"""DDP for the modules of a user's loop: records its all-reduces, and rejects updates that bypass them."""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd import Variable
from torch.optim import Optimizer

from gosgd.gossip.communication.recorder import Recorder
from gosgd.gossip.compression.ddp_hooks import GradientCompression
from gosgd.gossip.runtime.devices.data_parallel import TransparentDDP
from gosgd.gossip.weights.optimizer_hooks import run_eagerly
from gosgd.gossip.weights.sharded_replicas import create_subgroups
from gosgd.trainers.loop.optimizers import trained_ids
from gosgd.utils.errors import UserError

_SAMPLE_SIZE = 251
_DRIFT_TOLERANCE = 0.01
"""Replicas may differ by this part of the distance that they have moved, as different devices round differently."""


class _Reducer:
    """Follows the state of one DDP wrapper. A communication hook would add a pass over all gradients."""

    def __init__(self, ddp: TransparentDDP, name: str, passes: dict[int, list[Tensor]], recorder: Recorder) -> None:
        self._ddp, self._name, self._passes, self._recorder = ddp, name, passes, recorder
        self._trained = [parameter for parameter in ddp.parameters() if parameter.requires_grad]
        self.ids = set(map(id, self._trained))
        self._awaited: set[int] = set()  # gradients that the next all-reduce still needs
        self._has_local_gradients = False
        ddp.register_forward_hook(run_eagerly(self._after_forward))
        for parameter in self._trained:
            parameter.register_post_accumulate_grad_hook(self._after_gradient)  # type: ignore[no-untyped-call]

    def _after_forward(self, *_: Any) -> None:
        if torch.is_grad_enabled() and self._ddp.require_backward_grad_sync:
            self._awaited = set(self.ids)

    def _after_gradient(self, parameter: Tensor) -> None:
        if id(parameter) not in self._awaited:
            self._has_local_gradients = True
            self._passes.setdefault(torch._C._current_graph_task_id(), [])
            return
        if len(self._awaited) == len(self.ids):
            self._has_local_gradients = False
            self._passes.setdefault(torch._C._current_graph_task_id(), [])[:0] = self._trained
            if self._ddp.find_unused_parameters:
                Variable._execution_engine.queue_callback(self._awaited.clear)
        if len(self._awaited) == (len(self.ids) if self._ddp.find_unused_parameters else 1):
            self._recorder.time_gradient_wait()
        self._awaited.remove(id(parameter))

    def check(self, optimizer: Optimizer, unused_key: str) -> None:
        if 0 < len(self._awaited) < len(self.ids):
            raise UserError(
                f"{len(self._awaited)} parameters of {self._name} got no gradient, and DDP expected one for all; set"
                f" {unused_key}=true, or attach parts that are trained separately as a list of modules"
            )
        if self._has_local_gradients and self.ids & trained_ids(optimizer):
            raise UserError(
                f"got an update of {self._name} with local gradients, expected DDP to average them; before each"
                " backward pass, call the module that `model = worker.attach(...)` returns, not its methods or layers,"
                " and run the last pass outside worker.no_sync()"
            )


class GradientSync:
    """Averages gradients within each list of `ranks`. `unused_key` is the setting behind `find_unused`."""

    def __init__(
        self,
        ranks: list[list[int]],
        weights: Tensor,
        find_unused: bool,
        unused_key: str,
        recorder: Recorder,
        compression: GradientCompression | None = None,
    ) -> None:
        self._recorder, self.compression = recorder, compression
        self.group = create_subgroups(ranks)
        self._check_group = create_subgroups(ranks, backend="gloo")  # never matched with a peer's backward pass
        self.wrappers: list[TransparentDDP] = []
        self._find_unused, self._unused_key = find_unused, unused_key
        self._reducers: list[_Reducer] = []
        self._frozen: list[Tensor] = []
        self._passes: dict[int, list[Tensor]] = {}
        self._sample = weights[:: len(weights) // _SAMPLE_SIZE | 1]
        self._initial_sample = self._sample.clone()

    def wrap(self, model: nn.Module, others: Sequence[nn.Module]) -> nn.Module:
        self._frozen += [parameter for parameter in model.parameters() if not parameter.requires_grad]
        if not any(parameter.requires_grad for parameter in model.parameters()):
            return model
        if any(reducer.ids.intersection(map(id, model.parameters())) for reducer in self._reducers):
            raise UserError(
                "worker.attach: got modules that share parameters, expected separate ones, because each is wrapped in"
                " DDP; attach the shared layers as their own module, or combine the modules into one"
            )
        self.wrappers.append(TransparentDDP(model, others, self.group, self._find_unused, self.compression))
        self._reducers.append(_Reducer(self.wrappers[-1], type(model).__name__, self._passes, self._recorder))
        return self.wrappers[-1]

    def check_update(self, optimizer: Optimizer) -> None:
        for reducer in self._reducers:
            reducer.check(optimizer, self._unused_key)
        if any(parameter.grad is not None for parameter in self._frozen):
            raise UserError(
                "got a gradient for a parameter that was frozen at worker.attach, expected none, because DDP does not"
                " average it; attach it unfrozen, and begin with a learning rate of 0 for its parameter group"
            )

    def take_passes(self) -> list[list[Tensor]]:
        """Return the parameters that each backward pass since the last call has all-reduced."""
        passes = list(self._passes.values())
        self._passes.clear()
        return passes

    def check_replicas(self) -> None:
        """Compare a sample of the weights, to notice what the hooks cannot see. This is a collective call."""
        moved = (self._sample - self._initial_sample).abs()
        maxima = torch.stack([self._sample, -self._sample, moved]).cpu().double()
        dist.all_reduce(maxima, dist.ReduceOp.MAX, self._check_group)
        if (maxima[0] + maxima[1]).sum() > _DRIFT_TOLERANCE * maxima[2].sum():
            raise UserError(
                "got different weights in the processes of DDP, expected the same update in each; compute gradients"
                " with backward(), and do not let the learning rate or a skipped step depend on local values"
            )
