"""Real workers with graph, file, function and push-sum topologies match NumPy, resume, and detect mismatches."""

import numpy as np
import pytest
import torch
from support import schedules
from support.remote_objects import RemoteError
from support.workers import Worker, replayed
from torch import nn

import gosgd
from gosgd.gossip.runtime.devices import transfer_pipeline
from gosgd.gossip.schedules import graphs, neighbour_exchange

M, D, STEPS, LR = 4, 64, 8, 0.3
TARGETS = np.random.default_rng(0).normal(size=(M, D))
BIASED = np.random.default_rng(1).dirichlet(np.ones(M), M)


class Descending(Worker):
    """Minimizes sum(log cosh(w - target)) in float64, using `attach`. The weights are sent in several chunks."""

    def __init__(self, method, rank, options, device="cpu", trace=None):
        neighbour_exchange.BUFFER_BYTES = 8 * 50
        transfer_pipeline._BUCKET_NUMEL_LIMITS = 50, 50
        transfer_pipeline._MIN_BYTES_IN_FLIGHT = 0
        if device != "cpu":
            device = torch.device("cuda", rank % torch.cuda.device_count())
            torch.cuda.set_device(device)
        self.weight = nn.Parameter(torch.zeros(D, dtype=torch.float64, device=device))
        self.target = torch.tensor(TARGETS[rank], device=device)
        self.optimizer = torch.optim.SGD([self.weight], LR)
        self.exchange = gosgd.attach(nn.ParameterList([self.weight]), self.optimizer, method=method, seed=3, **options)
        if trace:
            self.exchange.tracer.begin(trace, updates=True)

    def descend(self, steps):
        for _ in range(steps):
            self.weight.grad = (self.weight.detach() - self.target).tanh()
            self.optimizer.step()
        assert self.optimizer.param_groups[0]["lr"] == LR
        return self.vector()

    def vector(self):
        return self.weight.detach().cpu().numpy().copy()

    def consensus(self):
        return self.exchange.snapshots.consensus().vector.cpu().numpy()

    def masses(self):
        return {key: value for key, value in self.exchange.state_dict().items() if key != "center"}

    def load(self, weights, state):
        self.exchange.flat.vector.copy_(torch.from_numpy(weights[self.exchange.job.rank]))
        if state:
            self.exchange.load_state_dict(state)


def expected(matrices, workers=M):
    updates = [lambda weights: -LR * np.tanh(weights - TARGETS[:workers])] * STEPS
    return schedules.reference([matrices(step) for step in range(STEPS)], np.zeros((workers, D)), updates)


def assert_equal(actual, desired):
    np.testing.assert_allclose(actual, desired, rtol=0, atol=1e-13)


def in_turns(name, workers=M):
    matrices = np.reshape(graphs.PERIODIC_GRAPHS[name](workers), (-1, workers, workers))
    return lambda step: matrices[step % len(matrices)]


