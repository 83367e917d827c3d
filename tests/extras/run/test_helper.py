"""A helper rank does not go on with a model that another rank's samples have changed for good."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from gosgd.extras.run.synchronous.balancing.division import MovedWorkError
from gosgd.extras.run.synchronous.balancing.rows import partner
from gosgd.extras.run.synchronous.balancing.rows.computation import Computation, PartGuard
from gosgd.extras.run.synchronous.balancing.rows.experiment import Trial
from gosgd.extras.run.synchronous.balancing.rows.helper import Helper, RowRequest
from gosgd.extras.run.synchronous.balancing.rows.module_state import ModuleSnapshot
from gosgd.extras.run.trees import Parcel


class WithMemory(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.register_buffer("memory", torch.zeros(2**18, 4))
        self.is_warm = False

    def forward(self, x):
        if self.is_warm:
            self.memory += x.detach().mean(0)
        return super().forward(x)


def test_a_large_buffer_that_the_samples_of_another_rank_change_restarts_the_job():
    layer, inputs = WithMemory(), ((torch.ones(3, 4),), {})
    model = SimpleNamespace(device=torch.device("cpu"), number=0, synchronized=list(layer.parameters()))
    call, helper = Computation(model, "", layer, layer.forward, None, PartGuard()), Helper(None, pytest.fail)
    messages = [SimpleNamespace(kind=partner.TRIAL, about=[call.key], parcels=[Parcel.of(Trial(inputs, 3, False))])]
    owner = SimpleNamespace(link=True, expect=lambda *_: messages.pop() if messages else None, send=lambda *_: None)
    helper.serve(call, owner)
    layer.is_warm = True
    request = RowRequest(call.key, (ModuleSnapshot(layer).checksum(()), None), frozenset(), [1], [])
    messages.append(SimpleNamespace(kind=partner.ROWS, about=request, parcels=[Parcel.of(inputs)]))
    with pytest.raises(MovedWorkError, match="has begun to change memory"):
        helper.serve(call, owner)
