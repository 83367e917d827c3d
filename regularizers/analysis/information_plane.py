"""Information plane: mutual information of layers with the input and with the label during training."""

from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from gosgd.regularizers.layer_selection import Layers, probe
from gosgd.regularizers.mutual_information import MAX_INPUT_RESOLUTION, flatten_for_critic
from gosgd.regularizers.mutual_information_critic import estimate
from gosgd.utils.errors import UserError

_NOISE_VARIANCE = 0.1
"""Variance of the added Gaussian noise, relative to the variance of the layer's activations."""
_CRITIC_BATCH_SIZE = 256


class Point(NamedTuple):
    """Mutual information of a layer at one step, in nats."""

    step: int
    layer: str
    about_input: float  # mutual information with the input, I(X; T)
    about_label: float  # mutual information with the label, I(T; Y)


class InformationPlane:
    """Estimates each layer's mutual information with the input X and the label Y, by training critic networks.

    T is the layer's output plus Gaussian noise, without which I(X; T) would be infinite. The noise is relative to the
    mean variance of the units, so that the result does not depend on the scale of the layer. A critic is trained on one
    half of the samples and evaluated on the other half. The results are lower bounds, which are loose for few samples
    or a large I(X; T).

    Args:
        steps: number of training steps for each critic.

    Raises:
        UserError: there are fewer than four samples.
    """

    def __init__(
        self, model: nn.Module, layers: Layers, inputs: Tensor, targets: Tensor, *, classes: int, steps: int = 200
    ) -> None:
        self.points: list[Point] = []
        self._model, self._layers, self._inputs = model, layers, inputs
        x = flatten_for_critic(inputs, MAX_INPUT_RESOLUTION)
        self._x = functional.normalize(x - x.mean(0), dim=0) * len(x) ** 0.5
        self._labels = functional.one_hot(targets, classes).float()
        if len(inputs) < 4:
            raise UserError(
                f"got {len(inputs)} samples, expected at least 4 for the information plane: two to train the mutual"
                " information estimator and two to evaluate it"
            )
        self._steps = steps

    def measure(self, step: int) -> list[Point]:
        """Estimate each layer's mutual information with the input and label, and append the results to `points`."""
        new_points = []
        for name, calls in probe(self._model, self._layers, self._inputs).items():
            features = flatten_for_critic(calls[-1][1], side=4)
            features = features - features.mean(0)
            features = features / features.square().mean().sqrt().clamp_min(1e-12)
            new_points.append(
                Point(step, name, self._estimate(self._x, features), self._estimate(self._labels, features))
            )
        self.points += new_points
        return new_points

    def _estimate(self, x: Tensor, t: Tensor) -> float:
        generator = torch.Generator().manual_seed(0)
        index_splits = torch.randperm(len(x), generator=generator, device="cpu").chunk(2)

        def make_sampler(split: Tensor) -> Callable[[int], tuple[Tensor, Tensor]]:
            def sample(count: int) -> tuple[Tensor, Tensor]:
                indices = split[torch.randperm(len(split), generator=generator, device="cpu")[:count]].to(x.device)
                noise = torch.randn(len(indices), t.shape[1], generator=generator, device="cpu")
                return x[indices], t[indices] + _NOISE_VARIANCE**0.5 * noise.to(t)

            return sample

        train_sampler, eval_sampler = (make_sampler(split) for split in index_splits)
        return estimate(
            train_sampler, steps=self._steps, batch_size=min(_CRITIC_BATCH_SIZE, len(x) // 2), unseen=eval_sampler
        )


def plot_plane(points: list[Point], path: Path | BytesIO, classes: int) -> None:
    """Plot each layer's information about the label against its information about the input, over training."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.2, 4.4), layout="constrained")
    axis = figure.subplots()
    max_nats = float(torch.tensor(float(classes), device="cpu").log())
    axis.axhline(max_nats, color="black", lw=0.8, ls="--")
    axis.annotate(
        f"log {classes}", (1, max_nats), xycoords=("axes fraction", "data"), ha="right", va="bottom", fontsize=8
    )
    for name in dict.fromkeys(point.layer for point in points):
        layer_points = [point for point in points if point.layer == name]
        x, y = [point.about_input for point in layer_points], [point.about_label for point in layer_points]
        (line,) = axis.plot(x, y, lw=1.2, label=name)
        color = line.get_color()
        axis.plot(x[:1], y[:1], "o", ms=7, mfc="white", mec=color)
        axis.plot(x[1:-1], y[1:-1], "o", ms=3, color=color)
        axis.plot(x[-1:], y[-1:], "o", ms=7, color=color)
    steps = sorted({point.step for point in points})
    axis.set_xlim(left=0)
    axis.set_ylim(0, 1.1 * max_nats)
    axis.set_xlabel("I(X; T) in nats")
    axis.set_ylabel("I(T; Y) in nats")
    axis.set_title(f"lower bounds after steps {', '.join(map(str, steps))} (hollow to filled)", fontsize=9)
    axis.grid(alpha=0.25)
    axis.legend(fontsize=8, loc="lower left")
    figure.savefig(path, format="png", dpi=130)
