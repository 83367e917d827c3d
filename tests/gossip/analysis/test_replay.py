"""The final weights of real processes equal the product of the recorded communication matrices."""

from io import FileIO

import numpy as np
import pytest
import torch
from support.remote_objects import until
from support.workers import make_model, replayed

import gosgd
from gosgd.gossip.analysis.replay import Replay, read_traces
from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.runtime.trace import TraceRecorder

METHODS = {
    "none": ("none", {}),
    "fully_sync": ("fully_sync", {}),
    "persyn": ("persyn", {"tau": 3}),
    "gosgd": ("gosgd", {"rho": 0.5}),
    "gosgd adaptive": ("gosgd", {"rho": 0.5, "peers": "adaptive"}),
    "matrix": ("matrix", {"schedule": "support.schedules:ring_and_center"}),
}


@pytest.mark.parametrize(("name", "kind"), [*((name, "batch_norm") for name in METHODS), ("gosgd", "mlp")])
@pytest.mark.slow
def test_replay_matches_final_weights_of_real_workers(team, tmp_path, name, kind):
    method, options = METHODS[name]
    job = team(method, 3, options, kind=kind, spread=1.0, trace=tmp_path)
    job.ask("start")
    job.ask("steps", 20, 0.1)
    last = job.last(job.ask("close"))
    replay = replayed(tmp_path)
    assert len(replay.deviations) == 3
    assert max(one.relative for one in replay.deviations) <= 1e-5
    assert replay.moves["update"] == 60
    row = f"{job.workers.index(last)}.0"
    np.testing.assert_allclose(replay.state[row], last.ask("vector"), rtol=1e-5, atol=1e-6)


@pytest.mark.slow
def test_replay_matches_blockwise_run_with_worker_restart(team, tmp_path):
    job = team("gosgd", 3, {"rho": 0.5, "blocks": 3}, trace=tmp_path)
    job.ask("start")
    job.ask("steps", 20, 0.1)
    job.workers[1].kill()
    job.workers[1] = job.run(1)
    job.workers[1].answer()
    job.workers[1].begin("start")
    until(lambda: job.workers[0].ask("steps", 1, 0.1) and job.workers[1].answered())
    job.workers[1].answer()
    job.ask("steps", 20, 0.1)
    assert job.audit().balanced
    job.last(job.ask("close"))
    assert job.audit().balanced
    replay = replayed(tmp_path)
    assert sorted(one.member for one in replay.deviations) == ["0.0", "1.1", "2.0"]
    assert max(one.relative for one in replay.deviations) <= 1e-5


def test_replay_deviates_when_a_merge_weight_is_altered(team, tmp_path):
    job = team("gosgd", 3, {"rho": 0.5}, trace=tmp_path)
    job.ask("start")
    for worker in 20 * job.workers:  # step in turn, so that workers differ and the merge weight matters
        worker.ask("steps", 1, 0.1)
    job.last(job.ask("close"))
    traces = read_traces(tmp_path)
    merges = [event for event in traces[0].events if event["do"] == "merge"]
    merges[len(merges) // 2]["weight"] *= 0.5
    replay = Replay(traces)
    replay.run()
    assert max(one.relative for one in replay.deviations) > 1e-4


def test_trace_with_missing_worker_is_rejected(team, tmp_path):
    job = team("gosgd", 2, {"rho": 1.0}, trace=tmp_path)
    job.ask("start")
    job.ask("steps", 5, 0.1)
    job.ask("close")
    (tmp_path / "0-0.jsonl").unlink()
    with pytest.raises(ValueError, match=r"worker 1\.0 waits to merge 0\.0>1#1; expected those of one complete job"):
        Replay(read_traces(tmp_path)).run()


def test_directory_without_traces_is_rejected(tmp_path):
    with pytest.raises(ValueError, match=r"without traces, expected a run with exchange\.trace"):
        read_traces(tmp_path)


@pytest.mark.parametrize(
    "text",
    ["{torn\n", '{"do": "begin", "member": [0, 0], "dimension": 2, "dtype": "float32"}\n'],
    ids=["a damaged line", "no vectors"],
)
def test_corrupt_trace_is_reported_with_its_file_name(tmp_path, text):
    (tmp_path / "0-0.jsonl").write_text(text)
    with pytest.raises(ValueError, match=r"0-0\.jsonl: is damaged"):
        read_traces(tmp_path)


def test_trace_with_object_dtype_is_rejected(tmp_path):
    """With an object dtype, NumPy would interpret the bytes of the file as pointers."""
    recorder = TraceRecorder(tmp_path, WorkerId(0, 0), False, {"dimension": 1, "dtype": "O"}, None)
    recorder.end(torch.zeros(2))
    with pytest.raises(ValueError, match="got vectors of object, expected floating-point numbers"):
        read_traces(tmp_path)


def test_record_rejects_exchange_that_cannot_be_replayed(monkeypatch, tmp_path):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    narrow = gosgd.build("none", make_model("mlp").bfloat16())
    with pytest.raises(ValueError, match=r"bfloat16 .*use float16, float32 or float64"):
        narrow.tracer.begin(tmp_path, updates=True)
    narrow.step()
    with pytest.raises(ValueError, match=r"the exchange had started \(at step 1\); begin a trace before"):
        narrow.tracer.begin(tmp_path, updates=True)
    narrow.close()
    assert not list(tmp_path.iterdir())


def test_recorder_stores_full_vector_despite_partial_writes(tmp_path):
    """Simulate the partial writes that occur with a vector larger than 2 GiB."""

    class Part(FileIO):
        def write(self, data):
            return super().write(data[:1000])

    recorder = TraceRecorder(tmp_path, WorkerId(0, 0), False, {}, None)
    recorder._vectors.close()
    recorder._vectors = Part(tmp_path / "0-0.vectors", "w")
    recorder.end(torch.arange(1000.0))
    assert np.array_equal(np.fromfile(tmp_path / "0-0.vectors", np.float32), np.arange(1000))
