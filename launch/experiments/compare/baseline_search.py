"""Gives the baselines more time, to find two budgets that enclose the time in which the first reaches the winner."""

import bisect
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from gosgd.configs.loader import with_values
from gosgd.launch.errors import print_message
from gosgd.launch.experiments.compare.results import OUTRUN, Result, SpeedUp
from gosgd.launch.experiments.compare.rows import WITH_ACCUMULATION, Row
from gosgd.launch.experiments.compare.stages import TIME_TOLERANCE, Stages
from gosgd.launch.experiments.compare.study import DIVERGED, Outcome
from gosgd.launch.experiments.sweep.progress import work_of

_WINDOW = 4
"""Without a limit on the time, the search looks at budgets up to this many times the longest one so far."""
Attempts = dict[float, Result]
"""The results of one baseline, by the factor on the budget."""


def most_work(stages: Stages, baselines: Sequence[Row]) -> float:
    """Return the `work_of` a search that bisects the costliest baseline and tries each other one, at full length."""
    planner, longest = stages.planner, 2 * stages.planner.steps
    configs = (with_values(planner.job, planner.variant(row)).config for row in baselines)
    run = planner.job.config
    works = [
        work_of(
            config, planner.steps * run.run.workers * run.train.replicate / row.batches if row.is_alone else longest
        )
        for row, config in zip(baselines, configs, strict=True)
    ]
    bisections = _runs_to_bisect(3 * math.ceil(math.log2(max(_WINDOW, planner.cluster.hosts))))
    return stages.runs_per_row * (sum(works) + (bisections - 1) * max(works, default=0))


def _runs_to_bisect(candidates: int) -> int:
    """Return the runs of a plain bisection, and one more, which lets the search follow its estimates."""
    return candidates.bit_length() + 1


