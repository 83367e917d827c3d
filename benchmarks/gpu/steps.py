"""Training steps on random data: GPT-2 beside a plain loop and with messages, and a wide ResNet with regularizers."""

from collections.abc import Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.common.training_loops import CLASSES
from benchmarks.gpu.loopback import Loopback, slow_link_exchange
from benchmarks.gpu.timing import Setup, TimedPart, Timing, Variants
from benchmarks.speed.trainer import images
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data, ImageConfig
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.sampling.samples import RawData
from gosgd.trainers.data.text.token_dataset import TokensConfig
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.components import build_initial_model, training_batches
from gosgd.trainers.local_step.device_and_threads import choose_device
from gosgd.trainers.models.gpt import Gpt, GptConfig
from gosgd.trainers.run_data import load_run_data
from gosgd.trainers.solo import SoloTrainer

_MESSAGES_PER_STEP = 3
_TOKENS = 1 << 24
_TINY_GPT = [
    "model={name: gpt, layers: 1, heads: 1, width: 32}",
    *("data.vocab_size=500", "data.context=8", "data.batch_size=2", "train.compile=false"),
]
_REGULARIZERS = {"shade": "SHADE", "reve": "REVE", "vcl": "VCL"}


class Trainer:
    """The built-in trainer of a GoSGD worker without peers. It writes no files."""

    def __init__(self, run: RunConfig, data: Data, compress: str | None = None) -> None:
        model = build_initial_model(run, data, data.device)
        regularizers = regularizer_setup.build(run, model, data)
        self.exchange = slow_link_exchange(regularizer_setup.exchanged_modules(run, model, regularizers), compress)
        self.exchange.watches_loads = False  # as for every built-in model
        choose_device(run, self.exchange.job)
        batches, task = training_batches(run, data, self.exchange.me, 1), tasks.build(run.task, data)
        self._local = SoloTrainer(run, model, batches, data.device, regularizers, task=task)
        self.exchange.overlap(self._local.optimizer)
        self._log_every = run.run.log_every
        self._in_flight: Sequence[Loopback] = ()

    def step(self, messages: Sequence[Loopback] = ()) -> None:
        """Take a step, merge the messages of the previous one, and write these."""
        self._local.step_at(self.exchange.steps)
        self.exchange.step()
        for message in self._in_flight:
            message.merge()
        self._in_flight = messages
        for message in messages:
            message.write()
        if self.exchange.steps % self._log_every == 0:
            print(self._local.state.figures(), self.exchange.payload.monitor.stats())


def _recipe(name: str, setup: Setup, *overrides: str) -> RunConfig:
    return read_run_config(name, [*overrides, f"run.device={setup.device.type}"], 1).config


def _gpt2(setup: Setup, *overrides: str) -> RunConfig:
    return _recipe("gpt2", setup, *overrides, *(_TINY_GPT if setup.quick else []))


def _gpt2_trainer(setup: Setup, optimizer: str, compress: str | None = None) -> Trainer:
    path = setup.scratch / f"tokens_for_{optimizer}.npy"
    run = _gpt2(setup, f"optimizer.name={optimizer}", f"data.path={path}")
    assert isinstance(run.data, TokensConfig) and run.data.vocab_size is not None
    np.save(path, np.random.default_rng(0).integers(run.data.vocab_size, size=_TOKENS, dtype=np.uint16))
    return Trainer(run, load_run_data(run, device=setup.device), compress)


def plain_loop(setup: Setup) -> Variants:
    """A tuned loop: data on the GPU, a padded vocabulary, the model compiled with its loss, and fused AdamW."""
    run = _gpt2(setup)
    assert isinstance(run.data, TokensConfig) and run.data.vocab_size is not None and isinstance(run.model, GptConfig)
    torch.set_float32_matmul_precision("high")
    vocabulary, micro_batches = run.data.vocab_size, run.train.grad_accum_steps
    model = Gpt(run.model, run.data.context, vocabulary + -vocabulary % 64).to(setup.device)
    optimizer = torch.optim.AdamW(model.parameters(), 6e-4, fused=True)
    data = torch.randint(vocabulary, (micro_batches, 2, run.data.batch_size, run.data.context), device=setup.device)

    @torch.compile(disable=not run.train.compile)
    def compute_loss(x: Tensor, y: Tensor) -> Tensor:
        return functional.cross_entropy(model(x).flatten(0, 1), y.flatten())

    def step() -> None:
        for x, y in data:
            with torch.autocast(setup.device.type, torch.bfloat16):
                loss = compute_loss(x, y) / micro_batches
            torch.autograd.backward(loss)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()

    return {"plain": step}


def with_adamw(setup: Setup) -> Variants:
    """The recipe with the optimizer of the plain loop, so that both do the same arithmetic."""
    return {"adamw": _gpt2_trainer(setup, "adamw").step}


def with_messages(setup: Setup) -> Variants:
    trainer = _gpt2_trainer(setup, "muon", "modulo")
    variants: Variants = {"recipe": trainer.step}
    for in_host_memory, name in enumerate(("recipe:gpu", "recipe:host")):
        sequences = range(in_host_memory * _MESSAGES_PER_STEP, (in_host_memory + 1) * _MESSAGES_PER_STEP)
        messages = [Loopback(trainer.exchange, bool(in_host_memory), sequence) for sequence in sequences]
        variants[name] = partial(trainer.step, messages)
    return variants


def wide_resnet(regularizer: str, setup: Setup) -> Variants:
    """The thesis's WRN-28-10 on images of CIFAR's size, in batches of 128."""
    depth, width, batch = (10, 1, 4) if setup.quick else (28, 10, 128)
    run = _recipe(
        "cifar10",
        setup,
        f"model={{name: wide_resnet, depth: {depth}, k: {width}}}",
        f"data.batch_size={batch}",
        "data.augment.crop=32",
        "optimizer={name: sgd, lr: 0.01, momentum: 0.9}",
        "regularizers=[]" if regularizer == "none" else f"regularizers=[{{name: {regularizer}}}]",
    )
    assert isinstance(run.data, ImageConfig)
    source = images(36, samples=100 * batch)
    return {regularizer: Trainer(run, MapStyleData(RawData(source, source, CLASSES), run.data).to(setup.device)).step}


GPT2 = TimedPart(
    {"plain": plain_loop, "adamw": with_adamw, "recipe": with_messages},
    [
        Timing("GPT-2 step, plain loop with AdamW", "plain"),
        Timing("GPT-2 step, trainer with AdamW", "adamw"),
        Timing("GPT-2 step, trainer with Muon", "recipe"),
        Timing("trainer / plain loop, both with AdamW", "adamw", "plain", 1.03),
        Timing("three modulo messages in GPU memory / none", "recipe:gpu", "recipe", 1.03),
        Timing("three modulo messages through CPU memory / none", "recipe:host", "recipe", 1.03),
    ],
    rounds=7,
    calls=5,
)
REGULARIZERS = TimedPart(
    {name: partial(wide_resnet, name) for name in ("none", *_REGULARIZERS)},
    [
        Timing("WRN-28-10 step", "none"),
        *(Timing(f"{title} / no regularizer", name, "none", 1.10) for name, title in _REGULARIZERS.items()),
    ],
    rounds=7,
    calls=10,
)
