"""Step time and memory of each regularizer relative to a plain step, beside plain PyTorch for the same formulas.

Every variant trains its own model in the same process, from the same weights on the same random inputs. The variants
take turns on one thread, whose CPU time is measured. Memory is what autograd stores for the backward pass, plus moving
averages and parameters.
"""

import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.common import command_line, report
from benchmarks.common.report import spread
from benchmarks.common.training_loops import CLASSES, Network
from gosgd.regularizers import MeanSquare, Reve, Shade, VarianceConstancy
from gosgd.regularizers.shade import mode_probabilities
from gosgd.regularizers.vcl import vcl_loss
from gosgd.trainers.models.cnn import CnnConfig
from gosgd.trainers.models.gpt import Gpt, GptConfig, Mlp
from gosgd.trainers.models.wide_resnet import WideResNetConfig

BATCH = 128
_LEARNING_RATE = 1e-3
_MB = 1e6


class Case(NamedTuple):
    """A network on which all regularizers are measured.

    Attributes:
        network: the network without regularizer.
        normalized: name and network of the variant with another normalization.
        rounds: number of rounds, with one step of each variant.
    """

    network: Network
    normalized: tuple[str, Network] | None
    rounds: int


_CIFAR = (3, 32, 32)
CASES = {
    "200k": Case(
        Network(CnnConfig(), (3, 28, 28), "cnn at 3x28x28"),
        ("batch normalisation", Network(CnnConfig(normalization="batch"), (3, 28, 28), "")),
        40,
    ),
    "wide_resnet": Case(
        Network(WideResNetConfig(), _CIFAR, "wide_resnet 16-4 with batch normalisation at 3x32x32"),
        ("no normalisation", Network(WideResNetConfig(normalization="none"), _CIFAR, "")),
        8,
    ),
    "gpt": Case(Network(GptConfig(), (64,), "gpt with 4 layers of width 128, on 64 bytes"), None, 8),
}
_BYTES = 256


class PlainRegularizer(nn.Module):
    """Keeps the inputs of the activations as [K, C, ...], for autograd through every operation of a formula."""

    def __init__(self, model: nn.Module, x: Tensor) -> None:
        super().__init__()
        self._seen: list[Tensor] = []
        for module in model.modules():
            if isinstance(module, nn.ReLU):
                module.register_forward_pre_hook(lambda _, inputs: self._seen.append(inputs[0]))
            elif isinstance(module, Mlp):
                module.input.register_forward_hook(lambda _, inputs, output: self._seen.append(output.mT))
        with torch.no_grad():
            model(x[:2])

    def take(self) -> list[Tensor]:
        """Return the tensors of the last forward pass."""
        seen, self._seen = self._seen, []
        return seen


class PlainShade(PlainRegularizer):
    """SHADE with its moving averages."""

    def __init__(self, model: nn.Module, x: Tensor) -> None:
        super().__init__(model, x)
        self._averages: list[list[Any]] = [[(-1.0, 0.5), (1.0, 0.5)] for _ in self.take()]

    def forward(self, targets: Tensor) -> Tensor:
        total = torch.zeros(())
        for y, averages in zip(self.take(), self._averages, strict=True):
            samples = (0, *range(2, y.dim()))
            for mode, p in enumerate(mode_probabilities(y)):
                mu, share = averages[mode]
                total = total + (p * (y - mu).square()).sum() * (y.shape[1] / y.numel())
                with torch.no_grad():
                    share = 0.8 * share + 0.2 * p.mean(samples, keepdim=True)
                    averages[mode] = 0.8 * mu + 0.2 * (p * y).mean(samples, keepdim=True) / share, share
        return 1e-4 * total


class PlainVcl(PlainRegularizer):
    """VCL, with one beta for all tokens."""

    def __init__(self, model: nn.Module, x: Tensor) -> None:
        super().__init__(model, x)
        self.betas = nn.ParameterList(torch.ones_like(y[0, :, :1] if y.dim() == 3 else y[0]) for y in self.take())

    def forward(self, targets: Tensor) -> Tensor:
        pairs = zip(self.take(), self.betas, strict=True)
        return 0.01 * torch.stack([vcl_loss(y[:4], beta, 2) for y, beta in pairs]).sum()


def variants(case: Case, quick: bool) -> dict[str, tuple[Network, Callable[[nn.Module, Tensor], Any] | None]]:
    """Network and regularizer of each row."""
    found: dict[str, tuple[Network, Callable[[nn.Module, Tensor], Any] | None]] = {
        "plain": (case.network, None),
        "shade": (case.network, lambda model, x: Shade(model, weight=1e-4)),
        "vcl": (case.network, lambda model, x: VarianceConstancy(model, weight=0.01, n=2, example_inputs=x)),
        "reve": (case.network, lambda model, x: Reve(model, weight=1e-4, example_inputs=x)),
        "mean(y^2)": (case.network, lambda model, x: MeanSquare(model, weight=1e-4)),
    }
    if case.network.config.reads_tokens:
        del found["reve"]
    if case.normalized is not None:
        name, other = case.normalized
        found[name] = (other, None)
    if not quick:
        found["shade, straightforward"] = (case.network, PlainShade)
        found["vcl, straightforward"] = (case.network, PlainVcl)
    return found


