"""The batches, schedulers and state of a user's loop, in one process."""

import copy
import random
from collections import OrderedDict, defaultdict
from contextlib import closing
from itertools import islice

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.optional_software import need_package
from support.script_loops import Counting
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, ReduceLROnPlateau, SequentialLR
from torch.utils.data import DataLoader, IterableDataset

from gosgd.gossip.runtime.devices.data_parallel import TransparentDDP
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.state_tree import from_tree, to_tree
from gosgd.trainers.config import Train
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.loop.batches import BatchOptions, LoopBatches
from gosgd.trainers.loop.optimizers import LoopOptimizers
from gosgd.trainers.loop.progress import LoopProgress
from gosgd.trainers.loop.state import LoopTrainingState
from gosgd.trainers.loop.user_state import as_stateful, decode, encode
from gosgd.utils.errors import UserError

CPU = torch.device("cpu")


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(40))


def batches(data, rank=0, index=0, shard=None, **options):
    return LoopBatches(data, BatchOptions.of(**options), SamplerSpec(rank, 2, 0), index, CPU, shard or Shard())


def take(iterator, count):
    return torch.cat(list(islice(iterator, count))).tolist()


def test_an_epoch_has_every_sample_unconverted():
    data = [{"pixel": torch.tensor(index, dtype=torch.uint8), "caption": str(index)} for index in range(8)]
    batch = next(batches(data, batch_size=8))
    assert batch["pixel"].dtype == torch.uint8
    assert sorted(zip(batch["pixel"].tolist(), batch["caption"], strict=True)) == [(i, str(i)) for i in range(8)]


def test_two_iterators_have_their_own_order_within_the_same_shard():
    first, second = (
        take(batches(range(40), index=index, batch_size=4, partition={"name": "iid"}), 5) for index in (0, 1)
    )
    assert first != second
    assert sorted(first) == sorted(second)


def test_late_workers_and_further_iterators_have_their_own_distributed_order():
    def first(rank, index):
        spec = SamplerSpec(rank, 2, 0, sampling="distributed")
        return tuple(take(LoopBatches(range(100), BatchOptions(), spec, index, CPU, Shard()), 1))

    assert len({first(0, 0), first(2, 0), first(0, 1), first(0, 2)}) == 4


class Buckets:
    def __init__(self):
        self.rng = random.Random(0)

    def __len__(self):
        return 10

    def __iter__(self):
        return (self.rng.sample(range(40), 4) for _ in range(10))


def test_counting_the_epoch_of_a_batch_sampler_leaves_its_order():
    iterator = batches(DataLoader(range(40), batch_sampler=Buckets()))
    assert iterator.steps_per_epoch == 5
    assert take(iterator, 1) == next(iter(Buckets()))


class Shuffling:
    """Covers the data set in an order from the global RNG, or from one of its own."""

    def __init__(self, rng):
        self.rng = rng

    def __len__(self):
        return 38

    def __iter__(self):
        return iter(self.rng.sample(range(38), 38))


class Subclass(DataLoader):
    pass


WHOLE_SET_LOADERS = {
    "global_rng": lambda: DataLoader(range(38), 4, sampler=Shuffling(random)),
    "own_rng": lambda: DataLoader(range(38), 4, sampler=Shuffling(random.Random(0))),
    "subclass": lambda: Subclass(range(38), 4, shuffle=True),
}


@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.parametrize("kind", WHOLE_SET_LOADERS)
def test_workers_divide_a_sampler_of_the_whole_set_also_across_a_resume(kind, workers):
    def open_batches(rank):
        spec = SamplerSpec(rank, workers, 0, sampling="once")
        return LoopBatches(WHOLE_SET_LOADERS[kind](), BatchOptions(), spec, 0, CPU, Shard())

    iterators = [open_batches(rank) for rank in range(workers)]
    steps = {2: 5, 3: 4}[workers]
    assert iterators[0].steps_per_epoch == steps
    epochs = [[sample for one in iterators for sample in take(one, steps)] for _ in range(3)]
    for samples in epochs:
        assert set(samples) == set(range(38))
        assert len(samples) == 38 + 4 * (workers * steps - 10)  # the first batches pad the last step
    assert len(set(map(tuple, epochs))) == 3

    take(iterators[1], 2)
    resumed = open_batches(1)
    resumed.stream.load_state_dict(iterators[1].stream.state_dict())
    resumed.position.load_state_dict(iterators[1].position.state_dict())
    assert take(resumed, 8) == take(iterators[1], 8)


