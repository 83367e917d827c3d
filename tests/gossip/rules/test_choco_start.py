"""CHOCO-SGD with each worker's public copy initialized to its weights."""

import numpy as np
import pytest
import torch
from support.commands import main
from support.stored_runs import STORED
from test_update_rules import LR, RING, START, M, Quadratic, gradients


class FromWeights(Quadratic):
    def begin(self, weights, steps):
        with torch.no_grad():
            for parameter, values in zip(self.model, torch.tensor(weights[self.rank]).split([6, 15]), strict=True):
                parameter.copy_(values)
        self.exchange.start(steps)


@pytest.mark.slow
@pytest.mark.parametrize("first_step", [0, 5], ids=["common weights", "resumed with different weights"])
def test_choco_sgd_with_estimates_initialized_from_weights_matches_numpy_reference(team, first_step):
    rule = {"name": "gosgd:ChocoSign", "start": "weights"}
    job = team("matrix", M, {"schedule": "ring", "rule": rule}, worker=FromWeights)
    x = public = START + first_step * np.arange(M)[:, None]
    job.ask("begin", x, first_step)
    for _ in range(6):
        x = x - LR * gradients(x)
        public = public + np.abs(x - public).mean(1, keepdims=True) * np.sign(x - public)
        x = x + 0.4 * (RING @ public - public)
    np.testing.assert_allclose(job.ask("descend", 6), x, rtol=0, atol=1e-13)


@pytest.mark.parametrize("start", ["zero", "weights"])
def test_warm_start_warns_if_choco_sgd_weight_estimates_are_initialized_to_zero(tmp_path, capsys, start):
    run = STORED / "9dc2b88/choco"
    settings = [
        f"train.init_from={run}",
        f"exchange.rule={{name: 'gosgd:ChocoSign', start: {start}}}",
        f"run.dir={tmp_path}/run",
    ]
    assert main(["train", str(run / "config.resolved.yaml"), *settings, "--dry-run"]) == 0
    assert ("add `start: weights`" in capsys.readouterr().err) == (start == "zero")
