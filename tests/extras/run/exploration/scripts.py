"""Training scripts whose state is three integers, and their reference results under DDP.

Each update hashes the old value, so an update that is lost, repeated or reordered changes the result.
"""

from dataclasses import dataclass
from typing import NamedTuple


def mix(*numbers):
    return hash(numbers) % 1_000_003


@dataclass
class Model:
    weights: int = 1
    average: int = 1
    learning_rate: int = 1


class Script(NamedTuple):
    """A training loop with a scheduler and an EMA. It evaluates and saves after its second step, and saves at the end.

    Attributes:
        logs: whether it all-reduces the loss between the optimizer step and the update of the moving average.
        swaps: whether it copies the average into the model for the evaluation, and the trained weights back after it.
        batches: backward passes per optimizer step, each with a gradient all-reduce.
        updates: optimizer steps per iteration of the loop, as in a GAN.
    """

    steps: int = 3
    logs: bool = False
    swaps: bool = False
    batches: int = 1
    updates: int = 1

    def run(self, worker):
        """Return the final model and all losses and evaluation results that the script has seen."""
        model, seen = worker.model, []
        for step in range(self.steps):
            worker.begin_step()
            for _ in range(self.updates):
                gradient = 0
                for batch in range(self.batches):
                    loss = worker.forward(model.weights, step, batch)
                    gradient += worker.backward(loss)
                worker.optimizer_step(gradient)
            seen.append(worker.all_reduce(loss) if self.logs else loss)
            model.learning_rate = mix(model.learning_rate)
            model.average = mix(model.average, model.weights)
            if step == 1:
                seen.append(self._evaluate(worker))
                worker.save("best")
        worker.save("last")
        return model, seen

    def _evaluate(self, worker):
        model = worker.model
        worker.use_model(reads=self.swaps)
        if not self.swaps:
            return worker.all_reduce(worker.forward(model.average))
        trained, model.weights = model.weights, model.average
        metric = worker.all_reduce(worker.forward(model.weights))
        model.weights = trained
        return metric


class UnderDDP:
    """The oracle: a worker without gosgd or faults, which computes the contributions of all ranks itself."""

    def __init__(self, rank, size):
        self.model, self.files = Model(), {}
        self._rank, self._size = rank, size
        self.begin_step = self.use_model = lambda **options: None

    def forward(self, *inputs):
        self._outputs = [mix(rank, *inputs) for rank in range(self._size)]
        return self._outputs[self._rank]

    def all_reduce(self, output):
        return sum(self._outputs)

    backward = all_reduce

    def optimizer_step(self, gradient):
        self.model.weights = mix(self.model.weights, gradient, self.model.learning_rate)

    def save(self, name):
        self.files[name] = self.model.weights, self.model.average
