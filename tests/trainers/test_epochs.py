"""In an epoch, all workers together draw each sample once: in both trainers, with stragglers and across a resume."""

import itertools
import json
import math
import random
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from support import numbered_samples
from support.commands import main
from support.numbered_samples import Numbers, Stream
from support.optional_software import need_package
from torch.utils.data import DataLoader, DistributedSampler

from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.state_tree import from_tree, to_tree
from gosgd.trainers import data as datasets
from gosgd.trainers.data.base import CustomData
from gosgd.trainers.data.sampling.batch_pool import BatchPool
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.trainers.data.text.token_sequences import NextTokenConfig, NextTokenData
from gosgd.trainers.loop.batches import BatchOptions, LoopBatches
from gosgd.trainers.loop.user_state import decode, encode

CPU = torch.device("cpu")
INDEXED = ["built-in", "tokens", "dataset", "loader", "ordered loader"]
KINDS = [*INDEXED, "built-in stream", "built-in shuffled", "stream", "shuffled", "sampler"]
EPOCHS = 2


class Process:
    """The batches of one process, as lists of sample numbers."""

    def __init__(self, kind, size, batch, spec, shard):
        self.loop = None
        if kind == "tokens":
            config = NextTokenConfig(batch_size=batch, context=1)
            self.stream = NextTokenData(config, np.arange(size + 1), np.arange(3), size + 1)._batches(spec)
        elif kind.startswith("built-in"):
            options = {"size": size, "kind": kind.removeprefix("built-in").strip(), "batch_size": batch, "classes": 2}
            self.stream = datasets.build(CustomData(name="support.numbered_samples:data", **options))._batches(spec)
        else:
            numbers, per_process = Numbers(size), kind != "dataset"
            process = spec.world_size * shard.count, spec.rank * shard.count + shard.index
            source = {
                "dataset": lambda: numbers,
                "loader": lambda: DataLoader(numbers, batch, shuffle=True),
                "ordered loader": lambda: DataLoader(numbers, batch),
                "sampler": lambda: DataLoader(numbers, batch, sampler=DistributedSampler(numbers, *process)),
            }.get(kind, lambda: Stream(size, kind))()
            batch *= 1 if per_process else shard.count
            options = BatchOptions(batch_size=batch, batches_per_step=spec.batches_per_step, per_process=per_process)
            self.loop = LoopBatches(source, options, spec, 0, CPU, shard)
            self.stream = self.loop.stream

    def draw(self):
        torch.rand(random.randrange(3))  # training uses the global RNG too
        return [int(number) for number in next(self.loop or self.stream)[0].flatten()]

    def save(self):
        position = self.loop and self.loop.position
        return to_tree({"stream": dict(self.stream.state_dict()), "loader": position and encode(position.state_dict())})

    def load(self, saved):
        state = from_tree(*saved)
        self.stream.load_state_dict(state["stream"])
        if state["loader"] is not None:
            self.loop.position.load_state_dict(decode(state["loader"]))


def check_random_job(seed, folder):
    rng = random.Random(seed)
    kind, workers, batch, accumulation = KINDS[seed % len(KINDS)], *(rng.randint(1, n) for n in (5, 4, 3))
    replicas = 1 if kind.startswith(("built-in", "tokens")) else rng.randint(1, 3)
    step_size = workers * replicas * batch * accumulation
    size = rng.choice([step_size * rng.randint(1, 3), rng.randint(step_size, 4 * step_size)])
    steps = math.ceil(size / step_size)
    has_stragglers = kind in INDEXED and rng.random() < 0.5

    def start(job):
        processes = {}
        for rank, index in itertools.product(range(workers), range(replicas)):
            spec = SamplerSpec(rank, workers, seed, 0, "once", accumulation)
            process = processes[rank, index] = Process(kind, size, batch, spec, Shard(index, replicas))
            assert process.stream.steps_per_epoch == steps * accumulation
            if has_stragglers:
                turn = None if index else lambda: None
                process.stream.use_pool(BatchPool(folder / f"{seed}-{job}", range(workers), (rank, 0), turn))
        return processes

    processes, speeds = start(0), [rng.random() ** 2 + 0.01 for _ in range(workers)]
    resumes = rng.sample(range(1, EPOCHS * steps + 1), 2)
    for epoch in range(EPOCHS):
        drawn = Counter()
        for step in range(epoch * steps, (epoch + 1) * steps):
            if step in resumes:
                saved = {key: process.save() for key, process in processes.items()}
                processes = start(step)
                for key in rng.sample(sorted(saved), len(saved)):
                    processes[key].load(saved[key])
            for rank in rng.choices(range(workers), speeds, k=workers) if has_stragglers else range(workers):
                processes[rank, 0].stream.begin_step()
                for index, _ in itertools.product(range(replicas), range(accumulation)):
                    drawn.update(processes[rank, index].draw())
        case = f"seed {seed}: {kind}, {size} samples, {workers} x {replicas} x {accumulation} x {batch}, epoch {epoch}"
        assert sorted(drawn) == list(range(size)), case
        assert drawn.total() <= steps * step_size, case
        if "loader" in kind:  # a smaller last batch needs no more padding than one sample for each batch of a step
            assert drawn.total() - size < workers * replicas * accumulation, case


