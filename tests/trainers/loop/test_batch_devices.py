"""Batches of any structure reach the worker's device. The meta device stands for a GPU."""

from collections import UserDict, deque, namedtuple
from dataclasses import dataclass, field
from types import MappingProxyType, SimpleNamespace

import pytest
import torch
from torch.nn.utils.rnn import pack_sequence
from torch.utils.data import DataLoader

from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.loop.batches import BatchOptions, LoopBatches
from gosgd.trainers.loop.eval_data import EvalData

META = torch.device("meta")
SAMPLES = torch.arange(16.0).view(8, 2)
Pair = namedtuple("Pair", "x name")


@dataclass(frozen=True, slots=True)
class Frozen:
    x: object
    name: str = field(init=False, default="a")


class Features(UserDict):
    def __init__(self, x):
        super().__init__(x=x)


class Rows(list):
    pass


class Plain:
    def __init__(self, x):
        self.x = x

    def to(self, device):
        return Plain(self.x.to(device))


class InPlace(Plain):
    def to(self, device):
        self.x = self.x.to(device)


class Asynchronous(Plain):
    def to(self, device, *, non_blocking=False):
        assert non_blocking
        return Asynchronous(self.x.to(device))


STRUCTURES = {
    "to": (Plain, lambda batch: batch.x),
    "to_in_place": (InPlace, lambda batch: batch.x),
    "to_non_blocking": (Asynchronous, lambda batch: batch.x),
    "dataclass": (Frozen, lambda batch: batch.x),
    "namespace": (lambda x: SimpleNamespace(x=x), lambda batch: batch.x),
    "user_dict": (Features, lambda batch: batch["x"]),
    "read_only_mapping": (lambda x: MappingProxyType({"x": x}), lambda batch: batch["x"]),
    "named_tuple": (lambda x: Pair(x, "a"), lambda batch: batch.x),
    "list_subclass": (lambda x: Rows([x, None]), lambda batch: batch[0]),
    "deque": (lambda x: deque([x]), lambda batch: batch[0]),
    "nested": (lambda x: ({"a": [Frozen(Features(Plain(x)))]}, 3), lambda batch: batch[0]["a"][0].x["x"].x),
    "nested_packed_sequence": (lambda x: (pack_sequence([x]), "a"), lambda batch: batch[0].data),
}


def training_batch(loader):
    batches = LoopBatches(loader, BatchOptions(), SamplerSpec(0, 1, 0, 0, "distributed"), 0, META, Shard())
    try:
        return next(batches)
    finally:
        batches.close()


def evaluation_batch(loader):
    return next(EvalData(loader, None, META).test_batches())[0]


@pytest.mark.parametrize("first_batch", [training_batch, evaluation_batch])
@pytest.mark.parametrize("structure", STRUCTURES)
def test_a_batch_reaches_the_device_and_keeps_its_type(structure, first_batch):
    wrap, tensor_of = STRUCTURES[structure]
    batch = first_batch(DataLoader(SAMPLES, 4, shuffle=True, collate_fn=lambda rows: wrap(torch.stack(rows))))
    assert type(batch) is type(wrap(SAMPLES))
    assert (tensor_of(batch).device, tensor_of(batch).shape) == (META, (4, 2))


@pytest.mark.parametrize("structure", ["dataclass", "namespace", "user_dict", "list_subclass"])
def test_prepared_batches_stay_on_the_cpu_and_their_size_is_found(structure):
    wrap, tensor_of = STRUCTURES[structure]
    prepared = [wrap(SAMPLES)]
    data = EvalData(DataLoader(prepared, batch_size=None, collate_fn=lambda batch: batch), None, META)
    ((batch, size),) = data.test_batches()
    assert (tensor_of(batch).device, size) == (META, 8)
    assert tensor_of(prepared[0]) is SAMPLES
