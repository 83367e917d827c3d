"""Stored runs of all releases resume where they ended."""

import dataclasses
import functools
import os
import runpy
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.interpreters import FORKING_SUBPROCESS
from support.run_files import lines
from support.stored_runs import LOOP_RUNS, RUNS, STORED, WITH_SERVER, copy_of, json_of, newest_checkpoint, stored_center

import gosgd
from gosgd.gossip.analysis import replay
from gosgd.gossip.communication.parameter_server import snapshots
from gosgd.launch.cli.main import main
from gosgd.launch.workers import group_processes
from gosgd.trainers.checkpoints.file_format import read, read_metadata
from gosgd.trainers.checkpoints.selection import Checkpoints
from gosgd.trainers.trainer import Trainer

STEPS = 16
WITH_RULES = ("/rule", "/choco", "/merge", "/p2p", "/diloco_4_bits")
COMPRESSED = ["6aef368/modulo_matrix", "6aef368/diloco_int2", "6aef368/diloco_sign"]
IN_FLIGHT = ("/overlap", "/blocks", "/streamed", "/streamed_persyn", "/int8", "/modulo", *COMPRESSED)
UNTRACED = [name for name in RUNS if name.endswith(("/async_diloco", "/balanced_sync", *WITH_RULES, *IN_FLIGHT))]
"""Stored runs whose methods cannot record a trace."""
REPLICATED = "3425efa/replicated"
SHARDED = "directory_11/diloco_fsdp"
WITH_PACKET_IN_TRANSIT = "directory_11/async_diloco"
"""A stored run in which worker 0 has the newest checkpoint, which lacks the last packet of worker 1."""
STREAMED = ["directory_10/streamed", "61306f0/streamed", "61306f0/streamed_persyn"]


@pytest.fixture(autouse=True)
def first_steps(tmp_path, monkeypatch):
    """Make each forked worker save its weights, optimizer state and regularizer state before its first step."""
    monkeypatch.chdir(tmp_path)

    def observed(self, step):
        if (
            not hasattr(self.bare_model, "reshard")
            and not (file := tmp_path / f"first-{os.environ['RANK']}.pt").exists()
        ):
            weights = torch.cat([weight.detach().flatten() for weight in self.bare_model.parameters()])
            torch.save(self.worker._loop.state.state_dict() | {"weights": weights}, file)
        step(self)

    monkeypatch.setattr(Trainer, "step", functools.partialmethod(observed, Trainer.step))


def resume(run):
    """Resume the run up to STEPS, and return the new traces."""
    more = [f"train.steps={STEPS}", "exchange.trace=updates"]
    assert main(["train", str(run / "config.resolved.yaml"), *more, "--resume", "auto"]) == 0
    return replay.read_traces(run / "trace")


def vector_of(trace, do):
    return torch.tensor(next(event["vector"] for event in trace.events if event["do"] == do))


def weights_in(checkpoint):
    """Return a checkpoint's flat vector, followed by the `exchange.local` layers that are stored separately."""
    layers = [one.flatten().float() for name, one in checkpoint.items() if name.startswith("model.tensors.")]
    return torch.cat([checkpoint["vector"], *layers])


def assert_same_state(stored, rank):
    """Check that a worker's optimizer and regularizer tensors before its first step match its checkpoint."""
    first = torch.load(f"first-{rank}.pt")
    found = {
        f"local.optimizer.state.{index}.{name}": value
        for index, state in first["optimizer"]["state"].items()
        for name, value in state.items()
    }
    for index, state in enumerate(first["regularizers"]):
        found |= {f"local.regularizers.{index}.{name}": value for name, value in state.items()}
    expected = {name: stored[name] for name in stored if name.startswith(("local.optimizer.", "local.regularizers."))}
    assert expected
    torch.testing.assert_close({name: found[name] for name in expected}, expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in RUNS if name not in [*UNTRACED, REPLICATED, SHARDED]])
@pytest.mark.in_ci(
    "8fae1bd/*",
    "8466932/*",
    "fe1f08b/shards",
    "fe1f08b/table",
    "6aef368/gosgd",
    "3d812c8/downpour",
    "3d812c8/gpt",
    "9*/simulated",
)
def test_a_run_continues_with_its_weights_optimizer_step_mass_and_central_variable(name):
    run = copy_of(name)
    files = [newest_checkpoint(run, rank) for rank in (0, 1)]
    steps, stored = [read_metadata(file).step for file in files], [load_file(file) for file in files]
    center = stored_center(run)[1] if name in WITH_SERVER else stored[0].get("exchange.center")
    stored = [{key: tensor.clone() for key, tensor in one.items()} for one in stored]
    earlier_lines = lines(run / "workers/0/metrics.jsonl")

    traces = resume(run)

    for rank, trace in enumerate(traces):
        assert trace.events[0]["step"] == steps[rank]
        if not ("downpour" in name and steps[rank] % 5 == 0):  # at these steps, Downpour begins with a fetch
            assert torch.equal(vector_of(trace, "place"), stored[rank]["vector"])
        if Path(f"first-{rank}.pt").exists():  # with `stop: total`, the other worker may have taken all steps
            assert_same_state(stored[rank], rank)
    if center is not None:
        assert torch.equal(vector_of(traces[0], "center"), center)
    positions = [event["job_step"] for trace in traces for event in trace.events if event["do"] == "update"]
    assert 11 <= min(positions) <= 12, "the learning rate continues"
    assert 8 <= len(positions) <= 11, "only the missing steps are made"
    summary = json_of(run / "final/summary.json")
    assert (summary["steps"], summary["job"]) == (STEPS, 1)
    assert summary["mass_total"] == (1 if summary["method"] == "gosgd" else None)
    assert lines(run / "workers/0/metrics.jsonl")[: len(earlier_lines)] == earlier_lines


