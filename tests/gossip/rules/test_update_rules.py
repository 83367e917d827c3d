"""Update rules on real workers match NumPy references in the papers' notation, resume, and detect mismatched calls."""

from functools import partial

import numpy as np
import pytest
import torch
from support import schedules
from support.remote_objects import RemoteError
from torch import nn

import gosgd
from gosgd.gossip.schedules import graphs

M, D, LR = 4, 21, 0.2
CURVATURE = np.random.default_rng(0).uniform(0.5, 1.5, (M, D))
CENTERS = np.random.default_rng(1).normal(size=(M, D))
START = np.random.default_rng(2).normal(size=D)
OPTIMUM = (CURVATURE * CENTERS).sum(0) / CURVATURE.sum(0)
RING = (np.eye(M) + np.roll(np.eye(M), 1, 0) + np.roll(np.eye(M), -1, 0)) / 3


class Quadratic:
    """A worker that minimizes its own quadratic in float64. The flat vector has padding between its two parameters."""

    def __init__(self, method, rank, options, device="cpu"):
        if device != "cpu":
            device = torch.device("cuda", rank % torch.cuda.device_count())
            torch.cuda.set_device(device)
        self.rank = rank
        self.model = nn.ParameterList([part.clone() for part in torch.tensor(START, device=device).split([6, 15])])
        self.model.register_buffer("statistic", torch.zeros(8, dtype=torch.float64, device=device))
        self.optimizer = torch.optim.SGD(self.model.parameters(), LR)
        self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        self.lines = []
        self.exchange.show = self.lines.append

    def descend(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            x = torch.cat([*self.model])
            (x.new_tensor(CURVATURE[self.rank]) * (x - x.new_tensor(CENTERS[self.rank])) ** 2 / 2).sum().backward()
            self.optimizer.step()
        return torch.cat([*self.model]).detach().cpu().numpy()

    def save(self, folder):
        torch.save([self.model.state_dict(), self.exchange.state_dict()], folder / str(self.rank))

    def resume(self, folder, steps):
        weights, state = torch.load(folder / str(self.rank))
        self.model.load_state_dict(weights)
        self.exchange.load_state_dict(state)
        self.exchange.start(steps)
        return self.lines

    def mixed_buffer(self):
        self.exchange.start()
        self.model.statistic.fill_(self.rank)
        self.descend(1)
        return float(self.model.statistic[0])

    def close(self):
        self.exchange.close()
        return self.exchange.stats()["sent_bytes"]


def gradients(x):
    return CURVATURE * (x - CENTERS)


def gradient_tracking(steps, matrix_of=lambda step: RING, tau=1):
    x = np.tile(START, (M, 1))
    y = gradients(x)
    for step in range(steps):
        new = x - LR * y
        if (step + 1) % tau == 0:
            new = matrix_of(step // tau) @ new
        x, y = new, matrix_of((step + 1) // tau) @ y + gradients(new) - gradients(x)
    return x


def choco(steps, compress, gamma):
    x, public = np.tile(START, (M, 1)), np.zeros((M, D))
    for _ in range(steps):
        x = x - LR * gradients(x)
        public = public + [compress(row) for row in x - public]
        x = x + gamma * np.array([sum(RING[i, j] * (public[j] - public[i]) for j in range(M)) for i in range(M)])
    return x


def fedprox(steps, tau, mu):
    server = START
    for _ in range(steps // tau):
        x = np.tile(server, (M, 1))
        for _ in range(tau):
            x = x - LR * (gradients(x) + mu * (x - server))
        server = x.mean(0)
    return np.tile(server, (M, 1))


def scaffold(steps, tau, global_lr):
    x, c, c_i = START, np.zeros(D), np.zeros((M, D))
    for _ in range(steps // tau):
        y = np.tile(x, (M, 1))
        for _ in range(tau):
            y = y - LR * (gradients(y) - c_i + c)
        new = c_i - c + (x - y) / (tau * LR)
        x, c, c_i = x + global_lr * (y - x).mean(0), c + (new - c_i).mean(0), new
    return np.tile(x, (M, 1))


def diloco(steps, tau, outer_lr, outer_momentum):
    x = torch.tensor(START)
    outer_optimizer = torch.optim.SGD([x], outer_lr, outer_momentum, nesterov=True)
    for _ in range(steps // tau):
        y = np.tile(x.numpy(), (M, 1))
        for _ in range(tau):
            y = y - LR * gradients(y)
        x.grad = x - torch.tensor(y.mean(0))
        outer_optimizer.step()
    return np.tile(x.numpy(), (M, 1))


VECTOR, PADDED, BUFFER = 8 * D, 8 * 24, 8 * 8
# Each case has the options, the expected weights after 12 steps, and a worker's bytes sent in the last 7 steps.
CASES = {
    "tracking": (
        {"schedule": "ring", "rule": "gosgd:GradientTracking"},
        gradient_tracking(12),
        7 * 2 * (VECTOR + PADDED + BUFFER),
    ),
    "tracking_on_a_function": (
        {"schedule": "random_matching", "tau": 3, "rule": gosgd.GradientTracking},
        gradient_tracking(12, lambda index: graphs.random_matching(index, M, 0), 3),
        7 * VECTOR + 3 * (PADDED + BUFFER),
    ),
    "sign": (
        {"schedule": "ring", "rule": gosgd.ChocoSign(0.3)},
        choco(12, lambda v: np.abs(v).sum() / D * np.sign(v), 0.3),
        7 * 2 * (3 + 8 + BUFFER),
    ),
    "top_k": (
        {"schedule": "ring", "rule": {"name": "gosgd:ChocoTopK", "gamma": 0.2, "fraction": 0.25}},
        choco(12, lambda v: v * (np.abs(v) >= np.sort(np.abs(v))[-5]), 0.2),
        7 * 2 * (5 * (8 + 4) + BUFFER),
    ),
    "fedprox": (
        {"schedule": "complete", "tau": 3, "rule": gosgd.FedProx(0.7)},
        fedprox(12, 3, 0.7),
        3 * 1.5 * (VECTOR + BUFFER),
    ),
    "diloco": (
        {"schedule": "complete", "tau": 3, "rule": "gosgd:DiLoCo"},
        diloco(12, 3, 0.7, 0.9),
        3 * 1.5 * (VECTOR + BUFFER),
    ),
    "scaffold": (
        {"schedule": "complete", "tau": 3, "rule": gosgd.Scaffold(1.2)},
        scaffold(12, 3, 1.2),
        3 * 1.5 * (2 * VECTOR + BUFFER),
    ),
}


def check_across_a_resume(team, folder, case, **arguments):
    options, expected, sent_bytes = CASES[case]
    first, second = (team("matrix", M, options, worker=Quadratic, **arguments) for _ in range(2))
    first.ask("descend", 5)
    first.ask("save", folder)
    assert second.ask("resume", folder, 5) == [[]] * M
    whole = first.ask("descend", 7)
    np.testing.assert_allclose(whole, expected, rtol=0, atol=1e-13)
    np.testing.assert_array_equal(second.ask("descend", 7), whole)
    assert second.ask("close") == [sent_bytes] * M


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
@pytest.mark.in_ci("tracking", "top_k", "fedprox", "diloco", "scaffold")
def test_rule_matches_numpy_reference_across_resume_and_counts_sent_bytes(team, tmp_path, case):
    check_across_a_resume(team, tmp_path, case)


@pytest.mark.gpu(devices=4)
@pytest.mark.parametrize(
    "case", ["sign", *(pytest.param(case, marks=pytest.mark.nightly) for case in ("scaffold", "top_k"))]
)
def test_update_rules_on_gpu_match_numpy_reference(team, tmp_path, stand_in_log, case):
    check_across_a_resume(team, tmp_path, case, device="cuda")
    assert not stand_in_log.events("race")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "tau", "is_exact"), [("UpdateRule", 1, False), ("GradientTracking", 1, True), ("Scaffold", 3, True)]
)
def test_drift_corrected_rules_reach_optimum_unlike_plain_mixing(team, rule, tau, is_exact):
    job = team("matrix", M, {"schedule": "ring", "tau": tau, "rule": f"gosgd:{rule}"}, worker=Quadratic)
    distance = np.abs(job.ask("descend", 120) - OPTIMUM).max()
    assert distance < 1e-6 if is_exact else distance > 0.1


def test_model_buffers_are_plainly_averaged_and_bypass_update_rule(team):
    job = team("matrix", 2, CASES["sign"][0], worker=Quadratic)
    assert job.ask("mixed_buffer") == [0.5, 0.5]


@pytest.mark.slow
def test_rule_state_is_reset_when_worker_count_or_topology_changes(team, tmp_path):
    options = CASES["sign"][0]
    first = team("matrix", 3, options, worker=Quadratic)
    first.ask("descend", 2)
    first.ask("save", tmp_path)
    for workers, changed in [(2, {}), (3, {"schedule": "star"})]:
        job = team("matrix", workers, options | changed, worker=Quadratic)
        assert "initialized again at step 2" in job.ask("resume", tmp_path, 2)[0][0]


class Disagrees(gosgd.UpdateRule):
    def __init__(self, how):
        self.how = how

    def differs(self, how):
        return (self.how, self.rank, self.step) == (how, 1, 1)

    def gradient(self, gradient, weights, state, mix):
        return mix(gradient) if self.differs("gradient") else gradient

    def exchange(self, weights, state, mix):
        mix(weights[: 2 if self.differs("shape") else 3])
        return weights if self.differs("fewer") else mix(weights)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "got"),
    [("gradient", r"mix\(float64\[21\]\) in"), ("shape", r"mix\(float64\[2\]\) in"), ("fewer", "the end of")],
    ids=["gradient", "shape", "fewer"],
)
def test_mismatched_averaging_calls_across_workers_raise(team, how, got):
    """Only worker 1 is sure to raise this error, since its failure cancels messages that a slow peer still needs."""
    job = team("matrix", 3, {"schedule": "complete", "rule": Disagrees(how)}, worker=Quadratic)
    for worker in job.workers:
        worker.begin("descend", 2)
    with pytest.raises(RemoteError, match=rf"got {got} `\w+` of step 1 on worker 1, but .* the same calls"):
        job.workers[1].answer()


@pytest.mark.slow
def test_averaging_with_peer_that_finished_training_raises(team):
    job = team("matrix", 2, CASES["sign"][0], worker=Quadratic)
    job.ask("descend", 1)
    job.workers[1].begin("close")
    with pytest.raises(RemoteError, match="but the end of the training on worker 1"):
        job.workers[0].ask("descend", 1)


@pytest.mark.slow
def test_update_rule_combined_with_push_sum_mixing_matrix_raises(team):
    job = team("matrix", 3, {"schedule": schedules.push, "rule": gosgd.UpdateRule}, worker=Quadratic)
    with pytest.raises(RemoteError, match="do not support push-sum"):
        job.ask("descend", 1)


class Profiled(Quadratic):
    def profiled_step(self):
        with torch.profiler.profile() as profile:
            self.descend(1)
        return {event.name for event in profile.events() if event.name.startswith(("c10d:", "gloo:"))}


def test_profile_omits_the_checks_that_outlive_a_step(team):
    """torch writes to freed memory if a gloo operation ends after the profiler that recorded its start has stopped."""
    schedule = partial(schedules.average_every, period=3)
    workers = team("matrix", 2, {"schedule": schedule, "rule": gosgd.FedProx(0.7)}, worker=Profiled)
    workers.ask("descend", 2)
    # This step has an exchange, and the next one does not.
    assert workers.ask("profiled_step") == [{"c10d::send", "c10d::recv_", "gloo:send", "gloo:recv"}] * 2
    assert workers.ask("profiled_step") == [set(), set()]
