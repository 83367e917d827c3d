"""`gosgd compare` with real runs of a small regression loop. Its verdict is checked against the runs' own summaries."""

import json
import math
import signal
import sys
from pathlib import Path

import pytest
import yaml
from support.commands import gosgd
from support.commands import main as forked
from support.launching import processes, started, under_torchrun, until

from gosgd.launch.cli.main import main

LOOP = """
import torch
from gosgd import UpdateRule

def main(worker, lr=0.05, noise=0.0, horizon=None, divides=False, metric="loss", held_out="test", file=None,
         warmup=0, steps_itself=False):
    truth, inputs = torch.randn(16, 16), torch.randn(256, 16, generator=torch.Generator().manual_seed(len(held_out)))
    model = torch.nn.Linear(16, 16)
    optimizer = torch.optim.SGD(model.parameters(), lr)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, horizon or worker.total_steps)
    if warmup:
        decay = max(1, worker.total_steps - warmup)
        scheduler = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda step: min((step + 1) / warmup, 1 - (step - warmup) / decay)
        )
    batch_size = 16 // worker.world_size if divides else 8

    def error(model, x, noise=0.0):
        return (model(x) - x @ truth - noise * torch.randn(len(x), 16)).square().mean()

    schedulers = [] if steps_itself else [scheduler]
    model = worker.attach(model, optimizer, schedulers=schedulers, evaluate=lambda one: {metric: error(one, inputs)})
    for _ in worker.steps():
        optimizer.zero_grad()
        error(model, torch.randn(batch_size, 16), noise).backward()
        optimizer.step()
        if steps_itself:
            scheduler.step()

def by_epochs(worker):
    batches, model = worker.batches(torch.randn(64, 16), batch_size=4, per_process=False), torch.nn.Linear(16, 16)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    model = worker.attach(model, optimizer, evaluate=lambda model: {"error": model.weight.square().sum()})
    for _ in worker.steps():
        optimizer.zero_grad()
        model(next(batches)).square().mean().backward()
        optimizer.step()

def with_warmup(worker, counts="epochs", ema=False, accumulates=False):
    # Four periods: one of warm-up, and three of decay.
    x = torch.randn(128, 16)
    batches = worker.batches(x, batch_size=8, per_process=True)
    model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 16))
    optimizer = torch.optim.SGD(model.parameters(), 0.3)
    factor = lambda period: [0.01, 1, 0.5, 0.1, 0][period]
    if counts == "epochs":
        assert worker.total_steps // worker.steps_per_epoch == 4, "no trial may have a shorter schedule"
        schedule = {"epoch_schedulers": [torch.optim.lr_scheduler.LambdaLR(optimizer, factor)]}
    else:
        in_steps = lambda step: factor(4 * step // worker.total_steps)
        schedule = {"schedulers": [torch.optim.lr_scheduler.LambdaLR(optimizer, in_steps)]}
    modules = {"net": model} | ({"ema": torch.optim.swa_utils.AveragedModel(model)} if ema else {})
    error = lambda model, x: (model(x) - x).square().mean()
    model = worker.attach(modules, optimizer, evaluate=lambda all: {"loss": error(all["net"], x)}, **schedule)["net"]
    for _ in worker.steps():
        optimizer.zero_grad()
        for weight in worker.micro_batches() if accumulates else [1]:
            (weight * error(model, next(batches))).backward()
        optimizer.step()

def on_batches(worker, rows=4, held_out="test"):
    x = torch.randn(512, 16)
    batches, model = worker.batches(x, batch_size=rows, per_process=True), torch.nn.Linear(16, 16)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    model = worker.attach(model, optimizer, evaluate=lambda model: {"loss": (model(x) - x).square().mean()})
    for _ in worker.steps():
        optimizer.zero_grad()
        batch = next(batches)
        (model(batch) - batch).square().mean().backward()
        optimizer.step()

class Halfway(UpdateRule):
    def exchange(self, weights, state, mix):
        return (weights + mix(weights)) / 2
"""
WAITING = """
def waiting(worker):
    import pathlib, time
    while worker.total_steps == 40 and worker.workers > 1 and not pathlib.Path("continue").exists():
        pathlib.Path("waits").touch()
        time.sleep(0.02)
    main(worker, lr=0.2)
"""
UNSTABLE = """
import regression

def main(worker):
    diverges = worker.seed == 1 and 30 < worker.total_steps < 40
    regression.main(worker, lr=1e30 if diverges else 0.1)
"""
JOB = """
name: job
loop: {name: "regression:main", lr: 0.2, file: "${run.dir}/own"}
exchange: {method: gosgd, rho: auto, compress: modulo}
train: {steps: 40}
run: {workers: 2, tensorboard: false}
simulate: {step_time: 1, model_size: 500MB, bandwidth: 1Gbit/s}
"""
FAST = "--bandwidth=1000Gbit/s"
REAL = "simulate.model_size=null"
WITH_WARMUP = "loop={name: 'regression:with_warmup'}", "train={epochs: 4, orthogonalize: false}"


