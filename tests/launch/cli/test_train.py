"""`gosgd train`: all methods, torchrun, and custom components."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.commands import Command, main
from support.launching import environment, in_step, job_directories, processes, start_torchrun, under_torchrun
from support.run_files import lines

from gosgd import configs
from gosgd.launch.experiments.report.page import render_html
from gosgd.launch.experiments.report.run_reader import read_all
from gosgd.launch.jobs.load_config import read_run_config, resolve_run_dir
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.supervisor.progress import format_evaluation, format_summary
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory


def table_of(text: str) -> dict[str, str]:
    """Parse the final summary table into a mapping from label to value."""
    return dict(re.findall(r"^  (\S.*?)  +(\S.*)$", text, re.MULTILINE))


@pytest.mark.slow
@pytest.mark.parametrize("method", ["none", "gosgd", "persyn", "fully_sync"])
def test_two_workers_train_on_digits_with_every_method(job, capsys, method):
    options = {"gosgd": [in_step(50)], "persyn": ["exchange.tau=5"]}.get(method, [])
    assert main(["train", "small.yaml", f"exchange={{method: {method}}}", *options, f"run.dir={job}/run"]) == 0
    rows = table_of(capsys.readouterr().out)
    summary = json.loads((job / "run" / "final" / "summary.json").read_text())
    own_steps = [lines(job / "run" / "workers" / str(rank) / "metrics.jsonl")[-1]["step"] for rank in range(2)]
    assert sum(own_steps) in (120, 121) if method == "gosgd" else own_steps == [60, 60]
    assert (rows["method"], rows["workers"], rows["steps/worker"]) == (method, "2", "60")
    assert rows["run directory"] == f"{job}/run"
    assert not {"mass", "averaging weights", "lost in failures"} & rows.keys()
    assert summary["mass_total"] == (1.0 if method == "gosgd" else None)
    assert (summary["steps_total"], summary["interrupted"]) == (sum(own_steps), False)
    assert 0.4 < summary["accuracy"] <= 1
    assert rows["accuracy"] == f"{summary['accuracy']:.2%}"
    evaluated = {line["step"] for line in lines(job / "run" / "metrics.jsonl")}
    if method == "none":  # worker 0 may exit before worker 1 reaches an evaluation step
        evaluated |= {20, 40}
    assert evaluated == {20, 40, 60}
    if method in ("persyn", "fully_sync"):
        assert {line["workers"] for line in lines(job / "run" / "metrics.jsonl")} == {2}
    saved = [job / "run/checkpoints" / f"worker-{rank}" / f"step-{own_steps[rank]:09d}.safetensors" for rank in (0, 1)]
    assert all(path.exists() for path in saved)
    assert json.loads((job / "run" / "env.json").read_text())["workers"] == 2
    assert configs.load(job / "run" / "config.resolved.yaml", [], RunConfig).config.run.workers == 2
    assert not (job / "run" / "events.jsonl").exists()
    assert processes(job) == []
    assert job_directories() == []


LEAVES = """
import atexit, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from torch.utils.data import DataLoader
from gosgd.launch.process_setup import end_process

class Aborts:
    def __del__(self):
        print("taken down", flush=True)

