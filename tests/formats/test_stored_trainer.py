"""A Hugging Face Trainer resumes from an output folder of gosgd 0.2.0, which has one checkpoint per worker."""

import json
import os
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.commands import ROOT
from support.interpreters import torchrun

OUTPUT = Path(__file__).parent / "trainer_output"


@pytest.mark.slow
def test_a_trainer_resumes_with_the_checkpoints_of_all_workers(tmp_path, with_libraries):
    """Release 0.2.0 has written the folder, with `torchrun --nproc-per-node=2 trainer_variants.py begin`."""
    out = Path(shutil.copytree(OUTPUT, tmp_path / "out"))
    folders = [out / "checkpoint-10", out / "worker-1/checkpoint-10"]
    weights = [load_file(folder / "model.safetensors")["layer.weight"] for folder in folders]
    assert not torch.allclose(*weights)
    arguments = ["--standalone", "--nproc-per-node=2", str(ROOT / "tests/support/trainer_variants.py"), "resume"]
    with_libraries(tmp_path, torchrun, arguments, 0, {"PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "tests")])})
    results = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("found-*.json"))]
    for found, folder in zip(results, folders, strict=True):
        step, weight, moment = found["first"]
        assert step == 10
        torch.testing.assert_close(torch.tensor(weight), (weights[0] + weights[1]) / 2)
        assert moment == torch.load(folder / "optimizer.pt")["state"][0]["exp_avg"].tolist()