@pytest.fixture(autouse=True)
def regression(job):
    Path("regression.py").write_text(LOOP)
    Path("job.yaml").write_text(JOB)
    yield
    sys.modules.pop("regression", None)


def without_plots(arguments):
    sys.modules["matplotlib"] = None
    return gosgd(arguments)


def start(*words):
    return started(Path.cwd(), "compare", "job.yaml", *words, program=without_plots)


def compare(*words, code=0):
    """Run `gosgd compare`, and return the contents of verdict.json, stdout and stderr."""
    with start(*words) as process:
        out, err = process.communicate()
        assert process.returncode == code, err
        assert not processes(Path.cwd())
    return json.loads(Path("runs/job/verdict.json").read_text()) if code < 2 else None, out, err


def by_name(verdict):
    return {row["name"]: row for row in verdict["rows"] + verdict["longer_rows"]}


def summary(row):
    return json.loads(Path("runs/job", row["runs"][0], "final/summary.json").read_text())


def learning_rates(row):
    lines = map(json.loads, Path("runs/job", row["runs"][0], "workers/0/metrics.jsonl").read_text().splitlines())
    return {line["step"] - 1: line["learning_rate"] for line in lines}


@pytest.mark.slow
def test_an_interrupted_comparison_on_a_slow_link_ends_with_a_speedup_and_the_settings_for_the_real_job(capsys):
    words = "--methods", "ddp,ddp_bfloat16", "GoSGD", "loop.lr=0.1"
    with start(*words) as process:
        first = Path("runs/job/DDP_seed-0/final/summary.json")
        until(lambda: first.exists() and "test_metrics" in first.read_text())
        process.send_signal(signal.SIGINT)
        table = process.communicate()[0].splitlines()
        assert process.returncode == 130
    loss = json.loads(first.read_text())["loss"]
    assert ["DDP", f"{loss:.4f}"] in [line.split()[:2] for line in table] and "incomplete" in table[-1]
    assert not Path("runs/job/verdict.json").exists()
    verdict, out, err = compare(*words)
    assert "DDP_seed-0" not in err and " left" in err

    rows = by_name(verdict)
    assert [row["name"] for row in verdict["rows"]] == ["DDP", "DDP (bfloat16)", "GoSGD"]
    for row in rows.values():
        assert [row[key] for key in ("steps", "simulated_seconds", "validation_score")] == [
            summary(row)[key] for key in ("steps", "simulated_seconds", "loss")
        ]
        assert row["score"] == summary(row)["test_metrics"]["loss"] != row["validation_score"]
    assert rows["DDP"]["steps"] == 9, "the all-reduce of 500 MB takes 4 s, and follows a third of the step"
    for row in verdict["rows"]:
        assert row["simulated_seconds"] == pytest.approx(40, abs=max(2, row["simulated_seconds"] / row["steps"]))
    best = min(verdict["rows"], key=lambda row: row["validation_score"])
    assert verdict["best"] == best["name"] and not best["name"].startswith("DDP")
    low_s, high_s = (factor * best["simulated_seconds"] for factor in verdict["speedup_range"])
    baselines = [row for name, row in rows.items() if name.startswith("DDP")]
    assert high_s == pytest.approx(min(row["simulated_seconds"] for row in baselines if row["score"] <= best["score"]))
    assert max(row["simulated_seconds"] for row in baselines if row["score"] > best["score"]) + 2.4 >= low_s
    assert {row["method"] for row in verdict["longer_rows"]} == {"DDP (bfloat16)"}, "float32 would get fewer steps"
    for row in verdict["longer_rows"]:
        assert float(row["name"].split()[-1][:-1]) == pytest.approx(row["simulated_seconds"] / 40, rel=0.06)
    assert 80 <= low_s < high_s < 1.4 * low_s
    assert "2 workers, 500 MB, 1 Gbit/s, steps of 1 s; 40 s for each method" in out
    assert "The best baseline, DDP (bfloat16), needs" in out and "add --seeds 3 --tune loop.lr=0.05,0.1,0.2" in out
    assert verdict["provisional"] and "times as long (provisional" in verdict["text"][1]
    assert "Only the baselines in --methods" in out and "does not use worker.micro_batches()" in out
    assert "did not run through" not in out and "contributes" not in out
    assert "to which you add: exchange='{method: gosgd, rho: auto, compress: modulo}'" in out and "launch" not in out
    assert verdict["text"][1] in Path("runs/job/report.html").read_text().partition("<table>")[0]

    assert main(["sweep", "runs/job/study.yaml", "--out", "runs/job", "--dry-run"]) == 0
    assert capsys.readouterr().out.endswith(f"{len(rows)} runs in runs/job: {len(rows)} finished\n")
    assert main(["status", "runs/job"]) == 0
    assert verdict["text"][1] in capsys.readouterr().out


