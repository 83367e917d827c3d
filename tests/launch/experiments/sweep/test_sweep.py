"""`gosgd sweep` with real runs: results, failures, interruptions, reruns and SLURM job arrays."""

import csv
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.numpy import load_file
from support.commands import ROOT, Command, gosgd
from support.launching import children_of, environment, job_directories, kill_all, processes, started, until

from gosgd.configs import load
from gosgd.launch.cli.main import main
from gosgd.launch.experiments.sweep import attempt
from gosgd.launch.experiments.sweep.combinations import combinations
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.launch.experiments.sweep.folder import SweepFolder
from gosgd.trainers.config import RunConfig

ALONE = ["own.yaml", "run.workers=1", "exchange.method=none"]
SHORT = [*ALONE, "train.steps=20"]
ON_TEST = "data.held_out=test"
LONG = [*ALONE, "train.steps=300", "run.checkpoint_every=30"]  # a checkpoint shows that the run is under way


def without_matplotlib(arguments):
    """Run `gosgd` without plots, which take seconds."""
    sys.modules["matplotlib"] = None
    return gosgd(arguments)


def start_sweep(*words):
    return started(Path.cwd(), "sweep", *words, "--out", "out", program=without_matplotlib)


def sweep(*words, code=0):
    """Run a sweep, and return its messages."""
    with start_sweep(*words) as process:
        _, err = process.communicate()
        assert process.returncode == code, err
        assert not processes(Path.cwd())
    return err


def rows():
    return list(csv.DictReader(Path("out/runs.csv").read_text("utf-8-sig").splitlines()))


def summary(name):
    return json.loads(Path("out", name, "final/summary.json").read_text())


def states(config, *words, ignore_changed_files=False):
    """Return the runs that a sweep command would use, with their states."""
    entries = SweepFolder(Path("out")).assign(combinations(config, words, selects=True), ignore_changed_files)
    return {entry.run.name: entry.run.state().value for entry in entries}


def weights(folder):
    return {name: array.tobytes() for name, array in load_file(f"{folder}/final/model.safetensors").items()}


def train(*words):
    with started(Path.cwd(), "train", *words) as process:
        assert process.wait() == 0, process.communicate()


def test_rerunning_sweep_trains_only_new_configs(job, capsys):
    sweep(*SHORT, "seed=range(1)", ON_TEST)
    first = summary("seed-0")
    sweep(*SHORT, "optimizer.lr=0.1,0.2", "seed=0", ON_TEST)
    assert summary("seed-0") == first
    assert [(row["run"], row["optimizer.lr"]) for row in rows()] == [("seed-0", "0.1"), ("lr-0.2", "0.2")]
    assert all(float(row["loss"]) == summary(row["run"])["loss"] for row in rows())
    assert "optimizer.lr" in (job / "out/report.html").read_text()

    assert states(*SHORT, "seed=range(1)", "data.batch_size=8", ON_TEST) == {"seed-0_v2": "pending"}
    train(*ALONE, "train.steps=30", "--resume", "out/seed-0")
    assert states(*ALONE, "train.steps=20,30", ON_TEST) == {"steps-20": "pending", "steps-30": "pending"}

    faster = [*SHORT, "optimizer.lr=choice(0.2)", ON_TEST]
    with (job / "parts.py").open("a", buffering=1) as module:
        module.write("# a comment\n")
        assert states(*faster) == {"lr-0.2": "finished"}
        module.write("linear = Failing\n")
    assert states(*faster) == {"lr-0.2_v2": "pending"}
    assert "1 run must train again after a change of parts.py" in capsys.readouterr().err
    assert states(*faster, ignore_changed_files=True) == {"lr-0.2": "finished"}


@pytest.mark.slow
def test_a_run_is_not_reused_after_a_change_of_its_matrix_file(job):
    words = ["own.yaml", "train.steps=2", "exchange={method: matrix, schedule: mix.csv}"]
    (job / "mix.csv").write_text("0.5,0.5\n0.5,0.5\n")
    sweep(*words)
    assert states(*words) == {"base": "finished"}
    (job / "mix.csv").write_text("0.9,0.1\n0.1,0.9\n")
    assert states(*words) == {"base_v2": "pending"}