def one_peer(step):
    return (np.eye(M) + np.roll(np.eye(M), 2 ** (step // 3), 1)) / 2 if step % 3 == 2 else None


CASES = {
    "tau": ({"schedule": "one_peer_exponential", "tau": 3}, one_peer),
    "push_sum": ({"schedule": schedules.push}, lambda step: schedules.push(step, M)),
    "array": ({"schedule": BIASED}, lambda step: BIASED),
    "array_for_push_sum": ({"schedule": BIASED.T}, lambda step: BIASED.T),
    "option": ({"schedule": schedules.average_every, "period": 3}, lambda step: schedules.average_every(step, M, 3)),
    "random_matching": ({"schedule": "random_matching"}, lambda step: graphs.random_matching(step, M, 3)),
} | {name: ({"schedule": name}, in_turns(name)) for name in graphs.PERIODIC_GRAPHS}
IN_CI = ("tau", "push_sum", "array", "random_matching", "star")


def check_training(job, after, mean, trace):
    job.ask("start")
    for weights in after:
        assert_equal(job.ask("descend", 1), weights)
    job.ask("publish")
    assert_equal(job.workers[0].ask("consensus"), mean)
    assert_equal(job.last(job.ask("close")).ask("vector"), mean)
    assert max(one.relative for one in replayed(trace).deviations) < 1e-13


@pytest.mark.parametrize(
    "case", [one if one in IN_CI else pytest.param(one, marks=pytest.mark.nightly) for one in CASES]
)
@pytest.mark.slow
@pytest.mark.in_ci("push_sum", "random_matching", "star")
def test_real_workers_and_their_trace_replay_match_numpy_reference(team, tmp_path, case):
    options, matrices = CASES[case]
    check_training(team("matrix", M, options, worker=Descending, trace=tmp_path), *expected(matrices), tmp_path)


@pytest.mark.gpu(devices=3)
@pytest.mark.parametrize(("case", "workers"), [("push_sum", 3), ("base_graph", 3), ("push_sum", 4)])
def test_dedicated_and_shared_gpus_match_numpy_reference(team, tmp_path, stand_in_log, case, workers):
    matrices = in_turns(case, workers) if case == "base_graph" else lambda step: schedules.push(step, workers)
    job = team("matrix", workers, CASES[case][0], worker=Descending, trace=tmp_path, device="cuda")
    check_training(job, *expected(matrices, workers), tmp_path)
    assert not stand_in_log.events("race")


@pytest.mark.slow
@pytest.mark.parametrize(("case", "with_state"), [("push_sum", True), ("push_sum", False), ("tau", True)])
def test_resume_restores_schedule_position_and_push_sum_weights(team, case, with_state):
    options, matrices = CASES[case]
    first, second = (team("matrix", M, options, worker=Descending) for _ in range(2))
    first.ask("start")
    second.ask("load", first.ask("descend", 4), first.workers[0].ask("masses") if with_state else None)
    second.ask("start", 4)
    assert_equal(second.ask("descend", STEPS - 4), expected(matrices)[0][-1])


@pytest.mark.parametrize("differs", ["time", "edges", "entries"])
def test_mismatched_matrices_raise_with_step_number_instead_of_hanging(team, differs):
    job = team("matrix", 2, {"schedule": schedules.by_rank, "differs": differs}, worker=Descending)
    job.ask("start")
    job.workers[1].begin("descend", 4)
    with pytest.raises(RemoteError, match=r"step 3: got different matrices on the workers.*default_rng"):
        job.workers[0].ask("descend", 4)


def test_start_fails_when_matrix_files_differ_across_workers(team, tmp_path):
    file = tmp_path / "k.csv"
    file.write_text("0.5,0.5\n0.5,0.5")
    job = team("matrix", 2, {"schedule": file}, absent=[1], worker=Descending)
    file.write_text("0.6,0.4\n0.4,0.6")
    job.workers.append(job.run(1))
    job.workers[1].answer()
    with pytest.raises(RemoteError, match="expected the same schedule, tau, blocks and file"):
        job.ask("start")


def test_final_model_is_worker_mean_even_if_one_takes_extra_steps_after_last_sync(team):
    job = team("matrix", 2, {"schedule": schedules.average_every, "period": 5}, worker=Descending)
    job.ask("start")
    job.ask("descend", 5)
    job.workers[1].ask("descend", 3)
    mean = job.vectors().mean(0)
    assert_equal(job.last(job.ask("close")).ask("vector"), mean)


def nobody_listens_to_the_last(step, workers):
    matrix = np.eye(workers)
    matrix[-1] = 1 / workers
    return matrix


@pytest.mark.slow
def test_a_script_stops_at_its_start_if_fixed_matrices_keep_the_workers_apart(team):
    with pytest.raises(RemoteError, match=r"(?s)w2 never reach w1.*separate_models"):
        team("matrix", 2, {"schedule": nobody_listens_to_the_last(0, 2)}, worker=Descending).ask("descend", 1)


@pytest.mark.slow
def test_a_script_stops_at_its_end_if_a_function_has_kept_the_workers_apart(team):
    workers = team("matrix", 2, {"schedule": nobody_listens_to_the_last}, worker=Descending)
    workers.ask("descend", 20)
    with pytest.raises(RemoteError, match=r"(?s)in the first 20 steps: the weights of w2 never.*separate_models"):
        workers.ask("close")