@pytest.mark.slow
def test_only_the_two_budgets_that_enclose_the_speedup_get_all_runs():
    verdict, _, _ = compare("--methods=DDP bfloat16,none", "--seeds=2", "--tune", "loop.lr=0.05,0.1")
    best = by_name(verdict)["No communication"]
    assert not verdict["provisional"] and "provisional" not in verdict["text"][1]
    too_short, long_enough = verdict["longer_rows"]
    assert too_short["score"] > best["score"] >= long_enough["score"]
    assert [len(row["scores"]) for row in verdict["longer_rows"]] == [2, 2]
    low, high = verdict["speedup_range"]
    assert high == pytest.approx(long_enough["simulated_seconds"] / best["simulated_seconds"]) and high < 1.4 * low
    tuned_runs = {path.name.partition("_")[0] for path in Path("runs/job/tuning").glob("DDP*x_*")}
    assert tuned_runs == {row["runs"][0].partition("_")[0] for row in verdict["longer_rows"]}
    assert not [*Path("runs/job").glob("*_v2")], "a pilot run serves as the first seed"


@pytest.mark.slow
@pytest.mark.nightly
def test_a_budget_that_diverges_after_its_pilot_run_leaves_a_lower_bound():
    Path("unstable.py").write_text(UNSTABLE)
    loop = "loop={name: 'unstable:main'}"
    verdict, _, _ = compare(loop, "--methods=DDP,none", "--seeds=2")
    assert "diverged" in verdict["left_out"].values()
    assert verdict["speedup_range"][0] > 1.9


@pytest.mark.slow
@pytest.mark.nightly
def test_a_run_that_two_baselines_share_counts_for_both():
    """In longer runs, the row `DDP PowerSGD` gets the rank of the job."""
    exchange = "exchange={method: fully_sync, compress: {name: powersgd, rank: 2, dtype: bfloat16}}"
    verdict, _, _ = compare(exchange, "train.steps=10", "--bandwidth=250Mbit/s", "--methods=DDP PowerSGD,this job,none")
    low, high = verdict["speedup_range"]
    assert 1 < low < high
    assert len({row["runs"][0] for row in by_name(verdict).values()}) == len(by_name(verdict))


