"""The launcher's progress bar, loss display and worker notices."""

import pytest
from support.commands import main
from support.run_files import lines
from tqdm import tqdm

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.supervisor import progress
from gosgd.trainers import data as datasets
from gosgd.trainers import tasks
from gosgd.trainers.evaluation.held_out_metrics import evaluate
from gosgd.trainers.local_step.components import build_initial_model
from gosgd.trainers.run_files.loggers import Metrics


def test_progress_line_shows_mean_training_loss_of_current_job(job, capsys, monkeypatch):
    monkeypatch.setattr(progress, "_STATUS_LINE_INTERVAL_S", 0.0)
    plan = make_plan(read_run_config("small.yaml", []), "never")

    def write(rank, loss):
        metrics = Metrics(plan.directory.worker_folder(rank) / "metrics.jsonl")
        metrics.write(10, {"loss": loss})
        metrics.close()

    def line_after(*losses):
        for rank, loss in losses:
            write(rank, loss)
        shown.update()
        return capsys.readouterr().err

    write(0, 9.0)  # a loss from an earlier job
    directory = ShmDirectory.create(2, 2)
    try:
        with progress.ProgressBar(plan, directory) as shown:
            assert line_after() == "0 of 60 steps\n"
            assert line_after((0, 2.0), (1, 3.0)) == "0 of 60 steps, train loss 2.5000\n"
            assert line_after((0, 1.5), (0, 0.5)) == "0 of 60 steps, train loss 1.0000\n", "worker 1 has died"
            assert line_after((0, float("nan"))) == "0 of 60 steps, train loss not finite\n"
    finally:
        directory.remove()


@pytest.mark.slow
@pytest.mark.parametrize(
    "override",
    [
        "exchange.method=gosgd",
        "exchange={method: fully_sync}",
        "exchange={method: downpour}",
        "exchange={method: async_diloco}",
        "train.shard=2",
        "train.replicate=2",
    ],
)
@pytest.mark.in_ci("exchange.method=gosgd")
def test_initial_loss_is_evaluated_on_initial_weights(job, capsys, override):
    run = read_run_config("small.yaml", []).config
    data = datasets.build(run.data)
    expected = evaluate(tasks.build(None, data), build_initial_model(run, data, data.device), data.test_batches())[
        "loss"
    ]
    command = ["train", "small.yaml", override, "run.eval_at_start=true", "--resume=auto"]
    assert main(command) == 0
    (said,) = (line for line in capsys.readouterr().err.splitlines() if line.startswith("before the first step: test"))
    assert float(said.rpartition("loss ")[2]) == pytest.approx(expected, abs=1e-4)
    assert main([*command, "train.steps=70"]) == 0
    assert "before the first step" not in capsys.readouterr().err
    (first,) = (line for line in lines(job / "runs/small/metrics.jsonl") if line["step"] == 0)
    assert first["test_loss"] == pytest.approx(expected)


def test_every_notice_of_the_workers_is_shown_once(job, capsys):
    plan = make_plan(read_run_config("small.yaml", []), "never")
    plan.prepare_directory()
    plan.directory.add_notice("from the time before this launcher")
    notices = ["worker 1 gets no samples", "worker 1 gets samples again", "worker 1 gets no samples"]
    directory = ShmDirectory.create(2, 2)
    try:
        with progress.ProgressBar(plan, directory) as shown:
            for notice in notices[:2]:
                plan.directory.add_notice(notice)
            shown.update()
            plan.directory.add_notice(notices[2])
    finally:
        directory.remove()
        plan.directory.release()
    assert capsys.readouterr().err.splitlines() == notices


@pytest.mark.parametrize(("columns", "shown"), [(39, 0), (79, 3), (109, 4)])
def test_progress_bar_keeps_minimum_width_and_drops_overflowing_metrics(columns, shown):
    parts = ["12:34 left", "loss 0.1234", "test accuracy 98.61%", "12,345 samples/s", "test loss 0.0456"]
    line = tqdm.format_meter(1500, 3000, 1.0, columns, bar_format=progress.bar_format(1500, 3000, parts, columns))
    count, bar, metrics = line.split("|")
    assert (count, metrics.strip()) == ("1,500/3,000 steps ", ", ".join(parts[:shown]))
    assert len(bar) >= 10
    assert bar.count("█") == len(bar) // 2


@pytest.mark.parametrize("split", ["test", "validation"])
def test_an_evaluation_is_shown_with_its_split_and_step(split, job, capsys, monkeypatch):
    monkeypatch.setattr(progress, "_STATUS_LINE_INTERVAL_S", 0.0)
    monkeypatch.setattr(progress, "_REFRESH_INTERVAL_S", 0.0)
    plan = make_plan(read_run_config("small.yaml", [f"data.held_out={split}"]), "never")
    plan.directory.path.mkdir(parents=True)

    def line_at(step, evaluated_at):
        metrics = Metrics(plan.directory.metrics)
        metrics.write(evaluated_at, {"test_accuracy": 0.5})
        metrics.close()
        monkeypatch.setattr(shown, "_position", lambda: 2 * step)
        shown.update()
        return capsys.readouterr().err.splitlines()[-1]

    directory = ShmDirectory.create(2, 2)
    try:
        with progress.ProgressBar(plan, directory) as shown:
            assert line_at(10, evaluated_at=0) == "10 of 60 steps"
            assert line_at(30, evaluated_at=20) == f"30 of 60 steps, {split} accuracy 50.00%, evaluated at step 20"
            assert line_at(60, evaluated_at=40) == "60 of 60 steps"
            assert line_at(60, evaluated_at=60) == f"60 of 60 steps, {split} accuracy 50.00%"
    finally:
        directory.remove()