kept = sys.kept = Aborts()
kept.pool = ThreadPoolExecutor()
kept.pool.submit(int).result()  # its thread stays
kept.batches = iter(DataLoader(range(1000), num_workers=2))
next(kept.batches)
atexit.register(print, "at the end")
threading.Thread(target=lambda: (time.sleep(0.2), print("a thread's work"))).start()
end_process(3)
"""


@pytest.mark.slow
def test_exiting_worker_joins_threads_and_runs_atexit_but_skips_interpreter_teardown():
    done = subprocess.run([sys.executable, "-c", LEAVES], stdout=subprocess.PIPE, text=True, check=False)
    assert (done.returncode, done.stdout.splitlines()) == (3, ["a thread's work", "at the end"])


@pytest.mark.parametrize("method", ["gosgd", "fully_sync"])
def test_train_command_completes_under_torchrun(job, method):
    out, _ = under_torchrun("small.yaml", f"exchange={{method: {method}}}", f"run.dir={job}/run")
    rows = table_of(out)
    assert (rows["method"], rows["workers"], rows["steps/worker"]) == (method, "2", "60")
    assert json.loads((job / "run" / "final" / "summary.json").read_text())["accuracy"] > 0.4
    assert configs.load(job / "run" / "config.resolved.yaml", [], RunConfig).config.run.workers == 2
    assert job_directories() == []


def test_launcher_options_are_rejected_under_torchrun(job, capsys, monkeypatch):
    for name, value in {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "2"}.items():
        monkeypatch.setenv(name, value)
    assert main(["train", "small.yaml", "--workers", "4"]) == 2
    assert (
        "--join and --workers cannot be used under torchrun or srun, which started 2 workers already; pass"
        in capsys.readouterr().err
    )


def test_modules_in_working_directory_do_not_shadow_gosgd_packages(job, capsys):
    """The working directory has the data and model code, and a folder with the name of a gosgd package."""
    (job / "trainers").mkdir()
    (job / "trainers" / "__init__.py").write_text("raise RuntimeError('the wrong trainers')\n")
    assert main(["train", "own.yaml", "train.steps=50", "--workers", "1", f"run.dir={job}/run"]) == 0
    assert table_of(capsys.readouterr().out)["steps/worker"] == "50"


def test_the_name_of_a_run_directory_may_begin_with_a_dash(job):
    assert main(["train", "small.yaml", "train.steps=5", "--workers", "1", "run.dir=-x"]) == 0


def contents(folder: Path) -> dict[Path, bytes]:
    """Return the contents of all files in a folder, by path."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.slow
def test_resuming_finished_run_leaves_its_files_unchanged(job, capsys):
    """The run is trained in runs/small, and then moved before it is resumed."""
    assert main(["train", "small.yaml", "train.steps=20"]) == 0
    moved = (job / "runs" / "small").rename(job / "moved")
    before, again = contents(moved), ["train", "moved/config.resolved.yaml", "--resume", "auto"]
    capsys.readouterr()
    assert main(again) == 0
    assert capsys.readouterr().out == "moved: the run is finished; raise train.steps to continue it\n"
    assert main([*again, "train.steps=40", "model.hidden=[17]"]) == 2
    assert "moved/checkpoints: got checkpoints of another model" in capsys.readouterr().err
    for path in moved.glob("checkpoints/*/*.safetensors"):
        path.write_bytes(b"damaged")
    damaged = contents(moved)
    assert main([*again, "train.steps=40"]) == 2
    assert "moved/checkpoints: none of the checkpoints can be read" in capsys.readouterr().err
    assert contents(moved) == damaged
    assert damaged.keys() == before.keys()
    assert not (job / "runs" / "small").exists()
    (job / "copied").mkdir()
    shutil.copy(moved / "config.resolved.yaml", job / "copied")
    assert main(["train", "copied/config.resolved.yaml", "--resume", "auto", "--dry-run"]) == 0
    assert capsys.readouterr().out.endswith("into runs/small\n")


@pytest.mark.slow
def test_nonempty_run_directory_is_rejected_again_after_torchrun_restart(job):
    assert main(["train", "small.yaml", "train.steps=20", "run.dir=run"]) == 0
    before = contents(job / "run")
    options = ["--max-restarts=1", "--monitor-interval=0.1"]
    with start_torchrun(job, *options, "-m", "gosgd", "train", "small.yaml", "run.dir=run") as process:
        _, err = process.communicate()
    assert (process.returncode, err.count("gosgd: run.dir: got run, which is not empty")) == (1, 2), err
    assert contents(job / "run") == before


@pytest.mark.slow
def test_torchrun_restart_succeeds_after_first_attempt_failed_on_missing_config(job, monkeypatch):
    """The config file is created only after the first attempt."""
    errors = job / "log" / "attempt" / "0" / "error.json"
    errors.parent.mkdir(parents=True)
    place = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "TORCHELASTIC_ERROR_FILE": str(errors)}
    codes = []
    for start in range(3):
        for name, value in (place | {"TORCHELASTIC_RESTART_COUNT": str(start)}).items():
            monkeypatch.setenv(name, value)
        codes.append(main(["train", "late.yaml", f"train.steps={10 + 10 * start}", "run.dir=run"]))
        shutil.copy("small.yaml", "late.yaml")
    assert codes == [2, 0, 0]


