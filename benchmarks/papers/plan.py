"""The experiments of docs/results that take hours, in an order that yields the most important results first."""

from pathlib import Path

import yaml

from benchmarks.papers import recipe, recipe_runs
from benchmarks.papers.recipe import Task
from gosgd.configs.schema_base import Config
from gosgd.launch.supervisor.fork_server import ForkServer


class Stage(Config):
    """Some of the runs of a recipe.

    Attributes:
        arms: all by default.
        seeds: number of seeds, all by default.
    """

    recipe: str
    arms: list[str] | None = None
    seeds: int | None = None

    def train(self, scale: str, place: recipe_runs.Workplace, fork_server: ForkServer) -> None:
        """Train the runs that have no result. The search of an arm directly precedes its first run."""
        wanted = recipe.read(self.recipe)

        def results(tasks: list[Task]) -> list[recipe_runs.Row]:
            included = [task for task in tasks if task.candidate or self.seeds is None or task.seed < self.seeds]
            return recipe_runs.run(included, wanted.measure, place, fork_server)

        for task in recipe.tasks(wanted, scale):
            if self.arms is None or task.arm in self.arms:
                recipe_runs.with_search(wanted, scale, [task], results)


def stages() -> list[Stage]:
    """Read the plan."""
    return [Stage(**entry) for entry in yaml.safe_load(Path(__file__).with_name("plan.yaml").read_text())]
