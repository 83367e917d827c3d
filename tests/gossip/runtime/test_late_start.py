"""A script keeps its first step however it calls its model, or else it stops."""

import pytest
import torch
from support.workers import Worker
from torch import nn

import gosgd
from gosgd.utils.checks import FailedCheckError

METHODS = {"persyn": {"tau": 50}, "gosgd": {"rho": 0}, "downpour": {"n_push": 50, "n_fetch": 50}}
CALLS = {
    "functional": lambda model, inputs: model[0].weight @ inputs,
    "layer": lambda model, inputs: model[0](inputs),
    "compiled": lambda model, inputs: torch.compile(model, backend="eager", fullgraph=True)(inputs),
}


class Script(Worker):
    def __init__(self, method, rank, options, spread, attaches=True):
        self.model = nn.Sequential(nn.Linear(1, 1, bias=False))
        nn.init.constant_(self.model[0].weight, 1 + spread * rank)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.125)
        if attaches:
            self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        else:
            self.exchange = gosgd.build(method, self.model, **options)

    def first_step(self, call):
        """Return the weight after one step on this worker's loss, which takes it from 1 to 0.5 - rank / 8."""
        output = CALLS[call](self.model, torch.tensor([2.0]))
        (output.square() / 2 + self.exchange.job.rank * output / 2).sum().backward()
        try:
            self.optimizer.step()
            if not self.exchange.steps:
                self.exchange.step()
        except FailedCheckError as error:
            return str(error)
        return self.model[0].weight.item()


@pytest.mark.slow
@pytest.mark.in_ci("persyn-functional-0", "persyn-compiled-0", "gosgd-functional-0")
@pytest.mark.parametrize(("call", "spread"), [("functional", 0), ("layer", 1), ("compiled", 0)])
@pytest.mark.parametrize("method", METHODS)
def test_every_worker_takes_its_first_step_from_the_initial_weights(team, method, call, spread):
    workers = team(method, 2, METHODS[method], worker=Script, spread=spread)
    assert workers.ask("first_step", call) == [0.5, 0.375]


@pytest.mark.slow
@pytest.mark.parametrize(("spread", "attaches"), [(1, True), (0, False)])
def test_a_first_step_that_cannot_be_kept_stops_the_script(team, spread, attaches):
    workers = team("persyn", 2, METHODS["persyn"], worker=Script, spread=spread, attaches=attaches)
    assert "call exchange.start() before the training loop" in workers.ask("first_step", "functional")[1]


def test_16_bit_weights_stop_a_script_unless_it_allows_them():
    model = nn.Linear(2, 1, dtype=torch.bfloat16)
    optimizer = torch.optim.AdamW(model.parameters())
    with pytest.raises(FailedCheckError, match="low_precision_weights"):
        gosgd.attach(model, optimizer)
    gosgd.attach(model, optimizer, allow=["low_precision_weights"]).close()
