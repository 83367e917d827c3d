"""DiLoCo jobs of two workers with two uneven FSDP shards each, and the checks that the CPU and GPU tests share."""

import json
from pathlib import Path

import torch
from safetensors.torch import load_file
from support.run_files import lines
from support.simulated_jobs import JOB

from gosgd.trainers.checkpoints import file_format

STREAMED = "tau: 4, blocks: 4, overlap_steps: 3"
SHARDED = "train.shard=2"


def words(method, *overrides):
    """Return the arguments of `gosgd train`. Worker 1 gets the signal $FAULT in step 12, after step 10's checkpoint."""
    job = {key: JOB[key] for key in JOB if key != "simulate"} | {"model": {"name": "mlp", "hidden": [65]}}
    path = Path("job.yaml").absolute()
    path.write_text(json.dumps(job))
    return [str(path), f"exchange={{method: {method}, {STREAMED}}}", "run.checkpoint_every=5", *overrides]


def results(run):
    losses = {line["step"]: torch.tensor(line["test_loss"]) for line in lines(run / "metrics.jsonl")}
    return load_file(run / "final/model.safetensors"), losses


def check_equals_unsharded(train):
    given = words("diloco, evaluate: global")
    whole, parts = train("whole", given), train("parts", [*given, SHARDED])
    torch.testing.assert_close(results(parts), results(whole), rtol=1e-5, atol=1e-6)


def check_resumes_bitwise(train, monkeypatch, method):
    given = words(f"{method}, compress: int4", SHARDED)
    undisturbed = train("undisturbed", given)
    monkeypatch.setenv("FAULT", "SIGKILL")
    killed = train("killed", given)
    assert "restart" in (killed / "events.jsonl").read_text()
    torch.testing.assert_close(results(killed), results(undisturbed), rtol=0, atol=0)

    _, state = file_format.read(max(killed.glob("checkpoints/worker-0/step-*.safetensors")))
    for shard, rows in zip(state["exchange"]["rule"], (33, 32), strict=True):
        blocks = [block for block in (shard, *shard["other_blocks"]) if block["state"]]
        errors = [call["error"] for block in blocks for _, call in block["compression"]["calls"].values()]
        assert shard["in_flight"]
        for vectors in (errors, *([block["state"][key] for block in blocks] for key in blocks[0]["state"])):
            assert sum(map(len, vectors)) == rows * (15 + 1) + 8 * (65 + 1)