def test_a_stream_that_splits_itself_resumes_only_with_as_many_processes():
    def open_batches(workers, batch_size):
        options = BatchOptions(batch_size=batch_size, shard=False)
        return LoopBatches(Stream(), options, SamplerSpec(0, workers, 0), 0, CPU, Shard())

    def resume(workers, batch_size):
        resumed = open_batches(workers, batch_size)
        resumed.stream.load_state_dict(stopped.stream.state_dict())
        resumed.position.load_state_dict(stopped.position.state_dict())
        return take(resumed, 1)

    take(stopped := open_batches(workers=2, batch_size=4), 2)
    assert resume(workers=2, batch_size=2) == [8, 9]
    with pytest.raises(UserError, match="another number of processes"):
        resume(workers=3, batch_size=4)


def test_workers_split_a_stream():
    assert take(batches(Stream(), rank=1, batch_size=2), 2) == [1, 3, 5, 7]


@pytest.mark.parametrize("data", [range(40), Stream(), DataLoader(range(40), 4, shuffle=True)])
def test_batches_resume_and_split_among_processes(data):
    whole, resumed = batches(data, batch_size=4), batches(data, batch_size=4)
    halves = [take(batches(data, shard=Shard(index, 2), batch_size=4), 1) for index in range(2)]
    assert halves[0] + halves[1] == take(whole, 1)
    resumed.stream.load_state_dict(whole.stream.state_dict())
    assert take(resumed, 12) == take(whole, 12)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize(("is_stream", "loader_workers"), [(False, 0), (True, 0), (True, 2)])
def test_a_stateful_loader_resumes_without_reading_its_earlier_samples(is_stream, loader_workers):
    need_package("torchdata")
    from torchdata.stateful_dataloader import StatefulDataLoader

    def open_batches():
        data = Counting() if is_stream else range(30)
        return batches(StatefulDataLoader(data, 4, shuffle=not is_stream, num_workers=loader_workers), rank=1)

    with closing(open_batches()) as whole, closing(open_batches()) as resumed:
        take(whole, 3)
        saved = from_tree(*to_tree(encode(whole.position.state_dict())))
        # A wrong position shows that the loader's own state is used, instead of skipping batches again.
        resumed.stream.load_state_dict(whole.stream.state_dict() | {"position": 1})
        resumed.position.load_state_dict(decode(saved))
        assert take(resumed, 10) == take(whole, 10)


def test_a_step_that_iterates_over_the_endless_batches_gets_a_warning(caplog):
    iterator = batches(range(40), batch_size=4)
    take(iterator, 90)
    iterator.drawn_in_step = 0
    take(iterator, 90)
    assert not caplog.text
    take(iterator, 90)
    assert caplog.text.count("which never ends") == 1


def scheduled(lr, steps):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr)
    scheduler = SequentialLR(optimizer, [LinearLR(optimizer, total_iters=2), CosineAnnealingLR(optimizer, steps)], [2])
    optimizers = LoopOptimizers([optimizer], [scheduler], model, [])
    optimizers.settings = str(steps)
    return optimizers


@pytest.mark.filterwarnings("ignore:The epoch parameter")  # from SequentialLR in older torch versions
@pytest.mark.parametrize(("lr", "steps"), [(0.1, 10), (0.1, 30), (0.5, 10)])
def test_a_resumed_schedule_follows_the_new_settings(lr, steps):
    saved, resumed = scheduled(0.1, 10), scheduled(lr, steps)
    saved.advance(6)
    resumed.load_state_dict(saved.state_dict())
    resumed.advance(8)
    resumed.check_schedulers()
    assert resumed.all[0].param_groups[0]["lr"] == pytest.approx(lr * (1 + np.cos(np.pi * 6 / steps)) / 2)


def test_attach_rejects_tensors_outside_the_model_and_schedulers_that_need_a_metric():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(UserError, match="trains 2 tensors outside"):
        LoopOptimizers([optimizer], [], nn.Linear(1, 1), [])
    with pytest.raises(UserError, match="step it yourself"):
        LoopOptimizers([optimizer], [ReduceLROnPlateau(optimizer)], model, [])


