"""Loggers in addition to the JSON lines files: TensorBoard, Weights & Biases, MLflow and custom functions."""

import contextlib
import json
import logging
import os
import signal
import subprocess
import sys
import threading
import time

import pytest
from support.commands import ROOT
from support.optional_software import need_package
from support.remote_objects import in_new_process, reaped
from support.wandb_files import wandb_records

from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files import loggers
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner

CALLS = []


def record(series, step, figures):
    CALLS.append((series, step, figures))


def record_slowly(series, step, figures):
    time.sleep(0.01)
    CALLS.append(step)


def fail(series, step, figures):
    raise KeyError("no such figure")


def write(tmp_path, steps, *names, overrides=()):
    """Log metrics of worker 0 and of the consensus model to `tmp_path/run`, and return the run directory."""
    loaded = load("digits", [f"run.loggers={json.dumps(names)}", *overrides], RunConfig)
    loggers.check_logger_names(loaded.config.run.loggers)
    directory = RunDirectory(tmp_path / "run")
    directory.prepare(loaded, workers=1)
    for series in ("worker-0", "consensus"):
        metrics = loggers.Metrics(tmp_path / f"{series}.jsonl", loggers.build(loaded.config, directory, series))
        for step in steps:
            metrics.write(step, {"loss": 1 / step, "exchange": {"mass": 0.5}, "skipped": None})
        metrics.close()
    directory.release()
    return directory


def test_loggers_receive_every_record_and_logger_failure_is_reported_once(tmp_path, caplog):
    CALLS.clear()
    with caplog.at_level(logging.WARNING, "gosgd"):
        directory = write(tmp_path, [1, 2], f"{__name__}:record", f"{__name__}:fail")
    figures = {1: {"loss": 1.0, "exchange/mass": 0.5}, 2: {"loss": 0.5, "exchange/mass": 0.5}}
    assert [(series, step, figures[step]) for series in ("worker-0", "consensus") for step in (1, 2)] == CALLS
    assert len(list(directory.tensorboard.glob("*/events*"))) == 2
    (first, _) = [record.message for record in caplog.records]
    assert first == f"logger {__name__}:fail has failed after step 1, training continues: KeyError: 'no such figure'"


def test_slow_logger_drops_records_instead_of_blocking(tmp_path, monkeypatch):
    CALLS.clear()
    monkeypatch.setattr(loggers, "_MAX_QUEUED_RECORDS", 3)
    began = time.monotonic()
    write(tmp_path, range(1, 100), f"{__name__}:record_slowly")
    assert CALLS[0] == 1 and len(CALLS) < 99
    assert time.monotonic() - began < 60


ENDED = threading.Event()


def stop_and_hang(series, step, figures):
    if step == 1:  # only once: a later signal could arrive after this test and end the test session
        os.kill(os.getpid(), signal.SIGTERM)
        ENDED.wait(300)


def test_hung_logger_does_not_block_graceful_shutdown(tmp_path, monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    options = [f"run.loggers=['{__name__}:stop_and_hang']", "run.grace_s=1", "run.log_every=1", "run.tensorboard=false"]
    loaded = load("digits", [*options, "train={steps: 1000000}"], RunConfig)
    directory = RunDirectory(tmp_path / "run")
    directory.prepare(loaded, workers=1)
    began = time.monotonic()
    assert not Runner(loaded.config, directory, Job.from_environment(), resume=False).work()
    assert time.monotonic() - began < 60
    ENDED.set()
    directory.release()


@contextlib.contextmanager
def offline(package, tmp_path, monkeypatch, **variables):
    """Yield a separate process for a logging package, with servers and telemetry disabled.

    These packages start threads and services that must not stay in the test process.
    """
    need_package(package)
    for name in [name for name in os.environ if name.startswith(("WANDB_", "MLFLOW_"))]:
        monkeypatch.delenv(name)
    variables |= {"HOME": str(tmp_path), "DO_NOT_TRACK": "true"}
    with reaped([in_new_process(Services, tmp_path, **variables)]) as (process,):
        process.answer()
        yield process


class Services:
    """Logs metrics with the real packages, and returns what they have stored."""

    def __init__(self, folder):
        self.folder = folder

    def wandb(self):
        import wandb

        directory = write(self.folder, [1, 2], "wandb")
        wandb.teardown()
        return directory.identity, {path.stem: wandb_records(path) for path in directory.path.glob("wandb/*/*.wandb")}

    def mlflow(self):
        from mlflow import MlflowClient

        for steps in ([1, 2], [3]):
            write(self.folder, steps, "mlflow")
        client = MlflowClient()
        found = []
        for run in client.search_runs([client.get_experiment_by_name("gosgd").experiment_id]):
            history = [(one.step, one.value) for one in client.get_metric_history(run.info.run_id, "exchange/mass")]
            found.append(
                run.data.to_dictionary() | {"name": run.info.run_name, "status": run.info.status, "history": history}
            )
        return found


@pytest.mark.slow
def test_wandb_uses_one_group_per_job_and_one_run_per_metric_series(tmp_path, monkeypatch):
    with offline("wandb", tmp_path, monkeypatch, WANDB_MODE="offline", WANDB_ERROR_REPORTING="false") as process:
        identity, runs = process.ask("wandb")
    assert len(runs) == 2
    for series in ("worker-0", "consensus"):
        run = runs[f"run-{identity}-{series}"]
        assert (run["name"], run["group"], run["config"]["exchange"]["method"]) == (series, "run", "gosgd")
        assert [(line["step"], line["loss"], line["exchange/mass"]) for line in run["history"]] == [
            (1, 1.0, 0.5),
            (2, 0.5, 0.5),
        ]


def test_wandb_sweep_uses_one_run_per_job(tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_SWEEP_ID", "sweep")
    lines = iter([loggers.MetricsRecord(1, 0.0, {"loss": 1.0})])
    loggers.wandb(RunDirectory(tmp_path), "worker-0", lines)
    assert next(lines).step == 1, "the worker has sent nothing"


@pytest.mark.slow
def test_resumed_job_continues_existing_mlflow_runs(tmp_path, monkeypatch):
    store = {"MLFLOW_TRACKING_URI": str(tmp_path / "mlflow"), "MLFLOW_ALLOW_FILE_STORE": "true"}
    with offline("mlflow", tmp_path, monkeypatch, MLFLOW_DISABLE_TELEMETRY="true", **store) as process:
        runs = process.ask("mlflow")
    assert sorted(run["name"] for run in runs) == ["run/consensus", "run/worker-0"]
    for run in runs:
        assert (run["status"], run["history"]) == ("FINISHED", [(1, 0.5), (2, 0.5), (3, 0.5)])
        assert (run["params"]["exchange.method"], run["tags"]["group"]) == ("gosgd", "run")


def test_metric_names_are_sanitized_for_mlflow():
    names = ["exchange/mass", "recall@5", "regularizers/l1:L1", "regularizers.0.layer_weights.features.*"]
    accepted = ["exchange/mass", "recall_5", "regularizers/l1_L1", "regularizers.0.layer_weights.features._"]
    assert [loggers.sanitize_mlflow_key(name) for name in names] == accepted


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("wand", "got unknown logger 'wand', expected tensorboard, wandb, mlflow or 'package.module:function'"),
        ("json:missing", "module 'json' has no 'missing'"),
        (f"{__name__}:test_metrics", "has no 'test_metrics'"),
        ("json:dumps", "logger 'json:dumps': too many positional arguments"),
    ],
)
def test_unknown_loggers_are_rejected(name, message):
    with pytest.raises(ValueError, match=message):
        loggers.check_logger_names([name])


