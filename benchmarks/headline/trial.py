"""The description of one job, and its outcome."""

from typing import NamedTuple

KILL_S = 30.0
"""Time between two kills."""


class Scenario(NamedTuple):
    """The conditions of a job.

    Attributes:
        slowness: the time of a sample on each worker, in multiples of the shortest.
        link: float32 copies of the weights that each worker can send during a step; None on one host.
        kills: whether the workers are killed in turn.
    """

    slowness: tuple[int, ...] = (1, 1, 1, 1)
    link: float | None = None
    kills: bool = False


SCENARIOS = {
    "equal": Scenario(),
    "unequal": Scenario(slowness=(1, 1, 2, 5)),
    "killed": Scenario(kills=True),
    "slow_link": Scenario(link=0.1),
}
ENGINES = {
    "gosgd": "gosgd run",
    "torchrun": "torchrun",
    "divided": "DDP, divided by hand",
    "torchft": "torchft",
    "diloco": "torchft's DiLoCo",
}


class Trial(NamedTuple):
    """One job.

    Attributes:
        step_s: sleep of a fast worker in a step. With 0, only the loss is of interest.
        options: of the engine, as words of a command line.
    """

    scenario: str
    engine: str
    steps: int
    lr: float
    step_s: float = 0.0
    options: str = ""
    workers: int = 4

    @property
    def conditions(self) -> Scenario:
        """The scenario."""
        return SCENARIOS[self.scenario]


class Outcome(NamedTuple):
    """What a job has measured.

    Attributes:
        loss: of the saved model on held-out text.
        seconds: from the first step until the model is saved.
    """

    loss: float
    seconds: float
    kills: int
