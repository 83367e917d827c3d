"""A file in a newer format is rejected with a message that gives both versions, and is never skipped or modified."""

import json
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import save_file
from support.run_files import lines
from support.stored_runs import STORED, WITH_SERVER, contents, copy_of, json_of, newest_checkpoint

from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.parameter_server import snapshots
from gosgd.gossip.runtime.trace import TraceRecorder
from gosgd.launch.cli.main import main
from gosgd.trainers.checkpoints.selection import Checkpoints, find_common_step
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import CHECKPOINT, RUN_DIRECTORY, SNAPSHOT, SUMMARY, TRACE

PRESENT = {
    "run directory": RUN_DIRECTORY.version,
    "summary": SUMMARY.version,
    "trace": TRACE.version,
    "checkpoint": CHECKPOINT.label,
    "snapshot": SNAPSHOT.label,
}


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def newer_checkpoint(run):
    """Relabel the oldest checkpoint, which the next save would delete, as a newer format with unknown contents."""
    path = min((run / "checkpoints/worker-0").iterdir())
    save_file({"other": torch.ones(1)}, path, {"format": "gosgd checkpoint 17"})
    return path, 2


def newer_snapshot(run):
    path = run / "checkpoints/server/version-000000000001.safetensors"
    save_file({"other": torch.ones(1)}, path, {"format": "gosgd central variable 17"})
    return path, 2


def newer_trace(run):
    path = run / "trace/1-0.jsonl"
    path.write_text('{"format_version": 17}\nsomething else\n')
    return path, 4


def newer_summary(run):
    path = run / "final/summary.json"
    path.write_text('{"format_version": 17}')
    return path, 2


def newer_directory(run):
    path = run / "env.json"
    path.write_text(json.dumps(json_of(path) | {"format_version": 17}))
    with (run / "config.resolved.yaml").open("a") as file:
        file.write("key_of_the_future: 1\n")
    return path, RUN_DIRECTORY.version


RESUME = ["train", "run/config.resolved.yaml", "train.steps=20", "--resume", "auto"]
BY_RECIPE = ["train", "digits_downpour", "train.steps=20", "--resume", "run"]
REPLAY, REPORT, SAMPLE = ["replay", "run"], ["report", "run"], ["sample", "run", "text"]
ANALYZE = ["analyze", "run", "--only", "information", "--steps", "1"]
READERS = {
    newer_checkpoint: [RESUME, BY_RECIPE, ANALYZE],
    newer_snapshot: [RESUME, BY_RECIPE],
    newer_trace: [RESUME, BY_RECIPE, REPLAY],
    newer_summary: [RESUME, BY_RECIPE, REPORT, ANALYZE, SAMPLE],
    newer_directory: [RESUME, BY_RECIPE, REPLAY, REPORT, ANALYZE, SAMPLE, ["train", "--join", "run"]],
}


@pytest.mark.parametrize(
    ("make_newer", "command"),
    [
        pytest.param(make, command, id=f"{make.__name__}-{command[0]}-{Path(command[1]).name}")
        for make, commands in READERS.items()
        for command in commands
    ],
)
@pytest.mark.slow
def test_a_command_refuses_a_newer_file_and_changes_nothing(make_newer, command, capsys, caplog):
    run = copy_of("3d812c8/downpour")
    path, known = make_newer(run)
    before = contents(run)
    assert main(command) == 2
    error = capsys.readouterr().err
    assert str(path) in error
    assert f"format version 17, expected at most {known}" in error
    assert "damaged" not in error + caplog.text
    assert contents(run) == before


def test_a_worker_does_not_fall_back_to_an_older_checkpoint():
    run = copy_of("3d812c8/gosgd")
    path = newest_checkpoint(run, 0)
    path.write_bytes(path.read_bytes().replace(b"gosgd checkpoint 1", b"gosgd checkpoint 3"))
    own = Checkpoints(run / "checkpoints", 0)
    for read in (own.newest, lambda: own.read(12, 0), lambda: find_common_step(run / "checkpoints", 2)):
        with pytest.raises(UserError, match="format version 3, expected at most 2"):
            read()


def test_a_server_does_not_start_beside_a_newer_snapshot(caplog):
    run = copy_of("3d812c8/downpour")
    newer_snapshot(run)
    with pytest.raises(UserError, match="format version 17, expected at most 2"):
        snapshots.load_newest(run / "checkpoints/server", 1, 1)
    assert "checksum" not in caplog.text


def test_a_recorder_does_not_overwrite_a_newer_trace():
    run = copy_of("3d812c8/downpour")
    newer_trace(run)
    before = contents(run)
    with pytest.raises(UserError, match="format version 17, expected at most 4"):
        TraceRecorder(run / "trace", WorkerId(1, 0), False, {}, None)
    assert contents(run) == before


def test_a_run_of_each_present_format_is_kept():
    """Without a stored run in the current formats, the next format change would have no file to test its conversion."""
    runs = [STORED / name for name in WITH_SERVER]
    assert PRESENT in [versions_of(run) for run in runs]


def test_a_new_run_has_the_versions_of_all_its_formats():
    small = ["model={name: mlp, hidden: [2]}", "train.steps=5", "run.workers=1", "run.tensorboard=false"]
    assert main(["train", "digits_downpour", *small, "exchange.trace=events", "run.dir=new"]) == 0
    assert versions_of(Path("new")) == PRESENT


def versions_of(run):
    def label(path):
        with safe_open(path, "pt") as file:
            return file.metadata()["format"]

    return {
        "run directory": json_of(run / "env.json").get("format_version"),
        "summary": json_of(run / "final/summary.json").get("format_version"),
        "trace": lines(run / "trace/0-0.jsonl")[0].get("format_version"),
        "checkpoint": label(newest_checkpoint(run, 0)),
        "snapshot": label(max(run.glob("checkpoints/server/**/version-*"))),
    }