class BaselineSearch:
    """Bisects the budgets of the leading baseline. At most one run shows whether another gets there sooner.

    It measures a time and chooses nothing for the user, so it goes by the scores on test data.

    Attributes:
        longer: the runs with more than the equal time.
    """

    def __init__(self, stages: Stages, baselines: Sequence[Result], winner: Result) -> None:
        self._stages, self._planner, self._winner = stages, stages.planner, winner
        baselines = sorted(baselines, key=lambda result: result.cost)
        self._leader = baselines[0]
        self._attempts: dict[str, Attempts] = {result.row.method: {1.0: result} for result in baselines}
        self._limit = math.inf
        for method, base in WITH_ACCUMULATION.items():
            if base in self._attempts:
                self._attempts[method] = {1.0: self._attempts[base][1.0]}
                # By then, it has computed DDP's updates, so a longer time would be no gain from the cluster.
                self._limit = min(self._limit, max(2.0, self._planner.factor_for_all_samples(base)))
        self._enclosed: list[str] = []
        self.longer: list[Result] = []

    def run(self) -> SpeedUp:
        self._enclose(next(iter(self._attempts)))
        while checks := self._open_checks():
            self._stages.study.later_work = most_work(self._stages, [self._attempts[one][1.0].row for one in checks])
            self._attempt({method: factor for method, factor in checks.items() if factor < self._high(method)})
            if ahead := [method for method, factor in checks.items() if self._high(method) <= factor]:
                self._enclose(min(ahead, key=lambda method: self._attempts[method][self._high(method)].cost))

        assert self._winner.seconds
        reached = (one for attempts in self._attempts.values() for one in attempts.values() if self._reaches(one))
        first = min(reached, key=lambda result: result.seconds or math.inf, default=None)
        high = first.seconds / self._winner.seconds if first and first.seconds else None
        low = min(map(self._too_short_s, self._attempts)) / self._winner.seconds
        return SpeedUp(min(low, high or math.inf, self._limit), high, first)

    def _reaches(self, result: Result) -> bool:
        return result.cost <= self._winner.cost

    def _bracket(self, attempts: Attempts) -> tuple[float, float]:
        """Return the lowest factor that suffices, or infinity, after the highest factor below it."""
        high = min((factor for factor, result in attempts.items() if self._reaches(result)), default=math.inf)
        return max(factor for factor in attempts if factor < high), high

    def _high(self, method: str) -> float:
        return self._bracket(self._attempts[method])[1]

    def _too_short_s(self, method: str) -> float:
        """Return the longest time that is known to be too short for a baseline, under any assumption on its rank."""
        times = [0.0]
        for factor, result in self._attempts[method].items():
            if factor < self._high(method) and not _is_broken(result):
                # A run stands for its whole budget only if no additional step would have fitted.
                used_s = (result.seconds or result.row.planned_s) * (1 + 1 / result.row.steps)
                times.append(result.row.same_rank_share * min(factor * self._planner.budget_s, used_s))
        return max(times)

    def _open_checks(self) -> dict[str, float]:
        """Return the factor at which each baseline must fail for the range of the enclosed ones to hold."""
        arrived = [method for method in self._enclosed if self._high(method) < math.inf]
        least = min([self._limit, *(self._bracket(self._attempts[method])[0] for method in arrived)])
        least_s = min([self._limit * self._planner.budget_s, *map(self._too_short_s, arrived)])
        if least == math.inf:  # the leader has taken all its steps, so no other baseline needs more time than that
            least_s = self._too_short_s(self._enclosed[0])
            least = least_s / self._planner.budget_s
        checks, rows = {}, {}
        for method, attempts in self._attempts.items():
            low = self._bracket(attempts)[0]
            if method in arrived or _is_broken(attempts[low]):
                continue
            for factor in itertools.dropwhile(lambda factor: factor < least, self._factors()):
                row = self._planner.row(method, factor)
                if row.same_rank_share * row.budget_s >= (1 - 1e-6) * least_s or row.steps == row.max_steps:
                    break
            if factor > low and self._is_covered(row):
                attempts[factor] = replace(attempts[low], row=row, outcome=Outcome(problem=OUTRUN))
            elif factor > low:
                checks[method], rows[method] = factor, row
        for method, row in reversed(list(rows.items())):  # it is settled as well if a row that covers it fails
            if any(other is not row and other.covers(row) for other in rows.values()):
                del checks[method], rows[method]
        return checks

    def _is_covered(self, row: Row) -> bool:
        results = (result for attempts in self._attempts.values() for result in attempts.values())
        return any(one.score is not None and not self._reaches(one) and one.row.covers(row) for one in results)

    def _factors(self) -> Iterator[float]:
        """Yield 1, 1.25, 1.5, 2, 2.5, 3, 4 and so on, with the limit in place of the factors that are close to it."""
        has_limit = False
        for factor in (first * 2.0**power for power in itertools.count() for first in (1, 1.25, 1.5)):
            if not has_limit and factor * (1 + TIME_TOLERANCE) >= self._limit:
                has_limit = True
                yield self._limit
            if not has_limit or factor > self._limit * (1 + TIME_TOLERANCE):
                yield factor

    def _enclose(self, method: str) -> None:
        """Narrow a baseline's bracket. Pilot runs only propose factors, which then get the tuning and all seeds."""
        attempts, piloted_values = self._attempts[method], []
        while (
            self._stages.runs_per_row > 1
            and (tuned := self._latest(method).runs[0].tuning.values) not in piloted_values
        ):
            piloted_values.append(tuned)
            pilots = dict(attempts)
            self._narrow(method, pilots, lambda factor: self._pilot(method, factor))
            # Values that were tuned for a short run may get worse in a longer one.
            behind = [factor for factor, result in pilots.items() if not self._reaches(result)]
            for factor in (min(behind, key=lambda factor: pilots[factor].cost), self._bracket(pilots)[1]):
                low, high = self._bracket(attempts)
                if low < factor < high:
                    self._attempt({method: factor})
        self._narrow(method, attempts, lambda factor: self._attempt({method: factor})[0])
        self._enclosed.append(method)

    def _narrow(self, method: str, attempts: Attempts, train: Callable[[float], Result]) -> None:
        """Try factors until the bracket has no other within it.

        Each is the one that the scores predict, moved towards the middle so that the runs left suffice to bisect.
        """
        runs_left = 0
        while True:
            low, high = self._bracket(attempts)
            highest = min(high - 1e-9, self._limit)
            if highest == math.inf:
                highest, runs_left = _WINDOW * low, 0
            factors = [one for one in itertools.takewhile(lambda one: one <= highest, self._factors()) if one > low]  # noqa: B023
            row = attempts[low].row
            is_exhausted = row.steps == row.max_steps and row.settings == self._planner.row(method, 2 * low).settings
            if not factors or is_exhausted or _is_broken(attempts[low]):
                return
            runs_left = (runs_left or _runs_to_bisect(len(factors))) - 1
            estimate, side = self._estimate(attempts, low, high), 2**runs_left - 1
            index = min(bisect.bisect_left(factors, estimate), len(factors) - 1)
            factor = factors[min(max(index, len(factors) - 1 - side), side)]
            attempts[factor] = train(factor)

    def _estimate(self, attempts: Attempts, low: float, high: float) -> float:
        """Return the factor that reaches the winner if the score is linear in the logarithm of the time."""
        other = high if high < math.inf else max((factor for factor in attempts if factor < low), default=low)
        slope = (attempts[other].cost - attempts[low].cost) / (math.log(other / low) or math.nan)
        if not -math.inf < slope < 0:
            return math.sqrt(low * high) if high < math.inf else 2 * low
        return low * math.exp(min(10.0, (self._winner.cost - attempts[low].cost) / slope))

    def _pilot(self, method: str, factor: float) -> Result:
        row = self._planner.row(method, factor)
        if self._stages.is_new(row):
            print_message(f"a pilot run of {self._name(row)}")
        result = self._stages.pilot(self._name(row), row, self._latest(method).runs[0].tuning.values)
        # Other values may not diverge, so tune the row before it gets even more time.
        return result if result.score is not None else self._attempt({method: factor})[0]

    def _attempt(self, factors: dict[str, float]) -> list[Result]:
        """Train baselines side by side, each with its factor on the budget."""
        study, rows = self._stages.study, {}
        for method, factor in factors.items():
            row = self._planner.row(method, factor)
            rows[name := self._name(row)] = row
            study.narrow_grid(name, self._latest(method))
        if new := [name for name, row in rows.items() if self._stages.is_new(row)]:
            print_message(f"training with more time: {', '.join(new)}")
        results = self._stages.train(rows)
        self.longer += [result for name, result in zip(rows, results, strict=True) if name == result.name in new]
        for (method, factor), result in zip(factors.items(), results, strict=True):
            self._attempts[method][factor] = result
        return results

    def _name(self, row: Row) -> str:
        """Return a new name that says how much longer a row trains. Its steps may end before its budget does."""
        is_close = abs(row.planned_s / row.budget_s - 1) <= TIME_TOLERANCE
        factor = row.budget_s / self._planner.budget_s if is_close else round(row.planned_s / self._planner.budget_s, 1)
        name, taken = f"{row.method} {factor:.3g}x", {result.name for result in self.longer}
        names = itertools.chain([name], (f"{name} ({number})" for number in itertools.count(2)))
        return next(name for name in names if name not in taken)

    def _latest(self, method: str) -> Outcome:
        """Return a baseline's last outcome with runs, whose tuned values suit a long budget better than the first."""
        results = self._leader, *self._attempts[method].values()
        return [result.outcome for result in results if result.outcome.runs][-1]


def _is_broken(result: Result) -> bool:
    """Return whether a run has failed, so that it says nothing about its budget, and longer ones are not tried."""
    return result.outcome.problem not in ("", DIVERGED, OUTRUN)
