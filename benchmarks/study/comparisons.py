"""The commands of the language-model study. Each is one `gosgd compare` of a job in this folder."""

from pathlib import Path
from typing import NamedTuple

from benchmarks.study import stored
from gosgd.launch.experiments.compare import rows
from gosgd.launch.experiments.report.verdict import ComparisonVerdict, VerdictRow

FOLDER = Path(__file__).resolve().parent
CASES = ("1gbit_equal_adamw", "1gbit_stragglers_muon", "120mbit_equal_muon", "120mbit_stragglers_adamw")
_FASTER_LINK = {"120mbit_equal_muon": "1gbit_stragglers_muon", "120mbit_stragglers_adamw": "1gbit_equal_adamw"}
"""For each case at 120 Mbit/s, the case at 1 Gbit/s with the same optimizer."""
LARGER_CASE = "1gbit_stragglers_muon"
"""The case that tests the shrinking. It was chosen before any result, as the one in which we expected GoSGD to win."""
SHRINK = (
    "data={name: text, context: 64, batch_size: 8, test_tokens: 32768}",
    *("model.layers=2", "model.heads=4", "model.width=64"),
    *("train.steps=600", "train.grad_accum_steps=1", "train.precision=auto", "train.compile=false"),
)
"""The trials: 120,000 parameters and 20 tokens per parameter."""
_LARGER = ("model.layers=3", "model.width=112", "data.batch_size=16", "train.steps=1200")
"""Four times the parameters and tokens. Depth, width, batch size and steps all grow towards those of the real job."""
_MICRO_BATCHES = ("data.batch_size=2", "train.grad_accum_steps=4")
"""The same batch in four parts, as the real job has five. Only GoSGD's result depends on that."""
CODEC_TIMES = ("simulate.write_time=3ms", "simulate.merge_time=3ms")
"""Assumed for `modulo` and GPT-2: two passes at 1.5 TB/s, 32 MB over PCIe at 25 GB/s, and 0.1 ms for each block."""
GOSGD_SEEDS = {
    "1gbit_equal_muon": 1,
    "1gbit_stragglers_muon": 3,
    "120mbit_equal_muon": 1,
    "120mbit_stragglers_adamw": 3,
}
"""The cases in which GoSGD is trained alone, with micro-batches."""
SERVER_METHODS = ("easgd", "downpour")
_KINDS = ("seeds", "plain", "larger", "ddp", "gosgd", *SERVER_METHODS)
_RATES = {"muon": "0.032,0.064", "adamw": "0.016,0.032"}
"""The first learning rates of a grid, which grows until the best one is inside it."""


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
    *(f"{case}{suffix}" for case in CASES for suffix in ("", "_seeds")),
    *(f"{case}_{method}" for case in _FASTER_LINK for method in SERVER_METHODS),
    *("1gbit_equal_adamw_plain", "muon", "adamw", "adamw_plain"),
    f"{LARGER_CASE}_larger",
    *("muon_ddp", "adamw_ddp"),
    *(f"{case}_gosgd" for case in GOSGD_SEEDS),
)
"""All comparisons, each after those from whose results it takes its rows."""


def comparison(name: str) -> Comparison:
    job, _, kind = name.rpartition("_") if name.endswith(_KINDS) else (name, "", "")
    tuning = ["--tune", f"optimizer.lr={_RATES[job.rpartition('_')[2]]},..."]
    if kind == "gosgd":
        return _gosgd_alone(name, job)
    if job not in CASES:  # without a bandwidth, DDP takes all the steps
        optimizer = [f"train.orthogonalize={kind != 'plain'}"] if job == "adamw" else []
        seeds = [] if kind == "plain" else ["--seeds", "3"]
        return Comparison(job, name, [*optimizer, "--methods", rows.DDP, *seeds, *tuning])
    if kind == "plain":
        return Comparison(job, name, ["train.orthogonalize=false", "--methods", rows.GOSGD, *tuning])
    if kind in SERVER_METHODS:  # they are far behind, and their grids would take as long as those of the winners
        faster = stored.verdict(_FASTER_LINK[job])
        row = next(row for row in faster.rows if row.name == rows.METHOD_NAMES[kind])
        return Comparison(job, name, [f"train.orthogonalize={faster.orthogonalize}", "--methods", kind], _rate_of(row))
    if kind:
        return _repetition(name, job, kind, tuning)
    methods = [rows.DEFAULT, *SERVER_METHODS]
    if job in _FASTER_LINK:  # the link does not matter to workers that never communicate
        methods = [
            rows.THIS_JOB,
            *(row for row in rows.DEFAULT_ROWS if row not in (rows.NO_COMMUNICATION, rows.ONE_NODE)),
        ]
    return Comparison(job, job, ["--methods", ",".join(methods), *tuning])


def reference_of(case: str) -> str:
    """Return the name of DDP at equal tokens that, like GoSGD alone, has not trained on the validation data."""
    return f"{case.rpartition('_')[2]}_ddp"


def _gosgd_alone(name: str, case: str) -> Comparison:
    """Return GoSGD with micro-batches. Tuning has chosen DDP's learning rate for it in every case."""
    reference = stored.verdict(reference_of(case))
    settings = [f"train.orthogonalize={reference.orthogonalize}", *CODEC_TIMES]
    options = [*settings, "--methods", rows.GOSGD, "--seeds", str(GOSGD_SEEDS[case])]
    return Comparison(case, name, options, (*_rate_of(reference.winner), *_MICRO_BATCHES))


def _repetition(name: str, case: str, kind: str, tuning: list[str]) -> Comparison:
    """Return the comparison of a case's best rows with three seeds, or with a larger model."""
    verdict = stored.verdict(case)
    baseline = best_baseline(verdict)
    method = rows.WITH_ACCUMULATION.get(baseline.method, baseline.method)
    if kind == "larger":
        first, second, *_ = (row.name for row in verdict.ranked(verdict.rows) if not row.is_baseline)
        return Comparison(case, name, ["--methods", f"{first},{second},{method}"], (*_rate_of(baseline), *_LARGER))
    options = ["--methods", ",".join([verdict.best, *verdict.ties, method]), "--seeds", "3"]
    if case == "1gbit_equal_adamw":  # tuning has chosen the same rate for all these rows
        return Comparison(case, name, ["train.orthogonalize=true", *options], _rate_of(baseline))
    return Comparison(case, case, [*options, *tuning])


def _rate_of(row: VerdictRow) -> tuple[str, ...]:
    """Return the overrides for trials in which all rows have this row's tuned learning rate."""
    return *SHRINK, f"optimizer.lr={row.tuned['optimizer.lr']}"


def best_baseline(verdict: ComparisonVerdict) -> VerdictRow:
    """Return the baseline that first reaches the winner's loss, or else the one that comes closest."""
    baselines = verdict.ranked([row for row in (*verdict.rows, *verdict.longer_rows) if row.is_baseline])
    return next((row for row in baselines if row.name == verdict.baseline), baselines[0])