def test_wandb_output_directory_is_not_mistaken_for_installed_package(tmp_path, monkeypatch):
    (tmp_path / "wandb").mkdir()
    monkeypatch.setattr(sys, "path", [str(tmp_path)])  # hides the real package, if it is installed
    monkeypatch.delitem(sys.modules, "wandb", raising=False)
    with pytest.raises(ValueError, match="logger 'wandb' needs a package: pip install wandb"):
        loggers.check_logger_names(["wandb"])


@pytest.mark.slow
def test_tensorboard_does_not_import_tensorflow(tmp_path, monkeypatch):
    """Importing TensorFlow takes seconds in every worker, and is not needed to write event files."""
    (tmp_path / "tensorflow.py").write_text("raise SystemExit('imported')\n")
    program = (
        "import sys, time; from pathlib import Path; from gosgd.trainers.run_files.loggers import "
        "MetricsRecord, tensorboard\n"
        "from gosgd.trainers.run_files.run_directory import RunDirectory\n"
        "tensorboard(RunDirectory(sys.argv[1]), 'worker-0', iter([MetricsRecord(1, time.time(), {'loss': 1.0})]))"
    )
    path = os.pathsep.join([str(tmp_path), str(ROOT)])
    subprocess.run([sys.executable, "-c", program, tmp_path], env=os.environ | {"PYTHONPATH": path}, check=True)
    assert [*(tmp_path / "tb" / "worker-0").iterdir()]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning:tensorboard")
def test_tensorboard_lists_the_hyperparameters_of_all_runs_with_their_metrics(tmp_path):
    from tensorboard.backend.event_processing import data_provider, plugin_event_multiplexer
    from tensorboard.plugins import base_plugin
    from tensorboard.plugins.hparams import hparams_plugin
    from werkzeug.test import Client

    write(tmp_path / "a", [1, 2])
    write(tmp_path / "b", [1, 4], overrides=["exchange={method: persyn, tau: 7}"])
    events = plugin_event_multiplexer.EventMultiplexer().AddRunsFromDirectory(str(tmp_path)).Reload()
    context = base_plugin.TBContext(data_provider=data_provider.MultiplexerDataProvider(events, str(tmp_path)))
    routes = hparams_plugin.HParamsPlugin(context).get_plugin_apps()
    columns = {info["name"] for info in Client(routes["/experiment"]).post(data="{}").json["hparamInfos"]}
    assert {"exchange.tau", "exchange.rho", "optimizer.lr", "seed"} <= columns
    request = json.dumps({"sliceSize": 10, "allowedStatuses": ["STATUS_UNKNOWN"]})
    losses = {
        row["hparams"]["exchange.method"]: metric["value"]
        for row in Client(routes["/session_groups"]).post(data=request).json["sessionGroups"]
        for metric in row["metricValues"]
        if metric["name"]["tag"] == "loss"
    }
    assert losses == {"gosgd": 0.5, "persyn": 0.25}