@pytest.mark.slow
def test_sweep_continues_past_failures_and_retries_failed_but_not_diverged_runs(job):
    (job / "study.yaml").write_text(
        "base: small.yaml\nrun: {workers: 1, restarts: 0}\nvariants:\n"
        "  broken: {model: {name: 'parts:Failing'}, data: {name: 'parts:points'}}\n"
        "  wild: {optimizer.lr: 1e30}\n"
        "  good:\n"
    )
    said = sweep("study.yaml", code=1)
    found = [(row["variant"], row["state"], bool(row["loss"])) for row in rows()]
    assert found == [("broken", "failed", False), ("wild", "diverged", False), ("good", "finished", True)]
    assert "broken: failed, see out/jobs/broken.log\n  worker 0 failed with exit code 7" in said

    (job / "parts.py").write_text((job / "parts.py").read_text().replace("at=1", "at=-1"))
    said = sweep("study.yaml", code=1)
    assert [row["state"] for row in rows()] == ["finished", "diverged", "finished"]
    assert "wild: " not in said and "good: " not in said
    assert [run.state for run in read_runs([job / "out"])] == ["finished", "diverged", "finished"]
    assert len(read_runs(list(job.glob("out/*")))) == 3
    shutil.rmtree("out/wild")
    assert states("study.yaml")["wild"] == "pending"


def press_ctrl_c(job, process):
    with Command(job, ["sweep", *LONG, "--out", "out"], environment()) as second:
        assert second.wait() == 2 and "which another sweep is using" in second.output(1)
    process.send_signal(signal.SIGINT)
    assert process.wait() == 130
    assert rows()[1]["state"] == "pending"
    assert not processes(job) and not job_directories()


def kill_the_sweep(job, process):
    process.kill()
    until(lambda: not processes(job))


def kill_everything(job, process):
    kill_all(processes(job))


def kill_the_launcher(job, process):
    children = children_of(job, process.pid)
    (launcher,) = (pid for pid in children if Path(f"/proc/{pid}/comm").read_text() == "gosgd-train\n")
    os.kill(launcher, signal.SIGKILL)
    until(lambda: "seed-1: starts" in process.output(1))
    assert "its launcher was killed by SIGKILL" in process.output(1)
    kill_the_sweep(job, process)


@pytest.mark.slow
@pytest.mark.parametrize(
    "interrupt",
    [
        press_ctrl_c,
        kill_the_sweep,
        pytest.param(kill_everything, marks=pytest.mark.nightly),
        pytest.param(kill_the_launcher, marks=pytest.mark.nightly),
    ],
)
@pytest.mark.in_ci("kill_the_sweep")
def test_resumed_sweep_matches_weights_of_standalone_training(job, interrupt):
    (job / "slowly").touch()
    with start_sweep(*LONG, "seed=0,1", "--parallel", "1") as process:
        until(lambda: list(job.glob("out/seed-0/checkpoints/*/step-*")))
        (job / "very_slowly").touch()
        interrupt(job, process)
    for name in ("slowly", "very_slowly"):
        (job / name).unlink()
    assert "seed-0: continues" in sweep(*LONG, "seed=0,1")
    assert [(row["state"], row["steps"]) for row in rows()] == [("finished", "300")] * 2
    assert "resumes from step" in (job / "out/seed-0/logs/worker-0/attempt-1/stderr.log").read_text()
    train(*LONG, "run.dir=plain", "run.checkpoint_every=0")
    assert weights("plain") == weights("out/seed-0") != weights("out/seed-1")