class Loop:
    """SGD on one fixed batch.

    Args:
        batch: batch size.
    """

    def __init__(
        self, network: Network, make: Callable[[nn.Module, Tensor], Any] | None, batch: int, device: str = "cpu"
    ) -> None:
        torch.manual_seed(0)
        self.model: nn.Module
        if isinstance(network.config, GptConfig):  # the logits of a large vocabulary would hide the regularizer
            self.model = Gpt(network.config, network.shape[0], _BYTES).to(device)
            self._x, self._y = torch.randint(_BYTES, (2, batch, *network.shape)).to(device)
        else:
            self.model = network.build().to(device)
            self._x = torch.randn(batch, *network.shape).to(device)
            self._y = torch.randint(CLASSES, (batch,)).to(device)
        self._regularizer = None if make is None else make(self.model, self._x)
        own: Any = self._regularizer or nn.Module()
        self._optimizer = torch.optim.SGD([*self.model.parameters(), *own.parameters()], lr=_LEARNING_RATE, fused=True)
        self.state = sum(tensor.nbytes for tensor in [*own.parameters(), *own.buffers()])

    def loss(self) -> Tensor:
        """Forward pass."""
        found = functional.cross_entropy(self.model(self._x).flatten(0, -2), self._y.flatten())
        return found if self._regularizer is None else found + self._regularizer(self._y)

    def step(self) -> float:
        """Make one training step; return its CPU time in seconds."""
        began = time.process_time()
        self._optimizer.zero_grad(set_to_none=True)
        torch.autograd.backward(self.loss())
        self._optimizer.step()
        return time.process_time() - began

    def kept(self) -> int:
        """Bytes that a forward pass stores for the backward pass."""
        sizes: dict[int, int] = {}
        alive: list[Tensor] = []

        def note(tensor: Tensor) -> Tensor:
            alive.append(tensor)  # otherwise the next tensor may reuse its address
            sizes[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
            self.loss()
        return sum(sizes.values())


def measure(case: Case, rounds: int, batch: int, quick: bool) -> dict[str, Any]:
    """Measure the step times and the memory of every variant."""
    loops = {name: Loop(network, make, batch) for name, (network, make) in variants(case, quick).items()}
    first = {name: loop.step() for name, loop in loops.items()}
    for loop in loops.values():
        loop.step()
    steps: dict[str, list[float]] = {name: [] for name in loops}
    for turn in range(rounds):
        order = list(loops)[turn % len(loops) :] + list(loops)[: turn % len(loops)]
        for name in order:
            steps[name].append(loops[name].step())
    kept = {name: loop.kept() for name, loop in loops.items()}
    return {"first_s": first, "steps_s": steps, "kept": kept, "state": {n: loop.state for n, loop in loops.items()}}


def show(name: str, case: Case, batch: int, found: dict[str, Any]) -> None:
    """Print what was measured."""
    plain = found["steps_s"]["plain"]
    ratios = {
        variant: spread(mine / theirs for mine, theirs in zip(taken, plain, strict=True))
        for variant, taken in found["steps_s"].items()
    }
    rows = [
        [
            variant,
            spread(found["steps_s"][variant]).text(1, 1e3),
            ratio.text(3),
            f"{(found['kept'][variant] - found['kept']['plain']) / _MB:.1f}",
            f"{found['state'][variant] / _MB:.2f}",
            f"{found['first_s'][variant]:.1f}",
        ]
        for variant, ratio in ratios.items()
    ]
    print(f"\n{name}: {case.network.described}, batch {batch}; plain keeps {found['kept']['plain'] / _MB:.0f} MB")
    header = ["variant", "ms per step", "over plain", "additional MB", "state, MB", "first step, s"]
    print(report.table(header, rows))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.regularizers", __doc__)
    parser.add_argument("--models", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=command_line.COUNT, help="steps per variant (default: about two minutes)")
    parser.add_argument("--batch", type=command_line.COUNT, default=BATCH)
    given, found = command_line.begin(parser, arguments, models=["200k"], rounds=2, batch=8)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    results: dict[str, Any] = {}
    try:
        for name in given.models:
            case = CASES[name]
            results[name] = measure(case, given.rounds or case.rounds, given.batch, given.quick)
            show(name, case, given.batch, results[name])
    finally:
        torch.set_num_threads(threads)
    print()
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