@pytest.mark.slow
def test_run_completion_is_measured_in_epochs_after_batch_size_change(job):
    def finished(*overrides):
        return make_plan(read_run_config("small.yaml", ["run.dir=run", *overrides]), "auto").is_finished()

    assert main(["train", "small.yaml", "run.dir=run", "train={epochs: 1}", "data.batch_size=128"]) == 0
    assert finished("train={epochs: 1}", "data.batch_size=64")
    assert not finished("train={epochs: 2}", "data.batch_size=256")


def test_copied_run_resumes_in_its_new_directory(job):
    """The copy's config still contains the path of the original run directory."""
    original = RunDirectory("long")
    original.prepare(read_run_config("small.yaml", ["run.dir=long"]), workers=2)
    original.release()
    shutil.copytree("long", "branch")
    copy = read_run_config("branch/config.resolved.yaml", [])
    assert [resolve_run_dir(copy, resume) for resume in ("auto", "branch")] == [Path("branch")] * 2


def test_rng_is_seeded_before_importing_module_named_in_override(job):
    (job / "own_split.py").write_text("import numpy as np\n\ndrawn = np.random.rand()\n\ndef points(): pass\n")
    read_run_config("small.yaml", ["data.name=own_split:points"])
    assert sys.modules["own_split"].drawn == np.random.RandomState(0).rand()


def test_dry_run_prints_plan_and_writes_no_files(job, capsys, monkeypatch):
    before = sorted(job.iterdir())
    assert main(["train", "small.yaml", "--workers", "4", "train={epochs: 2}", "--dry-run"]) == 0
    said = capsys.readouterr().out
    # 64·16 + 16 + 16·10 + 10 weights, each tensor padded to 64 bytes; 1,437 samples in batches of 32
    assert said.startswith("small: 4 workers, gosgd, 1,216 parameters, 24 steps each, ")
    assert re.search(r", [\d,]+ bytes of shared memory, into runs/small\n$", said)
    monkeypatch.setenv("HOME", "/home/maria")
    assert main(["train", "small.yaml", "run.dir=~/run", "--dry-run"]) == 0  # the shell does not expand this ~
    assert capsys.readouterr().out.endswith("into /home/maria/run\n")
    assert sorted(job.iterdir()) == before


def test_print_config_output_round_trips(job, capsys):
    assert main(["train", "small.yaml", "--print-config", "--workers", "3", "optimizer.momentum=0.9"]) == 0
    printed = capsys.readouterr().out
    (job / "again.yaml").write_text(printed)
    assert main(["train", "again.yaml", "--print-config"]) == 0
    assert capsys.readouterr().out == printed
    again = configs.load(job / "again.yaml", [], RunConfig).config
    assert (again.run.workers, again.optimizer.momentum) == (3, 0.9)
    assert again == configs.load(job / "small.yaml", ["run.workers=3", "optimizer.momentum=0.9"], RunConfig).config


@pytest.mark.parametrize("recipe", configs.recipes())
def test_every_recipe_is_valid(job, capsys, recipe):
    assert main(["validate", recipe]) == 0
    assert capsys.readouterr().out.endswith(f"{recipe}.yaml: valid\n")


def test_recipes_are_listed_and_copied_without_overwriting_files(job, capsys):
    assert main(["recipes", "list"]) == 0
    listed = capsys.readouterr().out
    assert [line.split()[0] for line in listed.splitlines()] == [*configs.recipes(), "stragglers"]
    assert main(["recipes", "copy", "digits"]) == 0
    assert (job / "digits.yaml").read_text() == configs.recipe_path("digits").read_text()
    assert main(["recipes", "copy", "digits"]) == 2
    assert "got digits.yaml, which exists already" in capsys.readouterr().err
    assert main(["recipes", "copy", "digits", "jobs/"]) == 2
    assert "got jobs/, which is not a folder" in capsys.readouterr().err
    assert main(["recipes", "copy", "digit"]) == 2
    assert "did you mean 'digits'" in capsys.readouterr().err


