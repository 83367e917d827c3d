"""The values of `--tune`: those that all rows try, and those that one row takes without a search."""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from gosgd.configs.loader import LoadedConfig, with_values
from gosgd.configs.yaml_document import parse
from gosgd.launch.experiments.compare.rows import DEFAULT, THIS_JOB, as_overrides, select_rows
from gosgd.launch.experiments.sweep.combinations import Settings, check_tuning_of_loop
from gosgd.launch.experiments.sweep.values import parse_axis
from gosgd.launch.jobs.yaml_plan import check_settings
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError

_SET_BY_COMPARE = ("exchange", "simulate", "run", "train.steps", "train.epochs", "train.replicate")


class Grid(NamedTuple):
    """The values that all rows try, the keys whose lists end in `...`, and the own values of some rows."""

    values: dict[str, list[Any]]
    open_keys: Sequence[str] = ()
    rows: dict[str, Settings] = {}  # noqa: RUF012

    @classmethod
    def parse(cls, arguments: Sequence[str], job: LoadedConfig[RunConfig]) -> Grid:
        shared, open_keys, rows = {}, [], dict[str, Settings]()
        for name, texts, *_ in map(parse_axis, arguments):
            row, _, key = name.rpartition(":")
            values = _checked_values(key, texts, job)
            if row:
                rows.setdefault(_checked_row(row, key, texts), {})[key] = values[0]
                continue
            shared[key] = values
            if "..." in texts:
                open_keys.append(key)
        for row, own in rows.items():
            if "train.orthogonalize" in own:
                raise UserError(
                    f"--tune: got train.orthogonalize for {row} alone, expected the same optimizer in all rows; set it"
                    " in the job"
                )
        if arguments and job.config.loop is not None:
            check_tuning_of_loop(job.config.loop.path)
        return cls(shared, open_keys, rows)

    @property
    def trials(self) -> int:
        """The number of trials of a row without own values. A single point needs none."""
        points = math.prod(map(len, self.values.values()))
        return points if points > 1 else 0

    def check_rows(self, methods: Sequence[str]) -> None:
        """Raise `UserError` if a row that has its own values is not among those of the comparison."""
        if unused := [row for row in self.rows if row not in methods]:
            raise UserError(
                f"--tune: got a value for {unused[0]}, expected one of the rows {', '.join(methods)}; remove the"
                " value, or add its row to --methods"
            )

    def check_samples(self, usual: int, samples_with: Callable[[Settings], int]) -> None:
        """Raise `UserError` if a value changes the `usual` samples per step. `samples_with` returns 0 if unknown."""
        shared = [{key: value} for key, values in self.values.items() for value in values]
        for settings in (*shared, *self.rows.values()):
            if (samples := samples_with(settings)) not in (0, usual):
                raise UserError(
                    f"--tune: got {samples} samples per step with {as_overrides(settings)}, expected the job's {usual},"
                    " because a step takes the same simulated time; compare another batch size separately, with its"
                    " own --step-time"
                )

    def own_values(self, method: str, settings: Settings) -> Settings:
        """Return a row's own values. Raises `UserError` if a tuned value would replace one of the row's `settings`."""
        own = self.rows.get(method, {})
        for key in (*self.values, *own):
            if key in settings:
                raise UserError(
                    f"--tune: got {key}, which the comparison sets for {method}; expected another key, or tune it in a"
                    " copy of study.yaml"
                )
        return own


def _checked_values(key: str, texts: Sequence[str], job: LoadedConfig[RunConfig]) -> list[Any]:
    if key == "seed":
        raise UserError("--tune: got seed, expected a hyperparameter; to train several seeds, add --seeds N")
    if f"{key}.".startswith(tuple(f"{prefix}." for prefix in _SET_BY_COMPARE)):
        raise UserError(f"--tune: got {key}, expected a key that all rows share; tune it in a copy of study.yaml")
    values = [parse(text, str).data for text in texts if text != "..."]
    for value in values:
        check_settings(with_values(job, {key: value}))
    if "..." in texts and (len(texts) < 3 or not all(type(value) in (int, float) and value > 0 for value in values)):
        raise UserError(f"--tune: got {key}={','.join(texts)}, expected several positive numbers before ...")
    return values


def _checked_row(name: str, key: str, texts: Sequence[str]) -> str:
    (row,) = select_rows([name], "--tune")
    if row in (DEFAULT, THIS_JOB) or len(texts) > 1:
        raise UserError(
            f"--tune: got {name}:{key}={','.join(texts)}, expected a method and one value, as in"
            f" gosgd:{key}={texts[0]}; without the name, all rows try the values"
        )
    return row