@pytest.mark.slow
def test_on_a_fast_network_ddp_is_recommended_and_its_job_runs_as_it_is():
    verdict, out, _ = compare(FAST, REAL, "loop.noise=10", "loop.lr=2", "--methods=DDP PowerSGD,DDP,PerSyn,one gpu")
    assert (verdict["best"], verdict["speedup_range"], verdict["longer_rows"]) == ("DDP", None, [])
    assert verdict["ties"][0] == "DDP (PowerSGD)", "its rank is so high that it compresses nothing"
    assert "so use DDP." in out and "control" not in out
    best = yaml.safe_load(Path("runs/job/best.yaml").read_text())
    assert "simulate" not in best and not {"eval_every", "log_every"} & best["run"].keys()

    assert forked(["train", "runs/job/best.yaml"]) == 0
    under_torchrun("runs/job/best.yaml", "run.dir=torchrun")
    for run in ("runs/job-best", "torchrun"):
        assert json.loads(Path(run, "final/summary.json").read_text())["loss"] == by_name(verdict)["DDP"]["score"]
        assert yaml.safe_load(Path(run, "config.resolved.yaml").read_text())["loop"]["file"] == f"{run}/own"
    command = verdict["text"][-1].removeprefix("To train it: gosgd ").split()
    assert command == ["launch", "slurm", "runs/job/best.yaml"]
    assert forked([*command, "run.dir=cluster"]) == 0 and Path("cluster/slurm.sh").exists()


@pytest.mark.slow
def test_on_a_fast_network_a_lead_is_attributed_to_the_optimizer():
    verdict, out, _ = compare(
        FAST, "exchange={method: diloco, tau: 2, preset: paper}", "loop.lr=0.02", "--methods=DDP,this job"
    )
    assert verdict["best"] == "DiLoCo" and verdict["speedup_range"] == [pytest.approx(2, rel=0.05), None]
    assert "the optimizer or its learning rate contributes" in out and "DiLoCo adds outer momentum" in out


@pytest.mark.slow
def test_on_an_easy_task_a_control_ties_and_a_row_that_cannot_run_is_listed():
    verdict, out, _ = compare(FAST, "loop.lr=4", "--methods=DDP,none,balanced_sync")
    assert verdict["ties"] == ["No communication"] and "A control ties (No communication)" in out
    assert "with `loop`" in verdict["left_out"]["DDP (balanced)"] and "DDP (balanced) cannot run: " in out
    assert "balanced_sync" not in Path("runs/job/study.yaml").read_text()