def test_help_and_recipe_list_do_not_import_torch(job):
    program = """
import sys
from gosgd.launch.cli.main import main
for words in (["--help"], ["train", "--help"], ["recipes", "--help"], ["validate", "--help"], ["--version"]):
    try:
        main(words)
    except SystemExit as stop:
        assert stop.code == 0
main(["recipes", "list"])
assert "torch" not in sys.modules
"""
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment(), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("example") >= 3


def test_infinite_loss_is_shown_in_summary_progress_bar_and_report(job, capsys):
    """After a single step the weights are huge, but still finite."""
    where = job / "run"
    assert (
        main(
            [
                "train",
                "small.yaml",
                "optimizer.lr=1e16",
                "model.hidden=[16, 16]",
                "train.steps=1",
                "--workers",
                "1",
                f"run.dir={where}",
            ]
        )
        == 0
    )
    assert table_of(capsys.readouterr().out)["loss"].startswith("not finite (diverged); lower optimizer.lr")
    assert re.fullmatch(
        r"test accuracy \d+\.\d\d%, loss not finite", format_evaluation(lines(where / "metrics.jsonl")[-1])
    )
    assert "run (diverged)" in render_html(read_all([where]), [])


def test_diverged_run_fails_without_restarting_or_saving_a_model(job, capsys):
    where = job / "run"
    assert main(["train", "small.yaml", "optimizer.lr=1e30", "--workers", "2", f"run.dir={where}"]) == 1
    assert re.search(r"gosgd: training has diverged: worker \d: parameter '.*' has exploded", capsys.readouterr().err)
    assert {event["event"] for event in lines(where / "events.jsonl")} == {"failure"}
    assert not list(where.rglob("*.safetensors"))


def test_summary_table_is_aligned_and_shows_dash_for_missing_metrics(tmp_path):
    figures = dict.fromkeys(("accuracy", "loss", "mass_total", "consensus_error"))
    known = {"method": "none", "workers": 2, "steps": 1500, "samples_per_second": 12345.6, "seconds": 3.21}
    title, *rows = format_summary(figures | known, tmp_path).splitlines()
    assert title == "consensus model on held-out data"
    assert table_of("\n".join(rows))["steps/worker"] == "1,500"
    assert table_of("\n".join(rows))["accuracy"] == "-"
    assert len({re.match(r"  \S.*?  +(?=\S)", row).end() for row in rows}) == 1


@pytest.mark.slow
def test_single_worker_runs_without_launcher_and_shows_progress_bar(job):
    """The terminal reports a width of 0 columns, as on some CI machines."""
    mine, theirs = os.openpty()
    place = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
    command = ["train", "own.yaml", "train.steps=400", f"run.dir={job}/run"]
    with Command(job, command, environment() | place, stderr=theirs) as process:
        os.close(theirs)
        shown = b""
        with contextlib.suppress(OSError):  # reading a pty raises this when the other end closes
            while text := os.read(mine, 4096):
                shown += text
        out, _ = process.communicate()
    os.close(mine)
    assert process.returncode == 0, shown.decode()
    *_, last = [line for line in shown.decode().splitlines() if " steps |" in line]
    assert last.startswith("400/400 steps |███████████| in ")
    assert len(last) < 80
    assert table_of(out)["workers"] == "1"
    assert job_directories() == []


SLOW_TEST_SET = """
import time
from gosgd.gossip.runtime import job
from parts import Points, linear

job.COLLECTIVE_TIMEOUT_S = 8.0  # seconds that a collective operation waits, instead of 300

class Slow(Points):
    left = 9

    def __getitems__(self, indices):
        if self.left and len(indices) == 1 and indices[0]:  # in the first evaluation, which the other worker waits for
            self.left -= 1
            time.sleep(1.0)
        return super().__getitems__(indices)

def points():
    return Points(512, 0), Slow(10, 1)
"""


@pytest.mark.slow
def test_evaluation_longer_than_collective_timeout_does_not_fail_job(job):
    (job / "slow.py").write_text(SLOW_TEST_SET)
    data = "data={name: 'slow:points', batch_size: 16, eval_batch_size: 1}"
    options = [data, "exchange={method: fully_sync}", "train.steps=3", "run.eval_every=2", "run.restarts=0"]
    assert main(["train", "own.yaml", *options, f"run.dir={job}/run"]) == 0
    assert [line["step"] for line in lines(job / "run" / "metrics.jsonl")] == [2, 3]
