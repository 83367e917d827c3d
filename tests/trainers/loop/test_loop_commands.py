"""A `loop` job works with the launchers and commands of other YAML jobs."""

from pathlib import Path

import pytest
import torch
from support import loops
from support.commands import main
from support.launching import start_torchrun, under_torchrun
from support.loop_jobs import SIMULATED, assert_same_weights, column, summary, train

import gosgd

pytestmark = pytest.mark.slow
EXAMPLES = Path(__file__).parents[3] / "examples"


def test_torchrun_and_a_restart_after_a_kill_give_the_same_weights():
    under_torchrun("loop.yaml", "run.dir=torchrun")
    train("killed", "loop.kill_at=9", "run.checkpoint_every=3")
    assert "restart_all" in column("killed/events.jsonl", "event")
    assert_same_weights("torchrun", "killed")


@pytest.mark.nightly
def test_a_collective_on_one_worker_ends_the_job_under_torchrun(tmp_path):
    loop = "loop={name: 'loops:faulty', mistake: collective}"
    with start_torchrun(tmp_path, "-m", "gosgd", "train", "loop.yaml", loop) as process:
        assert "on only one of the processes" in process.communicate()[1]
    assert process.returncode


def test_a_run_stops_early_and_its_best_model_can_be_loaded_and_continued(capfd):
    train("run", "train.monitor={metric: loss, mode: max, patience: 2}", "run.eval_every=2")
    assert (summary("run")["steps"], summary("run")["best"]["step"]) == (6, 2)
    with torch.no_grad():
        loss = loops.held_out_loss(gosgd.open_run("run").load_model(model=loops.network()))["loss"]
    assert loss.item() == pytest.approx(summary("run")["loss"])
    train("next", "train.init_from=run/best")
    assert column("next/metrics.jsonl", "test_loss")[0] == summary("run")["best"]["metrics"]["loss"]
    assert main(["status", "run"]) == 0
    assert main(["evaluate", "run"]) == 2
    assert "exist only while it runs" in capfd.readouterr().err


def test_a_sweep_tunes_an_option_of_the_function():
    Path("study.yaml").write_text("base: loop.yaml\ntune: {loop.lr: [0.00001, 0.1]}\n")
    Path("matplotlib.py").write_text("raise ImportError")  # plots would take longer than the sweep
    assert main(["sweep", "study.yaml", SIMULATED]) == 0
    options = [gosgd.open_run(file.parent).config["loop"] for file in Path().rglob("config.resolved.yaml")]
    runs = sorted((one["held_out"], one["lr"]) for one in options)
    assert runs == [("test", 0.1), ("validation", 0.00001), ("validation", 0.1)]


def test_tune_rejects_a_metric_without_a_direction_before_its_trials(capfd):
    Path("rewarded.py").write_text(
        "import torch\n"
        "def main(worker, lr=0.1, held_out='test'):\n"
        "    model = torch.nn.Linear(1, 1)\n"
        "    optimizer = torch.optim.SGD(model.parameters(), lr)\n"
        "    worker.attach(model, optimizer, evaluate=lambda model: {'reward': lr})\n"
        "    for _ in worker.steps():\n"
        "        model(torch.ones(1)).backward()\n"
        "        optimizer.step()\n"
    )
    Path("study.yaml").write_text("base: loop.yaml\ntune: {loop.lr: [0.01, 0.1]}\n")
    assert main(["sweep", "study.yaml", "loop={name: 'rewarded:main'}", "--workers=1"]) == 2
    assert "got the metrics [reward], expected loss or accuracy" in capfd.readouterr().err
    assert not list(Path("runs").iterdir())


def test_validate_explain_and_launch_do_not_call_the_function():
    job = ["loop.yaml", "loop={name: 'loops:faulty', mistake: no_steps}"]
    assert main(["validate", *job]) == 0
    assert main(["explain", *job, "--model-size", "1GB", "--hosts", "4", "--bandwidth", "1Gbit/s"]) == 0
    assert main(["launch", "slurm", *job, "--nodes", "2", "--gpus-per-node", "2", "--time", "1:00:00"]) == 0
    assert Path("runs/job/slurm.sh").is_file()


def test_gosgd_train_takes_a_function():
    def loop(worker, slope):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.3)
        model = worker.attach(model, optimizer, evaluate=lambda model: {"slope": model.weight})
        for _ in worker.steps():
            inputs = torch.randn(32, 1)
            optimizer.zero_grad()
            (model(inputs) - slope * inputs).square().mean().backward()
            optimizer.step()

    run = gosgd.train("loop.yaml", {"loop": {"name": loop, "slope": 3}})
    assert run.summary["slope"] == pytest.approx(3, abs=0.01)


@pytest.mark.parametrize(
    ("example", "metric"), [("gpt", "test_loss"), ("epochs", "test_loss"), ("gan", "test_radius_error")]
)
def test_an_example_learns(example, metric):
    Path("examples").symlink_to(EXAMPLES)
    train("run", "train.steps=30", "run.workers=2", "run.eval_at_start=true", job=f"examples/{example}_loop.yaml")
    first, last = column("run/metrics.jsonl", metric)
    assert last < 0.7 * first
