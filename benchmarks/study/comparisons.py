"""The commands of the language-model study. Each is one `gosgd compare` of a job in this folder."""

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from benchmarks.study import stored
from gosgd.launch.experiments.compare import rows
from gosgd.launch.experiments.report.verdict import ComparisonVerdict, VerdictRow

FOLDER = Path(__file__).resolve().parent
_TUNED_CASES = ("1gbit_equal_adamw", "1gbit_stragglers_muon", "120mbit_equal_muon", "120mbit_stragglers_adamw")
CASES = ("1gbit_equal_muon", *_TUNED_CASES)
_FASTER_LINK = {"120mbit_equal_muon": "1gbit_stragglers_muon", "120mbit_stragglers_adamw": "1gbit_equal_adamw"}
"""For each case at 120 Mbit/s, a case at 1 Gbit/s with the same optimizer."""
LARGER_CASE = "1gbit_stragglers_muon"
"""The case that tests the shrinking. It was chosen before any result, as the one in which we expected GoSGD to win."""
PLAIN_CASE = "1gbit_equal_adamw"
"""The case that is repeated without `train.orthogonalize`."""
SHRINK = (
    "data={name: text, context: 64, batch_size: 8, test_tokens: 32768}",
    *("model.layers=2", "model.heads=4", "model.width=64"),
    *("train.steps=600", "train.grad_accum_steps=1", "train.precision=auto", "train.compile=false"),
)
"""The trials: 120,000 parameters and 20 tokens per parameter."""
_LARGER = ("model.layers=3", "model.width=112", "data.batch_size=16", "train.steps=1200")
"""Four times the parameters and tokens. Depth, width, batch size and steps all grow towards those of the real job."""
_MICRO_BATCHES = ("GoSGD:data.batch_size=2", "GoSGD:train.grad_accum_steps=4")
"""The same batch in four parts, as the real job has five. Other rows would compute the same updates more slowly."""
CODEC_TIMES = ("simulate.write_time=3ms", "simulate.merge_time=3ms")
"""Assumed for `modulo` and GPT-2: two passes at 1.5 TB/s, 32 MB over PCIe at 25 GB/s, and 0.1 ms for each block."""
_SERVER_METHODS = ("easgd", "downpour")
_GRIDS = {"muon": "optimizer.lr=0.032,0.064,...", "adamw": "optimizer.lr=0.016,0.032,..."}
_KINDS = ("tuning", "seeds", "plain", "larger")


class Comparison(NamedTuple):
    """A job, its options, and the name of its `--out`. Comparisons with the same `--out` reuse each other's runs."""

    job: str
    out: str
    options: list[str]
    shrink: tuple[str, ...] = SHRINK

    def arguments(self, runs: Path, text: Path) -> list[str]:
        options = [*self.options, "--out", str(runs / self.out), "--shrink", *self.shrink, f"data.path={text}"]
        return ["compare", str(FOLDER / f"{self.job}.yaml"), *options]


NAMES = (
    *("muon", "adamw", "adamw_plain"),
    *(f"{case}_tuning" for case in _TUNED_CASES),
    *(f"{case}{suffix}" for case in CASES for suffix in ("", "_seeds")),
    *(f"{PLAIN_CASE}_plain", f"{LARGER_CASE}_larger"),
)
"""All comparisons, each after those from whose results it takes its rows or its learning rates."""


def optimizer_of(job: str) -> str:
    """Return a job's optimizer, which is also the name of DDP at equal tokens."""
    return job.rpartition("_")[2]


def comparison(name: str) -> Comparison:
    job, _, kind = name.rpartition("_") if name.endswith(_KINDS) else (name, "", "")
    optimizer = optimizer_of(job)
    settings = [f"train.orthogonalize={optimizer == 'adamw' and kind != 'plain'}"]
    grid = _tune([_GRIDS[optimizer]])
    if job not in CASES:  # without a bandwidth, DDP takes all the steps
        return Comparison(job, name, [*settings, "--methods", rows.DDP, "--seeds", "1" if kind else "3", *grid])
    if kind == "tuning":
        methods = [*_all_methods(job), *(() if job in _FASTER_LINK else _SERVER_METHODS)]
        return Comparison(job, name, [*settings, "--methods", ",".join(methods), *grid])
    if kind == "larger":
        methods, rate = [rows.GOSGD, rows.ASYNC_DILOCO, rows.POWERSGD], tuned_rates(job)[rows.POWERSGD]
        return Comparison(job, name, ["--methods", ",".join(methods)], (*SHRINK, f"optimizer.lr={rate}", *_LARGER))

    options = [*settings, *CODEC_TIMES, *_tune(_MICRO_BATCHES)]
    if kind == "plain":  # with the methods that the rules of thumb name for plain AdamW
        rate = stored.best_rates("adamw_plain")[rows.DDP]
        methods = [rows.GOSGD, rows.THIS_JOB, rows.POWERSGD]
        options = ["exchange={method: async_diloco, orthogonalize: auto}", *options, "--methods", ",".join(methods)]
        return Comparison(job, name, options, (*SHRINK, f"optimizer.lr={rate}"))
    options += _tune(_rate_options(job))
    if kind == "seeds":
        verdict = stored.verdict(job)
        baseline = best_baseline(verdict).method
        method = rows.THIS_JOB if baseline.endswith("(as configured)") else baseline
        methods = [verdict.best, *verdict.ties, rows.WITH_ACCUMULATION.get(method, method)]
        return Comparison(job, job, [*options, "--methods", ",".join(methods), "--seeds", "3"])
    return Comparison(job, job, [*options, "--methods", ",".join([*_all_methods(job), *_SERVER_METHODS])])


def _all_methods(case: str) -> list[str]:
    if case not in _FASTER_LINK:
        return [rows.DEFAULT, rows.DDP]  # by default, plain DDP is left out where it cannot win
    # The link does not matter to workers that never communicate.
    return [rows.THIS_JOB, *(row for row in rows.DEFAULT_ROWS if row not in (rows.NO_COMMUNICATION, rows.ONE_NODE))]


def _tune(arguments: Iterable[str]) -> list[str]:
    return [word for argument in arguments for word in ("--tune", argument)]


def tuned_rates(case: str) -> dict[str, float]:
    """Return the best learning rate of each method. Where a case lacks the trials, a similar one stands in."""
    if case == "1gbit_equal_muon":  # a baseline's rate depends on the link, and PerSyn's on waiting for stragglers
        persyn = tuned_rates("120mbit_equal_muon")[rows.PERSYN]
        return tuned_rates("1gbit_stragglers_muon") | {rows.PERSYN: persyn}
    return (tuned_rates(_FASTER_LINK[case]) if case in _FASTER_LINK else {}) | stored.best_rates(f"{case}_tuning")


def _rate_options(case: str) -> list[str]:
    """Return a rate for each row. `--tune` has no name for the job's own row, nor for one GPU with accumulation."""
    rates = tuned_rates(case)
    shared = rates[f"{rows.ONE_GPU} (accumulation)"]
    named = (*rows.DEFAULT_ROWS, *(rows.METHOD_NAMES[method] for method in _SERVER_METHODS))
    own = (f"{method}:optimizer.lr={rate}" for method, rate in rates.items() if method in named and rate != shared)
    return [f"optimizer.lr={shared}", *own]


def best_baseline(verdict: ComparisonVerdict) -> VerdictRow:
    """Return the baseline that first reaches the winner's loss, or else the one that comes closest."""
    baselines = verdict.ranked([row for row in (*verdict.rows, *verdict.longer_rows) if row.is_baseline])
    return next((row for row in baselines if row.name == verdict.baseline), baselines[0])
