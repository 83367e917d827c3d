"""The trainers of transformers and Lightning, and Accelerate, follow the job under `gosgd run`."""

import json
import os
import sys
import traceback
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.commands import ROOT, Command, environment, gosgd
from support.interpreters import having_imported, torchrun
from support.run_files import lines

SCRIPT = str(ROOT / "tests/support/trainer_scripts.py")
RUN = ["gosgd", "run", "--workers", "2", "--run-dir", "run"]
TORCHRUN = ["torchrun", "--standalone", "--nproc-per-node=2"]
JOBS = {
    "transformers-kill": [*RUN, SCRIPT, "transformers", "kill"],
    "lightning-kill": [*RUN, SCRIPT, "lightning", "kill"],
    "transformers-early": [*RUN, SCRIPT, "transformers", "early"],
    "lightning-early": [*RUN, SCRIPT, "lightning", "early"],
    "transformers-torchrun": [*TORCHRUN, SCRIPT, "transformers"],
    "lightning-torchrun": [*TORCHRUN, SCRIPT, "lightning"],
    "stream-run": [*RUN, SCRIPT, "stream"],
    "stream-torchrun": [*TORCHRUN, SCRIPT, "stream"],
    "accelerate": [*RUN, str(ROOT / "examples/accelerate_loop.py")],
}
LIBRARIES = ("accelerate", "lightning", "pytorch_lightning", "transformers.trainer")


def one_after_another(names):
    """Run the jobs in forks of this process, because the imports take longer than all of them."""
    for name in names:
        if not os.fork():
            try:
                Path(name).mkdir()
                os.chdir(name)
                output = os.open("output", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
                os.dup2(output, 1)
                os.dup2(output, 2)
                program, *arguments = JOBS[name]
                Path("code").write_text(str({"gosgd": gosgd, "torchrun": torchrun}[program](arguments)))
            except BaseException:
                traceback.print_exc()
            finally:
                sys.stdout.flush()
                os._exit(0)
        os.wait()
    return 0


def results(folder):
    assert (folder / "code").exists(), (folder / "output").read_text()
    assert (folder / "code").read_text() == "0", (folder / "output").read_text()
    return [json.loads(path.read_text()) for path in sorted(folder.glob("found-*.json"))]


def saved_weight(folder):
    if (folder / "saved").exists():
        return load_file(folder / "saved/model.safetensors")["layer.weight"].tolist()
    return torch.load(folder / "saved.ckpt")["state_dict"]["line.layer.weight"].tolist()


def check_complete_training(folder):
    first, second = results(folder)
    assert first["weight"] == second["weight"] == saved_weight(folder)
    assert (first["step"], second["step"]) == (80, 80)  # four epochs, as with DDP
    assert (first["rate"], second["rate"]) == (0, 0)
    evaluations = [int(step) for step in (folder / "evaluations").read_text().split()]
    assert evaluations == sorted(set(evaluations))  # each is made once
    assert set(evaluations) <= {20, 40, 60, 80}
    assert evaluations[-1] == 80


def check_early_stop(folder):
    first, second = results(folder)
    assert len((folder / "evaluations").read_text().split()) == 3
    assert first["best"] == second["best"]
    assert first["weight"] == second["weight"] == saved_weight(folder)
    assert len([line["test_loss"] for line in lines(folder / "run/metrics.jsonl")]) == 3


def check_stream(folder):
    first, second = results(folder)
    assert (first["seen"], second["seen"]) == ([*range(0, 16, 2)] * 2, [*range(1, 16, 2)] * 2)
    assert "torch.distributed.all_reduce, expected no collective operation: gossip workers" in first["error"]


@pytest.mark.usefixtures("job")
def test_trainers_follow_the_job(tmp_path):
    program = partial(having_imported, LIBRARIES, one_after_another)
    with Command(tmp_path, list(JOBS), environment(), program) as process:
        assert process.wait() == 0, process.output(1)
    for library in ("transformers", "lightning"):
        check_complete_training(tmp_path / f"{library}-kill")
        assert (tmp_path / f"{library}-kill/returned").exists()
        check_complete_training(tmp_path / f"{library}-torchrun")
        check_early_stop(tmp_path / f"{library}-early")
    early = tmp_path / "transformers-early"
    assert load_file(early / results(early)[0]["best"] / "model.safetensors")["layer.weight"].tolist() == saved_weight(
        early
    )
    check_stream(tmp_path / "stream-run")
    check_stream(tmp_path / "stream-torchrun")
    results(tmp_path / "accelerate")
    assert "consensus of 2 workers after 150 steps" in (tmp_path / "accelerate/output").read_text()
