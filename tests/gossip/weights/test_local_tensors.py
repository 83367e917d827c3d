"""`local` excludes layers from the exchange in every method, and GoSGD reports the tensors that it adds to it."""

import pytest
import torch
from support.methods import OPTIONS, name_of
from support.workers import Worker
from torch import nn

import gosgd
from gosgd.gossip.weights.added_tensors import AddedTensorFinder
from gosgd.gossip.weights.flat_parameters import FlatParameters


class Personal(Worker):
    """A worker whose every step adds rank + 1 to all parameters and to a buffer."""

    def __init__(self, method, rank, options, only_body=False):
        self.rank = rank
        self.model = nn.ModuleDict({"body": nn.Linear(4, 4), "head": nn.BatchNorm1d(4)})
        for parameter in self.model.parameters():
            nn.init.ones_(parameter)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1.0)
        exchanged = self.model.body if only_body else self.model
        self.exchange = gosgd.attach(exchanged, self.optimizer, method=method, **options)
        self.lines = []
        self.exchange.show = self.lines.append

    def step(self):
        with torch.no_grad():
            for tensor in (*self.model.parameters(), self.model.head.running_var):
                tensor += self.rank + 1
        self.optimizer.step()

    def values(self):
        return [
            tensor[0].item() for tensor in (self.model.body.bias, self.model.head.bias, self.model.head.running_var)
        ]

    def shown(self):
        return self.lines


def train(job):
    job.ask("start")
    for _ in range(12):
        job.ask("step")


@pytest.mark.slow
@pytest.mark.parametrize(
    "row",
    [
        "gosgd",
        "persyn",
        "downpour",
        *(pytest.param(row, marks=pytest.mark.nightly) for row in ("none", "easgd", "easgd_async", "async_diloco")),
    ],
)
@pytest.mark.in_ci("gosgd", "downpour")
def test_local_parameters_and_buffers_are_not_exchanged(team, row):
    job = team(name_of(row), 2, OPTIONS.get(row, {}) | {"local": ["head.*"]}, worker=Personal)
    train(job)
    last = job.last(job.ask("close"))
    assert [values[1:] for values in job.ask("values")] == [[13, 13], [25, 25]]
    assert last.ask("values")[0] not in (13, 25)


@pytest.mark.slow
@pytest.mark.parametrize("adopt", [True, False])
def test_optimizer_tensors_outside_model_are_exchanged_and_logged_unless_disabled(team, adopt):
    job = team("gosgd", 2, {"rho": 1.0, "adopt": adopt}, worker=Personal, only_body=True)
    train(job)
    lines = [line for shown in job.ask("shown") for line in shown]
    assert ["'tensor 2 of optimizer 0'" in line and "adopt=False" in line for line in lines] == [True] * adopt
    vector_bytes = 4 * job.vectors().shape[1]
    assert any(stats["sent_bytes"] > stats["sent"] * vector_bytes for stats in job.ask("stats")) == adopt
    assert ([values[1] for values in job.ask("values")] != [13, 25]) == adopt


def test_exclusion_patterns_also_match_tied_weights_extra_modules_and_optimizer_state():
    model = nn.ModuleDict({"embedding": nn.Linear(2, 2), "head": nn.Linear(2, 2)})
    model.head.weight = model.embedding.weight
    modules = [model, nn.ModuleDict({"head": nn.Linear(2, 2)})]
    flat = FlatParameters(modules, ["head.*"])
    assert list(flat.parameter_shapes) == ["0.embedding.bias"]
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for parameter in model.parameters():
        optimizer.state[parameter]["anchor"] = parameter.detach().clone()
    search = AddedTensorFinder(flat, modules)
    search.optimizers.append(optimizer)
    assert [added.name for added in search.search(True)] == ["anchor of embedding.bias in optimizer 0"]


@pytest.mark.parametrize(
    ("method", "local", "complaint"),
    [
        ("gosgd", ["1"], r"got '1', which matches no parameter or buffer; expected patterns such as 1\.\*, 0\.\*"),
        ("gosgd", ["*"], r"leaves no trainable parameter to exchange; expected only some of 1\.\*, 0\.\*"),
        ("gosgd", "1.*", "expected a list"),
        ("fully_sync", ["1.*"], "such as persyn"),
        ("balanced_sync", ["1.*"], "such as persyn"),
    ],
)
def test_excluding_tensors_from_exchange_is_rejected_where_it_has_no_effect(method, local, complaint):
    with pytest.raises(ValueError, match=complaint):
        gosgd.build(method, nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), local=local)