@pytest.mark.slow
@pytest.mark.parametrize("name", UNTRACED)
@pytest.mark.in_ci(
    "*/async_diloco",
    "*/balanced_sync",
    "*/blocks",
    "*/merge",
    "*/int8",
    "*/p2p",
    "*/modulo",
    "*/choco",
    "*/rule",
    "directory_9/overlap",
    "directory_10/streamed",
)
def test_a_run_without_a_trace_continues_with_its_weights_optimizers_and_step(name, capsys):
    run = copy_of(name)
    had_no_rule = name.endswith("/async_diloco") and "orthogonalize" not in (run / "config.resolved.yaml").read_text()
    stored = [{key: one.clone() for key, one in load_file(newest_checkpoint(run, rank)).items()} for rank in (0, 1)]

    assert main(["train", str(run / "config.resolved.yaml"), f"train.steps={STEPS}", "--resume", "auto"]) == 0

    trained = [rank for rank in (0, 1) if Path(f"first-{rank}.pt").exists()]
    for rank in trained:
        assert_same_state(stored[rank], rank)
    # The worker that begins later may have received a packet before its first step.
    first = [torch.load(f"first-{rank}.pt")["weights"] for rank in trained]
    if name == WITH_PACKET_IN_TRANSIT:
        # The checkpoints differ by that packet and a smaller local update. Applying the packet twice or not at all
        # would give a relative error of 1.
        without, with_it = (one["vector"][:16] for one in stored)  # later layers are shifted by padding
        assert any(0 < (weights[:16] - with_it).norm() / (without - with_it).norm() < 0.3 for weights in first)
    else:
        assert any(torch.isin(weights, weights_in(one)).all() for weights in first for one in stored)
    summary = json_of(run / "final/summary.json")
    assert (summary["steps"], summary["job"]) == (STEPS, 1)
    assert summary["mass_total"] == (1 if summary["method"] == "gosgd" else None)
    made = sum(read_metadata(newest_checkpoint(run, rank)).step for rank in (0, 1))
    assert 2 * STEPS <= made <= 2 * STEPS + 3, "only the missing steps are made"
    output = "".join(capsys.readouterr())
    assert "initialized again" not in output, "an update rule keeps its state"
    assert "overlapped exchange" not in output, "a transfer in flight is kept"
    if had_no_rule:
        assert "orthogonalize: false" in (run / "config.resolved.yaml").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["3425efa/overlap", *STREAMED, *COMPRESSED, "61306f0/diloco_4_bits", REPLICATED, SHARDED]
)
@pytest.mark.filterwarnings("ignore:FSDP2-wrapped module")
def test_a_deterministic_run_resumes_from_step_8_to_the_final_model_of_its_release(name, monkeypatch):
    """These checkpoints contain overlapped exchanges in flight, or were saved between two exchanges."""
    monkeypatch.setattr(group_processes, "subprocess", FORKING_SUBPROCESS)
    run = copy_of(name)
    for file in run.glob("checkpoints/*/step-000000012*"):
        file.unlink()
    released = (run / "final").rename("released")
    stored = {key: tensor.clone() for key, tensor in load_file(newest_checkpoint(run, 0)).items()}
    assert main(["train", str(run / "config.resolved.yaml"), "--resume", "auto"]) == 0
    if name != SHARDED:  # when sharded, each process has only part of the state
        assert_same_state(stored, 0)
    # The stored run may come from a CPU that rounds differently.
    torch.testing.assert_close(
        load_file(run / "final/model.safetensors"), load_file(released / "model.safetensors"), rtol=1e-4, atol=1e-5
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", LOOP_RUNS)
def test_a_loop_opens_from_its_checkpoints_and_resumes_from_step_8_to_its_final_model(name):
    run = copy_of(name)
    released = load_file((run / "final").rename("released") / "model.safetensors")
    model = gosgd.open_run(run).load_model(model=torch.nn.ModuleList(runpy.run_path("stored_loop.py")["modules"]()))
    torch.testing.assert_close(dict(model.state_dict()), released)
    for file in run.glob("checkpoints/*/step-000000012*"):
        file.unlink()
    assert "exchange.rule.remainder" in load_file(newest_checkpoint(run, 0))
    assert main(["train", str(run / "config.resolved.yaml"), "--resume", "auto"]) == 0
    torch.testing.assert_close(load_file(run / "final/model.safetensors"), released)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["1bba1c5/loop", *(f"directory_{version}/loop_in_epochs" for version in (12, 13, 14))])
