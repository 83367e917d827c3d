"""DiLoCo's quantized all-reduce and its checks. test_update_rules.py compares its outer optimizer with torch's."""

import numpy as np
import pytest
import torch
from torch import nn

import gosgd
from gosgd.launch.cli.main import main

M, D = 4, 1000
UPDATES = np.random.default_rng(0).normal(size=(M, D)) * np.logspace(-3, 0, D)
UPDATES[:, 128:256] = 0


class OneUpdate:
    def __init__(self, method, rank, options, device="cpu"):
        if device == "cuda":
            torch.cuda.set_device(rank % torch.cuda.device_count())
        self.model = nn.ParameterList([torch.zeros(D, device=device)])
        self.update = torch.tensor(UPDATES[rank], device=device).float()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1.0)
        self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)

    def step(self):
        (-self.model[0] @ self.update).backward()
        self.optimizer.step()
        return self.model[0].detach().cpu().numpy()

    def close(self):
        self.exchange.close()
        return self.exchange.stats()["sent_bytes"]


def test_the_momentum_is_stored_only_while_it_is_used():
    def mix(update):
        return update

    mix.peers = []
    state = gosgd.DiLoCo(1, 0).init(torch.zeros(1))
    assert state.keys() == {"x"}
    # Changes the momentum, as a resume with other options would.
    for momentum, expected in [(0, 1), (0.5, 2.5), (0.5, 4.25), (0, 5.25)]:
        rule = gosgd.DiLoCo(1, momentum)
        rule.workers = 1
        assert rule.exchange(state["x"] + 1, state, mix) == expected
        assert ("momentum" in state) == (momentum > 0)


def rounded(values, levels):
    scale = np.abs(values).max() / levels or 1
    return np.round(values / scale) * scale


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bits", "levels", "device"),
    [(4, 7, "cpu"), (8, 127, "cpu"), pytest.param(4, 7, "cuda", marks=pytest.mark.gpu(devices=M))],
)
def test_quantized_all_reduce_matches_numpy_and_sends_as_much_as_a_ring(team, bits, levels, device):
    expected = []
    for start in range(0, D, 128):
        owner, rows = start // 256, UPDATES[:, start : start + 128]
        terms = [row if rank == owner else rounded(row, levels) for rank, row in enumerate(rows)]
        expected.extend(rounded(np.mean(terms, 0), levels))
    options = {"schedule": "complete", "rule": gosgd.DiLoCo(1, 0, bits)}
    workers = team("matrix", M, options, worker=OneUpdate, device=device)
    weights = workers.ask("step")
    np.testing.assert_allclose(weights[0], expected, rtol=1e-5)
    np.testing.assert_array_equal(weights, [weights[0]] * M)
    assert workers.ask("close") == [2 * (M - 1) / M * 8 * (128 * bits / 8 + 4)] * M


@pytest.mark.parametrize("schedule", ["ring", "random_matching", "one_peer_exponential"])
def test_validate_rejects_diloco_on_an_incomplete_graph(schedule, capsys):
    exchange = f"exchange={{method: matrix, schedule: {schedule}, rule: 'gosgd:DiLoCo'}}"
    assert main(["validate", "digits", exchange, "run.workers=4"]) == 2
    assert "of 3 other workers as neighbours, expected all; set schedule: complete" in capsys.readouterr().err


@pytest.mark.parametrize(("option", "value"), [("outer_lr", 0), ("outer_momentum", 1), ("bits", 2)])
def test_diloco_rejects_invalid_options(option, value):
    with pytest.raises(ValueError, match=f"got {option}={value}, expected"):
        gosgd.DiLoCo(**{option: value})