class Memory(dict):
    state_dict, load_state_dict = dict.copy, dict.update


def state_with(memory):
    progress, objects = LoopProgress(Train(steps=10), []), {"memory": as_stateful("memory", memory, CPU)}
    progress.last_position = 0
    return LoopTrainingState(nn.Linear(1, 1), [], scheduled(0.1, 10), objects, [], progress, CPU)


def test_numpy_state_and_unlogged_metrics_survive_a_checkpoint():
    saved, memory = state_with(Memory(rewards=np.arange(3.0), best=np.float32(2))), Memory()
    saved.add_sums({"loss": torch.tensor(1.0), "rare": 5}, 1)
    resumed = state_with(memory)
    resumed.load_state_dict(from_tree(*to_tree(saved.state_dict())))
    resumed.add_sums({"loss": np.float32(2)}, 1)
    resumed.iterations += 1
    assert resumed.figures() == {"samples": None, "loss": 1.5, "rare": 5}
    assert (memory["rewards"].tolist(), type(memory["best"])) == ([0, 1, 2], np.float32)


def test_a_resume_between_two_log_lines_leaves_the_mean_bitwise_identical():
    uninterrupted, resumed = state_with(Memory()), state_with(Memory())
    uninterrupted.add_sums({"loss": 0.1, "error": 0}, 1)
    resumed.load_state_dict(from_tree(*to_tree(uninterrupted.state_dict())))
    for state in (uninterrupted, resumed):
        state.add_sums({"loss": 0.2, "error": 0}, 1)
        state.add_sums({"loss": 0.3, "error": 0}, 1)
        state.iterations += 2
    assert resumed.figures() == uninterrupted.figures()


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (lambda seed: torch.Generator().manual_seed(seed), lambda generator: torch.rand((), generator=generator)),
        (np.random.default_rng, lambda generator: generator.random()),
    ],
)
def test_a_generator_can_be_state(make, draw):
    saved, resumed = make(1), make(2)
    state_with(resumed).load_state_dict(from_tree(*to_tree(state_with(saved).state_dict())))
    assert draw(resumed) == draw(saved)


def test_dicts_and_lists_are_restored_in_place():
    history, center, zero = [], torch.zeros(1), torch.zeros(1)
    resumed = OrderedDict(best=np.inf, history=history, center=center, pair=[zero, zero], obsolete=1)
    resumed["curves"] = defaultdict(list)
    saved = {"best": 0.5, "history": [torch.ones(1), 2], "center": torch.ones(1), "pair": list(torch.eye(2)[:, :1])}
    saved["curves"] = defaultdict(list, loss=[1.0])
    state_with(resumed).load_state_dict(from_tree(*to_tree(state_with(saved).state_dict())))
    assert list(resumed.items()) == list(saved.items())
    assert (resumed["history"] is history, center.item(), resumed["curves"]["new"]) == (True, 1, [])
    with pytest.raises(UserError, match="keep a single value in a dict"):
        state_with(0.5)


def test_an_ordered_loader_keeps_its_order():
    loader, specs = DataLoader(range(10), batch_size=3), [SamplerSpec(rank, 2, 0, sampling="once") for rank in range(2)]
    expected = [[0, 2, 4, 6, 8, 0, 2, 4], [1, 3, 5, 7, 9, 1, 3, 5]]
    assert [take(LoopBatches(loader, BatchOptions(), spec, 0, CPU, Shard()), 3) for spec in specs] == expected
    assert [take(batches(loader, rank, shuffle=False), 3) for rank in range(2)] == expected


def test_state_that_cannot_be_saved_and_reserved_metrics_are_rejected():
    with pytest.raises(UserError, match=r"builtins\.set in state\.memory\.seen"):
        state_with(Memory(seen=set()))
    with pytest.raises(UserError, match="got 'step'"):
        state_with(Memory()).add_sums({"step": 1}, 1)


def test_the_ddp_wrapper_has_the_attributes_and_the_state_dict_of_its_model():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = nn.Linear(2, 1)
        model.temperature = 1
        wrapper = TransparentDDP(model, [], dist.new_group(), False)
        wrapper.temperature += 1
        assert (model.temperature, type(copy.deepcopy(wrapper))) == (2, nn.Linear)
        assert list(wrapper.state_dict()) == ["weight", "bias"]
    finally:
        dist.destroy_process_group()