@pytest.mark.slow
def test_a_custom_rule_gets_the_steps_that_fit_and_runs_through_a_schedule_of_a_fixed_length():
    exchange = "exchange={method: matrix, schedule: ring, rule: 'regression:Halfway'}"
    verdict, out, _ = compare(exchange, "loop.horizon=40", "loop.divides=true", "--methods=this job,one gpu,none")
    rows = by_name(verdict)
    assert (rows["Mixing matrix"]["steps"], rows["Mixing matrix"]["simulated_seconds"]) == (8, pytest.approx(40))
    assert rows["One GPU"]["steps"] == 20, "it computes the batches of both workers"
    assert "did not run through" not in out
    for row in rows.values():
        steps = row["steps"]
        for step, rate in learning_rates(row).items():
            assert rate == pytest.approx(0.1 * (1 + math.cos(math.pi * (40 * step // steps) / 40)))


@pytest.mark.slow
@pytest.mark.parametrize("methods", ["one gpu", "DDP,GoSGD"])
@pytest.mark.in_ci("one gpu")
def test_an_open_grid_grows_until_it_encloses_the_best_value(methods):
    words = "train.steps=10", "loop.noise=2", f"--methods={methods}", "--seeds=2", "--tune", "loop.lr=1,2,..."
    verdict, out, _ = compare(*words)
    trials = {}
    for run in json.loads(Path("runs/job/tuning/sweep.json").read_text())["runs"]:
        assert (run["config"]["seed"], run["config"]["loop"]["held_out"]) == (100, "validation")
        loss = json.loads(Path("runs/job/tuning", run["name"], "final/summary.json").read_text())["loss"]
        trials.setdefault(run["variant"], {})[run["settings"]["loop.lr"]] = loss
    for name, losses in trials.items():
        row = by_name(verdict)[name]
        assert min(losses) < row["tuned"]["loop.lr"] == min(losses, key=losses.get) < max(losses)
        assert len(set(row["scores"])) == 2
    assert trials and "add --" not in out and "edge" not in out


@pytest.mark.slow
def test_a_row_with_its_own_value_has_no_trials():
    tune = "--tune", "loop.lr=0.05,0.1", "--tune", "gosgd:loop.lr=0.3"
    verdict, _, _ = compare("train.steps=10", "--methods=gosgd,none", *tune)
    trials = json.loads(Path("runs/job/tuning/sweep.json").read_text())["runs"]
    assert [run["variant"] for run in trials] == ["No communication"] * 2
    row = by_name(verdict)["GoSGD"]
    assert row["tuned"] == {"loop.lr": 0.3} and max(learning_rates(row).values()) == pytest.approx(0.3, rel=0.05)


@pytest.mark.slow
def test_a_rate_for_one_row_sets_it_apart_and_leaves_the_speed_up_provisional():
    verdict, out, _ = compare("train.steps=10", "--methods=this job,gosgd", "--tune", "gosgd:loop.lr=0.3")
    tuned = {row["name"]: row["tuned"] for row in verdict["rows"]}
    assert tuned == {"GoSGD": {"loop.lr": 0.3}, "GoSGD (as configured)": {}}
    assert verdict["best"] == "GoSGD" and verdict["provisional"] and "rate not tuned" in out


@pytest.mark.slow
def test_a_value_for_a_row_that_is_not_trained_is_refused_before_the_rows_train():
    _, _, err = compare("--methods=async_diloco,none", "--tune", "diloco:loop.lr=0.3", code=2)
    assert "--tune: got a value for DiLoCo, expected one of the rows Async DiLoCo, No communication" in err
    assert not list(Path("runs/job").glob("*seed*"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "tuned", "message"),
    [
        ("DDP", "data.batch_size=16", "got data.batch_size, which the comparison sets for DDP"),
        ("one gpu", "one gpu:optimizer.schedule.warmup=1", "warmup, which the comparison sets for One GPU"),
        ("one gpu", "train.grad_accum_steps=1", "which the comparison sets for One GPU (accumulation)"),
        ("gosgd", "gosgd:train.grad_accum_steps=4", "got 64 samples per step with train.grad_accum_steps=4"),
        ("gosgd", "data.batch_size=16,64", "got 64 samples per step with data.batch_size=64, expected the job's 16"),
        ("gosgd", "gosgd:train.orthogonalize=true", "expected the same optimizer in all rows"),
    ],
)
def test_tuning_that_would_make_the_rows_unequal_is_refused_before_they_train(method, tuned, message, capfd):
    cluster = "--bandwidth=1Gbit/s", "--step-time=1s", "--workers=4", f"--methods={method}"
    job = "digits", "train={steps: 4, orthogonalize: false}", "model={name: mlp}"
    assert forked(["compare", *job, "optimizer.schedule={name: cosine, warmup: 2}", *cluster, "--tune", tuned]) == 2
    assert message in capfd.readouterr().err
    assert not list(Path("runs").glob("*/*seed*"))


@pytest.mark.slow
@pytest.mark.parametrize("tuned", ["gosgd:loop.rows=16", "loop.rows=4,16"])
def test_tuning_cannot_give_a_loop_more_samples_in_the_same_time(tuned):
    job = "loop={name: 'regression:on_batches'}", "train.steps=10"
    _, _, err = compare(*job, "--methods=gosgd,none", "--tune", tuned, code=2)
    assert "--tune: got 16 samples per step with loop.rows=16, expected the job's 4" in err
    assert not list(Path("runs/job").glob("*seed*"))


@pytest.mark.slow
def test_a_loop_with_epochs_and_its_own_metric_keeps_its_global_batch_on_nodes_with_several_gpus():
    job = "loop={name: 'regression:by_epochs'}", "train={epochs: 3, monitor: {metric: error, mode: min}}"
    verdict, out, _ = compare(*job, "--workers=4", "--hosts=2", "--methods=async_diloco")
    assert (verdict["metric"], verdict["budget_seconds"]) == ("error", 3 * 64 // (4 * 4))
    best = yaml.safe_load(Path("runs/job/best.yaml").read_text())
    assert best["run"]["workers"] == 4 and "sampling" not in best["train"], "the default divides the epochs"
    assert (best["run"]["nodes"], best["train"]["epochs"], best["exchange"]["orthogonalize"]) == (2, 3, False)
    assert "Each GPU is a worker" in out and "optimizer differs" not in out and "No baseline has a result" in out


@pytest.mark.slow
def test_a_job_without_a_known_metric_is_told_what_to_add():
    _, _, err = compare("loop.metric=reward", code=2)
    assert "[reward], expected loss or accuracy" in err and "train.monitor" in err


@pytest.mark.slow
def test_a_loop_that_steps_a_fixed_schedule_itself_gets_no_speedup_and_a_changed_file_can_be_ignored():
    words = "loop.horizon=40", "loop.steps_itself=true", "--methods=DDP,none"
    verdict, out, _ = compare(*words)
    assert (verdict["best"], verdict["speedup_range"], verdict["longer_rows"]) == ("No communication", None, [])
    assert "rates of DDP did not run through the job's whole schedule" in verdict["text"][1] and "you add" not in out
    Path("regression.py").write_text(LOOP.replace("torch.randn(16, 16)", "2 * torch.randn(16, 16)"))
    assert compare(*words, "--ignore-changed-files")[0]["rows"] == verdict["rows"]


@pytest.mark.slow
def test_a_schedule_that_follows_total_steps_is_not_blamed_in_a_row_of_few_steps():
    words = "train.steps=400", "run.log_every=1", "loop.steps_itself=true"
    verdict, out, _ = compare(*words, "--bandwidth=75Mbit/s", "--methods=DDP,one gpu")
    assert by_name(verdict)["DDP"]["steps"] == 7
    assert "did not run through" not in out


def test_a_study_of_the_user_is_not_overwritten():
    Path("study.yaml").write_text("base: digits")
    assert "has its own study.yaml" in compare("--out=.", code=2)[2]
    assert Path("study.yaml").read_text() == "base: digits"


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "gpus", "baseline"), [(3, 1, "One GPU"), (2, 2, "One node")])
@pytest.mark.in_ci("*GPU")
def test_where_ddp_is_useless_the_speedup_is_at_most_the_number_of_nodes(nodes, gpus, baseline):
    """With noisy gradients and a constant learning rate, one GPU needs a larger batch, and more steps never suffice."""
    noisy = "loop.lr=1", "loop.noise=8", "loop.horizon=100000"
    cluster = f"--workers={nodes * gpus}", f"--hosts={nodes}", "--bandwidth=10Mbit/s"
    verdict, _, _ = compare(*noisy, *cluster, f"--methods=DDP bfloat16,{baseline},none")
    low, high = verdict["speedup_range"]
    assert verdict["baseline"] == f"{baseline} (accumulation) {nodes}x" and 1 < low < high <= nodes
    assert not any(row["bytes_sent"] for name, row in by_name(verdict).items() if name.startswith("One"))
    assert by_name(verdict)["DDP (bfloat16)"]["bytes_sent"] == pytest.approx(500e6 * (1 - 1 / nodes / gpus), rel=0.01)
    assert all(("(accumulation)" in row["name"]) == ("batches" in row["settings"]) for row in verdict["longer_rows"])


@pytest.mark.slow
def test_a_job_that_has_hardly_learned_gets_no_speedup():
    verdict, out, _ = compare("loop.lr=0.012", REAL, "--bandwidth=1kbit/s", "--methods=DDP,none")
    assert (verdict["best"], verdict["speedup_range"], verdict["longer_rows"]) == ("No communication", None, [])
    assert "has hardly learned" in verdict["text"][1] and "To train it" not in out


@pytest.mark.slow
@pytest.mark.nightly
def test_a_job_that_is_shrunken_to_its_warmup_gets_no_speedup():
    verdict, _, _ = compare("train.steps=400", "loop.warmup=50", "--methods=DDP,none", "--shrink", "train.steps=40")
    assert verdict["speedup_range"] is None and "ends during its warm-up" in verdict["text"][1]


@pytest.mark.slow
def test_a_schedule_in_epochs_gives_the_verdict_of_the_same_schedule_in_steps():
    in_steps, _, _ = compare(*WITH_WARMUP, "loop.counts=steps", "--methods=DDP,one gpu")
    in_epochs, out, _ = compare(*WITH_WARMUP, "--methods=DDP,one gpu")
    for verdict in (in_steps, in_epochs):
        rates = learning_rates(by_name(verdict)["DDP"])
        assert list(dict.fromkeys(rates.values())) == pytest.approx([0.003, 0.3, 0.15, 0.03]) and len(rates) == 7
    assert [(row["name"], row["score"]) for row in in_epochs["rows"]] == [
        (row["name"], row["score"]) for row in in_steps["rows"]
    ]
    assert not in_epochs["chosen_on_validation_data"] and "the loop has no validation split" in out


@pytest.mark.slow
@pytest.mark.nightly
def test_a_job_in_epochs_keeps_them_all_if_it_is_shrunken_in_steps():
    verdict, _, _ = compare(*WITH_WARMUP, "--methods=one gpu", "--shrink", "train.steps=4")
    assert list(learning_rates(verdict["rows"][0]).values()) == pytest.approx([0.003, 0.3, 0.15, 0.03])


@pytest.mark.slow
@pytest.mark.parametrize(
    "size", [[REAL], [], [REAL, "--shrink", "train.steps=16"]], ids=["own size", "given size", "shrunken"]
)
@pytest.mark.in_ci("given size")
def test_an_ema_does_not_change_the_bytes_or_the_steps_of_a_baseline(size):
    words = *WITH_WARMUP, "loop.counts=steps", "--methods=DDP PowerSGD,DDP bfloat16"
    plain, with_ema = (by_name(compare(*words, f"loop.ema={ema}", *size)[0]) for ema in (False, True))
    for name, row in plain.items():
        assert (with_ema[name]["steps"], with_ema[name]["settings"]) == (row["steps"], row["settings"])
        assert with_ema[name]["bytes_sent"] == pytest.approx(row["bytes_sent"], rel=1e-3)


@pytest.mark.slow
def test_explain_finds_the_size_of_a_loop_whose_ema_only_gossip_sends(capfd):
    words = *WITH_WARMUP, REAL, "loop.ema=true", "exchange={method: persyn, tau: 1}", "--bandwidth=1Mbit/s", "--json"
    assert forked(["explain", "job.yaml", *words]) == 0
    cluster = json.loads(capfd.readouterr().out)["cluster"]
    model_bytes = 4 * (2 * 16 * 64 + 64 + 16 + 4 * 64)
    assert cluster["ddp"]["inter_node_bytes"] == pytest.approx(model_bytes, rel=0.03)
    assert cluster["this"]["inter_node_bytes"] == pytest.approx(2 * model_bytes, rel=0.03)


@pytest.mark.slow
@pytest.mark.nightly
def test_a_loop_gets_the_row_of_ddp_with_accumulation_whether_or_not_it_has_micro_batches():
    rows = []
    for accumulates in (True, False):
        verdict, _, _ = compare(*WITH_WARMUP, f"loop.accumulates={accumulates}", "--methods=DDP accumulation")
        (row,) = verdict["rows"]
        assert row["settings"] == "bfloat16, 2 batches per step" and verdict["settings"]["train.grad_accum_steps"] == 2
        assert ("put the loop's backward pass" in " ".join(verdict["text"])) != accumulates
        environment = json.loads(Path("runs/job", row["runs"][0], "env.json").read_text())
        assert environment["workers"] * environment["samples_per_step"] == 2 * 2 * 8
        rows.append([row[key] for key in ("steps", "simulated_seconds", "bytes_sent")])
    assert rows[0] == pytest.approx(rows[1], rel=0.02)


@pytest.mark.slow
@pytest.mark.nightly
def test_one_process_trains_the_ddp_of_a_loop_only_if_that_gives_the_same_updates():
    cluster = "--workers=8", "train={steps: 60, orthogonalize: false}", "--methods=DDP"
    (row,) = compare("loop={name: 'regression:on_batches'}", *cluster)[0]["rows"]
    assert forked(["train", "runs/job/best.yaml", f"train.steps={row['steps']}"]) == 0
    whole = json.loads(Path("runs/job-best/final/summary.json").read_text())
    assert (summary(row)["workers"], whole["workers"]) == (1, 8)
    assert row["score"] == pytest.approx(whole["loss"], rel=1e-4)
    Path("regression.py").write_text(
        LOOP.replace("(model(batch) - batch).square().mean()", "((model(batch) - batch).square().sum() / 64)")
    )
    (row,) = compare("loop={name: 'regression:on_batches'}", *cluster)[0]["rows"]
    assert summary(row)["workers"] == 8


@pytest.mark.slow
def test_neither_a_second_call_nor_an_edit_gives_a_mixed_verdict(capfd):
    Path("regression.py").write_text(LOOP + WAITING)
    words = "loop={name: 'regression:waiting'}", "--methods=DDP bfloat16,none"
    with start(*words) as first:
        until(Path("waits").exists)
        assert forked(["compare", "job.yaml", "loop.lr=0.3"]) == 2
        assert "which another comparison is using" in capfd.readouterr().err
        Path("regression.py").write_text(LOOP.replace("torch.randn(16, 16)", "2 * torch.randn(16, 16)") + WAITING)
        Path("continue").touch()
        assert "got a change of regression.py during the comparison" in first.communicate()[1]
        assert first.returncode == 2
    assert not Path("runs/job/verdict.json").exists() and not Path("runs/job/best.yaml").exists()
    verdict, _, _ = compare(*words)
    runs = [Path("runs/job", row["runs"][0], "env.json") for row in by_name(verdict).values()]
    assert len({json.loads(file.read_text())["files"]["regression.py"] for file in runs}) == 1 < len(runs)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("simulate=null", "or --hosts 8 --bandwidth 1Gbit/s --step-time 1s"),
        ("simulate=null --bandwidth 1Gbit/s", "got no step time"),
        ("--workers 1", "add --workers 8"),
        ("--seeds 0", "--seeds: got 0"),
        ("--methods gosdg", "GoSGD"),
        ("--tune exchange.tau=1,2", "expected a key that all rows share"),
        ("--tune loop.lr=1,...", "several positive numbers"),
        ("--tune loop.typo=1,2", "typo"),
        ("--tune seed=1,2", "add --seeds N"),
        ("--tune gosdg:loop.lr=1", "--tune: got gosdg"),
        ("--tune gosgd:loop.lr=1,2", "expected a method and one value"),
        ("--tune default:loop.lr=1", "expected a method and one value"),
        ("simulate.gpus_per_worker=2", "set train.replicate instead"),
        ("--shrink run.workers=4", "got a change of run.workers"),
        ("--shrink loop.typo=1", "typo"),
        ("--shrink train.steps", "expected KEY=VALUE"),
        ("simulate.step_time=[1,2,3]", "got 3 times"),
    ],
)
def test_invalid_input_writes_nothing(words, message):
    _, _, err = compare(*words.split(), code=2)
    assert message in err and not Path("runs").exists()


@pytest.mark.slow
def test_a_cluster_file_sets_the_layout_and_the_costs_and_is_named_as_their_source():
    measured = {"format_version": 1, "job": "job", "device": "cpu", "nodes": ["a", "b"], "model_size": "1088B"}
    measured |= {"step_time": [1.0, 1.0], "bandwidth": ["1Gbit/s", "2Gbit/s"], "latency": 0.0}
    measured |= {"write_time": {"none": 0.25, "modulo": 0.5}, "merge_time": 0.25, "powersgd_time": {"rank1": 0.5}}
    Path("cluster.yaml").write_text(json.dumps(measured))
    job = "simulate=null", "train={steps: 13, orthogonalize: false}"
    verdict, out, _ = compare(*job, "--cluster", "cluster.yaml", "--methods", "DDP")
    (row,) = verdict["rows"]
    assert row["steps"] == 8 and row["simulated_seconds"] == pytest.approx(8 * 1.5, rel=1e-3)
    assert "Measured by gosgd calibrate: step times, bandwidth, latency and the time of writing messages" in out
    assert "Assumed: no random stragglers; no time for orthogonalization." in out
    assert yaml.safe_load(Path("runs/job/best.yaml").read_text())["run"]["nodes"] == 2


@pytest.mark.slow
@pytest.mark.nightly
def test_without_a_row_of_plain_ddp_the_global_batch_is_still_that_of_the_job():
    _, out, _ = compare(*WITH_WARMUP, "loop.accumulates=true", "--methods=DDP accumulation,DDP bfloat16")
    assert "The global batch is 16, but 32 for DDP (accumulation)." in out
