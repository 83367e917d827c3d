"""The commands of the language-model study. Each is one `gosgd compare` of a job in this folder."""

from collections.abc import Iterable, Sequence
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
_REFERENCES = ("muon", "adamw", "adamw_plain")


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
    *_REFERENCES,
    *(f"{case}_tuning" for case in _TUNED_CASES),
    *(f"{case}{suffix}" for case in CASES for suffix in ("", "_seeds")),
    *(f"{PLAIN_CASE}_plain", f"{LARGER_CASE}_larger"),
)
"""All comparisons, each after those from whose results it takes its rows or its learning rates."""


def optimizer_of(job: str) -> str:
    """Return a job's optimizer, which is also the name of DDP at equal tokens."""
    return job.rpartition("_")[2]


def comparison(name: str) -> Comparison:
    if name in CASES:
        return _tuned_comparison(name, [*_all_methods(name), *_SERVER_METHODS])
    if name in _REFERENCES:
        return _reference(name)
    case, _, kind = name.rpartition("_")
    return {"tuning": _tuning, "seeds": _three_seeds, "plain": _plain_adamw, "larger": _larger_model}[kind](case)


def _reference(name: str) -> Comparison:
    """Return DDP at equal tokens. Its job has no bandwidth, so it takes all the steps."""
    optimizer, _, plain = name.partition("_")
    options = [_orthogonalization(name), *_methods([rows.DDP]), "--seeds", "1" if plain else "3"]
    return Comparison(optimizer, name, [*options, *_tune([_GRIDS[optimizer]])])


def _tuning(case: str) -> Comparison:
    methods = _methods([*_all_methods(case), *(() if case in _FASTER_LINK else _SERVER_METHODS)])
    grid = _tune([_GRIDS[optimizer_of(case)]])
    return Comparison(case, f"{case}_tuning", [_orthogonalization(case), *methods, *grid])


def _tuned_comparison(case: str, methods: Sequence[str], *options: str) -> Comparison:
    own_values = _tune([*_MICRO_BATCHES, *_rate_options(case, methods)])
    return Comparison(case, case, [_orthogonalization(case), *CODEC_TIMES, *own_values, *_methods(methods), *options])


def _three_seeds(case: str) -> Comparison:
    """Return the winners and the best baseline. They reuse the case's runs of the first seed."""
    verdict = stored.verdict(case)
    baseline = best_baseline(verdict).method
    method = rows.THIS_JOB if baseline.endswith("(as configured)") else rows.WITH_ACCUMULATION.get(baseline, baseline)
    return _tuned_comparison(case, [verdict.best, *verdict.ties, method], "--seeds", "3")


def _plain_adamw(case: str) -> Comparison:
    """Return the methods that the rules of thumb name for plain AdamW, at DDP's learning rate."""
    name, rate = f"{case}_plain", stored.best_rates("adamw_plain")[rows.DDP]
    settings = ["exchange={method: async_diloco, orthogonalize: auto}", _orthogonalization(name), *CODEC_TIMES]
    options = [*settings, *_tune(_MICRO_BATCHES), *_methods([rows.GOSGD, rows.THIS_JOB, rows.POWERSGD])]
    return Comparison(case, name, options, (*SHRINK, f"optimizer.lr={rate}"))


def _larger_model(case: str) -> Comparison:
    methods, rate = _methods([rows.GOSGD, rows.ASYNC_DILOCO, rows.POWERSGD]), tuned_rates(case)[rows.POWERSGD]
    return Comparison(case, f"{case}_larger", methods, (*SHRINK, f"optimizer.lr={rate}", *_LARGER))


def _orthogonalization(name: str) -> str:
    return f"train.orthogonalize={name.endswith('adamw')}"


def _methods(methods: Iterable[str]) -> list[str]:
    return ["--methods", ",".join(methods)]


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


def _rate_options(case: str, methods: Sequence[str]) -> list[str]:
    """Return a rate for each row. `--tune` has no name for the job's own row, nor for one GPU with accumulation."""
    rates = tuned_rates(case)
    shared = rates[f"{rows.ONE_GPU} (accumulation)"]
    named = [*rows.select_rows(methods), *(rows.DEFAULT_ROWS if rows.DEFAULT in methods else ())]
    own = (f"{method}:optimizer.lr={rate}" for method, rate in rates.items() if method in named and rate != shared)
    return [f"optimizer.lr={shared}", *own]


def best_baseline(verdict: ComparisonVerdict) -> VerdictRow:
    """Return the baseline that first reaches the winner's loss, or else the one that comes closest."""
    baselines = verdict.ranked([row for row in (*verdict.rows, *verdict.longer_rows) if row.is_baseline])
    return next((row for row in baselines if row.name == verdict.baseline), baselines[0])