@pytest.mark.slow
def test_slurm_array_task_checkpoints_at_time_limit_and_requeues_only_itself(job, monkeypatch):
    (job / "bin").mkdir()
    (job / "bin/scontrol").write_text('#!/bin/bash\necho "$@" >> asked\n')
    (job / "bin/srun").write_text('#!/bin/bash\nwhile [[ $1 == --* ]]; do shift; done\nexec "$@"\n')
    for name in ("scontrol", "srun"):
        (job / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(job / "bin"), prepend=":")
    command = ["sweep", *LONG, "seed=0,1", "--out", "out", "--slurm"]
    assert main(command) == 0
    variables = environment() | {"SLURM_JOB_ID": "7", "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "1"}
    (job / "slowly").touch()
    with subprocess.Popen(["bash", "out/slurm.sh"], env=variables) as task:
        until(lambda: list(job.glob("out/seed-1/checkpoints/*/step-*")) or task.poll() is not None)
        (job / "very_slowly").touch()
        task.send_signal(signal.SIGUSR2)
    assert (task.returncode, (job / "asked").read_text()) == (os.EX_TEMPFAIL, "show config\nrequeue 7_1\n")

    for name in ("slowly", "very_slowly"):
        (job / name).unlink()
    with started(job, "out", "seed-1", program=attempt.main) as task:  # forked to skip the imports
        assert task.wait() == 0
    assert [(row["state"], row["job"]) for row in rows()] == [("pending", ""), ("finished", "1")]
    assert main(command) == 0
    assert "runs=(\n    seed-0\n)" in (job / "out/slurm.sh").read_text()


def test_slurm_array_requests_resources_of_largest_run(job):
    options = ["--slurm", "--gpus-per-run", "8", "--parallel", "3", "--time", "60", "--out", "my 100% sweep"]
    assert main(["sweep", "small.yaml", "--workers", "2,4", "seed=0,1", *options]) == 0
    script = job / "my 100% sweep/slurm.sh"
    for option in ("array=0-3%3\n", "gpus-per-node=4\n", "cpus-per-task=16\n", "time=60\n", "mem="):
        assert f"\n#SBATCH --{option}" in script.read_text()
    assert "checkpoint_every: auto\n" in (script.parent / "jobs/seed-0_workers-2.yaml").read_text()
    shellcheck = Path(sys.executable).with_name("shellcheck")
    assert subprocess.run([shellcheck, "--severity=warning", script], check=False).returncode == 0


def test_copied_sweep_resumes_and_newer_format_version_is_rejected(job, capsys):
    shutil.copytree(ROOT / "tests/formats/sweep_1", "out")
    assert states("out/study.yaml") == {"good": "finished", "wild": "diverged", "later": "pending"}
    assert [listed.variant for listed in SweepFolder(job / "out").listed_runs()] == ["good", "wild"]
    (job / "out/sweep.json").write_text('{"format_version": 99}')
    assert main(["sweep", "out/study.yaml", "--out", "out", "--slurm"]) == 2
    assert "a later release of gosgd wrote it" in capsys.readouterr().err


WRITING_LOOP = """
import pathlib, torch

def main(worker, file, interval):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    model = worker.attach(model, optimizer)
    for _ in worker.steps():
        model(torch.ones(2)).backward()
        optimizer.step()
    pathlib.Path(file).write_text(f"{worker.seed} {interval}")
"""


@pytest.mark.slow
def test_references_follow_the_values_that_gosgd_chooses(job):
    Path("writing.py").write_text(WRITING_LOOP)
    Path("writing.yaml").write_text(
        "{name: base, exchange: {method: none}, train: {steps: 40},"
        " loop: {name: 'writing:main', file: '${run.dir}/own.txt', interval: '${run.eval_every}'}}"
    )
    train("writing.yaml", "seed=7")
    words = "writing.yaml", "seed=0,1"
    sweep(*words)
    written = {path.parent.name: path.read_text() for path in Path().rglob("own.txt")}
    assert written == {"base": "7 0", "seed-0": "0 2", "seed-1": "1 2"}
    assert len(Path("out/groups.csv").read_text().splitlines()) == 2, "the seeds form one group"
    Path("out").rename("moved")
    entries = SweepFolder(Path("moved")).assign(combinations(words[0], words[1:]))
    assert [entry.run.state().value for entry in entries] == ["finished"] * 2

    launchable = load("moved/launchable/seed-1.yaml", ["run.dir=elsewhere"], RunConfig).config
    assert (launchable.seed, launchable.loop.options()["file"]) == (1, "elsewhere/own.txt")
    assert main(["status", "moved"]) == 0