def test_a_stopped_loop_resumes_its_batches_scheduler_and_state_and_ends_like_an_undisturbed_one(name):
    run = copy_of(f"{name}_stopped")
    assert newest_checkpoint(run, 0).stem == "step-000000004"
    assert main(["train", str(run / "config.resolved.yaml"), "--resume", "auto"]) == 0
    undisturbed = load_file(STORED / f"{name}_undisturbed/final/model.safetensors")
    torch.testing.assert_close(load_file(run / "final/model.safetensors"), undisturbed)


@pytest.mark.slow
def test_each_worker_resumes_with_its_personal_layers():
    run = copy_of("9dc2b88/personal")
    heads = [load_file(run / f"final/local/worker-{rank}.safetensors") for rank in (0, 1)]
    heads = [head["head.classifier.weight"].clone() for head in heads]
    resume(run)
    for rank in (0, 1):
        weights = torch.load(f"first-{rank}.pt")["weights"]
        assert [bool(torch.isin(head, weights).all()) for head in heads] == [rank == 0, rank == 1]


@pytest.mark.slow
def test_the_best_model_survives_a_resume():
    run = copy_of("9dc2b88/best")
    best, weights = json_of(run / "final/summary.json")["best"], (run / "best/model.safetensors").read_bytes()
    resume(run)
    assert json_of(run / "final/summary.json")["best"].items() >= best.items()
    assert (run / "best/model.safetensors").read_bytes() == weights


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in WITH_SERVER if name.startswith("8fae1bd")])
def test_a_snapshot_in_parts_is_used_if_it_is_newer_than_the_checkpoints(name):
    """Simulate a job that was killed after the sharded server's snapshot, but before the workers' last checkpoints."""
    run = copy_of(name)
    version, center = stored_center(run)
    center = center.clone()
    for rank in (0, 1):
        newest_checkpoint(run, rank).unlink()
    (run / "final/summary.json").unlink()
    traces = resume(run)
    assert torch.equal(vector_of(traces[0], "center"), center)
    about = read_metadata(newest_checkpoint(run, 0))
    moves = sum("at" in event for trace in traces for event in trace.events)
    assert (
        snapshots.load_newest(run / "checkpoints/server", about.dimension, about.fingerprint).version == version + moves
    )


@pytest.mark.slow
def test_without_a_snapshot_the_newest_central_variable_of_the_checkpoints_is_used():
    run = copy_of("8fae1bd/downpour")
    shutil.rmtree(run / "checkpoints/server")
    newest_checkpoint(run, 0).unlink()
    center = load_file(newest_checkpoint(run, 1))["exchange.center"].clone()
    assert not torch.equal(load_file(newest_checkpoint(run, 0))["exchange.center"], center)
    assert torch.equal(vector_of(resume(run)[0], "center"), center)


def test_a_snapshot_with_a_damaged_part_is_skipped_with_a_warning(caplog):
    run = copy_of("8fae1bd/downpour_sharded")
    about, server = read_metadata(newest_checkpoint(run, 0)), run / "checkpoints/server"
    (part,) = server.glob("part-1-of-2/*")
    part.write_bytes(part.read_bytes()[:-4] + b"1234")
    assert snapshots.load_newest(server, about.dimension, about.fingerprint) is None
    assert f"{part} is skipped: its checksum is wrong" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("name", ["8fae1bd/gosgd", "8fae1bd/gosgd_total", "3d812c8/gosgd"])
def test_a_finished_run_is_not_trained_again(name, capsys):
    run = copy_of(name)
    assert main(["train", str(run / "config.resolved.yaml"), "--resume", "auto"]) == 0
    assert "the run is finished" in capsys.readouterr().out


def test_a_snapshot_of_a_later_job_replaces_the_parts_even_if_it_has_fewer_moves():
    """When commit 3d812c8 resumed such a run, it ignored the sharded snapshot and counted the updates from 0 again."""
    run = copy_of("8fae1bd/downpour")
    about, server = read_metadata(newest_checkpoint(run, 0)), run / "checkpoints/server"
    parts = snapshots.load_newest(server, about.dimension, about.fingerprint)
    snapshots.write(server, parts._replace(version=2))
    assert snapshots.load_newest(server, about.dimension, about.fingerprint).version == 2 < parts.version


def test_a_slow_worker_of_the_first_release_continues_from_its_own_checkpoint():
    """A low step count must not be taken to mean that the worker left the job early."""
    folder = copy_of("8fae1bd/gosgd_total") / "checkpoints"
    about, state = read(newest_checkpoint(folder.parent, 1))
    assert Checkpoints(folder, 1).save(dataclasses.replace(about, step=1000), state)
    assert Checkpoints(folder, 0).newest()[0].worker == 0
