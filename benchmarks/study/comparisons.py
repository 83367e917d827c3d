"""The commands of the language-model study. Each is one `gosgd compare` of a job in this folder."""

from pathlib import Path
from typing import NamedTuple

from benchmarks.study import stored
from gosgd.launch.experiments.compare.rows import DDP, GOSGD, THIS_JOB, WITH_ACCUMULATION
from gosgd.launch.experiments.report.verdict import ComparisonVerdict, VerdictRow

FOLDER = Path(__file__).resolve().parent
CASES = ("1gbit_equal_adamw", "1gbit_stragglers_muon", "120mbit_equal_muon", "120mbit_stragglers_adamw")
LARGER_CASE = "1gbit_stragglers_muon"
"""The case that tests the shrinking. It was chosen before any result, as the one in which we expected GoSGD to win."""
SHRINK = (
    "data={name: text, context: 64, batch_size: 8, test_tokens: 32768}",
    *("model.layers=2", "model.heads=4", "model.width=64"),
    *("train.steps=600", "train.grad_accum_steps=1", "train.precision=auto", "train.compile=false"),
)
"""The trials: 120,000 parameters and 20 tokens per parameter, on Python's standard library."""
_LARGER = ("model.layers=3", "model.width=112", "data.batch_size=16", "train.steps=1200")
"""Four times the parameters and tokens. Depth, width, batch size and steps all grow towards those of the real job."""
_KINDS = ("_seeds", "_plain", "_larger")
_RATES = {"muon": "0.032,0.064", "adamw": "0.016,0.032"}
_NOT_FAR_BEHIND = 0.03
"""A row gets three seeds if its first ends within this fraction of the winner's loss."""


class Comparison(NamedTuple):
    """A job, its options, and the name of its `--out`. Comparisons with the same `--out` reuse each other's runs."""

    job: str
    out: str
    options: list[str]
    shrink: tuple[str, ...] = SHRINK

    def arguments(self, runs: Path) -> list[str]:
        grid = f"optimizer.lr={_RATES[self.job.rpartition('_')[2]]},..."
        options = [*self.options, "--out", str(runs / self.out), "--tune", grid]
        return ["compare", str(FOLDER / f"{self.job}.yaml"), *options, "--shrink", *self.shrink]


NAMES = (
    *(f"{case}{suffix}" for case in CASES for suffix in ("", "_seeds")),
    *(f"{case}_plain" for case in CASES if case.endswith("adamw")),
    *("muon", "adamw", "adamw_plain"),
    f"{LARGER_CASE}_larger",
)
"""All comparisons, each after those from whose results it takes its rows."""


def comparison(name: str) -> Comparison:
    job, _, kind = name.rpartition("_") if name.endswith(_KINDS) else (name, "", "")
    if job not in CASES:  # without a bandwidth, DDP takes all the steps
        optimizer = [f"train.orthogonalize={kind != 'plain'}"] if job == "adamw" else []
        return Comparison(job, name, [*optimizer, "--methods", DDP, "--seeds", "3"])
    if kind == "plain":
        own = "exchange={method: async_diloco, orthogonalize: true}"  # its default with plain AdamW
        return Comparison(job, name, ["train.orthogonalize=false", own, "--methods", f"{GOSGD},{THIS_JOB}"])
    if not kind:
        return Comparison(job, job, ["--methods", "default,easgd,downpour"])
    verdict = stored.verdict(job)
    others = [row for row in verdict.ranked(verdict.rows) if not row.is_baseline]
    baseline = best_baseline(verdict).method
    baseline = WITH_ACCUMULATION.get(baseline, baseline)
    if kind == "larger":
        methods = [others[0].name, others[1].name, baseline]
        return Comparison(job, name, ["--methods", ",".join(methods)], (*SHRINK, *_LARGER))
    methods = [row.name for row in others if row.score <= (1 + _NOT_FAR_BEHIND) * others[0].score]
    return Comparison(job, job, ["--methods", ",".join([*methods, baseline]), "--seeds", "3"])


def best_baseline(verdict: ComparisonVerdict) -> VerdictRow:
    """Return the baseline that first reaches the winner's loss, or else the one that comes closest."""
    baselines = verdict.ranked([row for row in (*verdict.rows, *verdict.longer_rows) if row.is_baseline])
    return next((row for row in baselines if row.name == verdict.baseline), baselines[0])