@pytest.mark.parametrize(
    "seeds",
    [
        range(20),
        pytest.param(range(20, 300), marks=pytest.mark.slow),
        pytest.param(range(300, 2000), marks=pytest.mark.nightly),
    ],
    ids=["few", "many", "most"],
)
def test_each_epoch_of_a_random_job_has_each_sample_once(seeds, tmp_path):
    for seed in seeds:
        check_random_job(seed, tmp_path)


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that trains on 240 numbered samples, and returns how often each has been drawn so far."""
    monkeypatch.chdir(tmp_path)
    shutil.copy(numbered_samples.__file__, tmp_path)

    def run(trainer, *settings, code=0, **options):
        job = {"loop": {"name": "numbered_samples:loop", **options}}
        if trainer == "built-in":
            job = {"data": {"name": "numbered_samples:data", "classes": 2, "batch_size": 4, **options}}
            job |= {"model": {"name": "numbered_samples:Recording"}, "optimizer": {"name": "sgd"}}
        job |= {"name": "job", "exchange": {"method": "fully_sync"}, "train": {"epochs": 1}}
        Path("job.yaml").write_text(yaml.dump(job | {"run": {"workers": 2, "tensorboard": False}}))
        assert main(["train", "job.yaml", "--resume", "auto", *settings]) == code
        lines = [line for file in Path().glob("drawn-*") for line in file.read_text().splitlines()]
        return Counter(number for line in lines for number in json.loads(line))

    return run


STRAGGLER = "exchange.method=gosgd", "run.workers=3", "simulate.step_time=[3.3, 1, 1.1]"


@pytest.mark.slow
@pytest.mark.in_ci("loop-2-0")
@pytest.mark.parametrize("loader_workers", [0, 1])
@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("trainer", ["built-in", "loop"])
def test_fast_workers_draw_the_samples_of_a_straggler(train, trainer, replicas, loader_workers):
    settings = *STRAGGLER, f"train.replicate={replicas}"
    for epochs in 1, 2:
        drawn = train(trainer, *settings, f"train.epochs={epochs}", loader_workers=loader_workers)
        # Steps in progress reach into the next epoch, and what the straggler has prefetched is used after the resume.
        assert sum(drawn[number] < epochs for number in range(240)) <= 2 * loader_workers * 4
        assert drawn.total() <= epochs * (240 + 2 * 4)


@pytest.mark.slow
@pytest.mark.parametrize("trainer", ["built-in", "loop"])
@pytest.mark.in_ci("built-in")
def test_a_stream_that_splits_itself_is_not_split_again(train, trainer, capfd):
    train(trainer, code=2, kind="by rank")
    assert "add stream_split_twice to run.allow" in capfd.readouterr().err
    for file in Path().glob("drawn-*"):
        file.unlink()
    assert train(trainer, kind="by rank", shard=False) == Counter(range(240))


@pytest.mark.slow
@pytest.mark.parametrize("trainer", ["built-in", pytest.param("loop", marks=pytest.mark.nightly)])
def test_a_stream_that_cannot_be_repeated_trains_but_does_not_resume(train, trainer, capfd):
    drawn = train(trainer, "train.epochs=0.5", kind="unseeded")
    assert train(trainer, code=2, kind="unseeded") == drawn
    assert "add stream_position to run.allow" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("trainer", ["built-in", "loop"])
@pytest.mark.in_ci("loop")
def test_workers_do_not_divide_different_data_sets(train, trainer, capfd):
    assert not train(trainer, code=2, kind="unequal")
    assert "add different_training_data to run.allow" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.in_ci("loop-fully_sync")
@pytest.mark.parametrize("method", ["fully_sync", "gosgd"])
@pytest.mark.parametrize("trainer", ["built-in", "loop"])
def test_workers_do_not_divide_splits_that_they_have_drawn_by_rank(train, trainer, method, capfd):
    settings = f"exchange.method={method}", "train.epochs=null", "train.steps=5", "run.allow=different_held_out_data"
    train(trainer, *settings, code=2, kind="split by rank")
    error = capfd.readouterr().err
    assert "after seeding by rank" in error and "add different_training_data to run.allow" in error


@pytest.mark.slow
def test_a_shuffled_hugging_face_stream_resumes_with_its_buffer(train):
    need_package("datasets")
    for steps in 5, 30:
        drawn = train("loop", f"train={{steps: {steps}}}", kind="hugging face")
    assert drawn == Counter(range(240))


@pytest.mark.slow
def test_a_replicated_loop_must_say_which_batch_size_it_means_unless_it_resumes(train, capfd):
    train("loop", "train.replicate=2", code=2, per_process=None)
    assert "got no per_process, expected True or False" in capfd.readouterr().err
    train("loop", "train.replicate=2", "train={steps: 5, replicate: 2}", per_process=True)
    assert train("loop", "train={steps: 15, replicate: 2}", per_process=None) == Counter(range(240))
