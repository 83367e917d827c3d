"""`overlap_steps` on real workers matches a float64 reference, runs in the background, and survives checkpointing."""

import copy

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.remote_objects import RemoteError, ask_all
from torch import nn

import gosgd
from gosgd.gossip.analysis.expected_error import expected_error_curve, steady_state_error
from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.gossip.runtime.devices import transfer_pipeline

M, D, LR = 3, 21, 0.2
CURVATURE = np.random.default_rng(0).uniform(0.5, 1.5, (M, D))
CENTERS = np.random.default_rng(1).normal(size=(M, D))
COMPLETE = np.full((M, M), 1 / M)
CYCLE = (np.eye(M) + np.roll(np.eye(M), 1, 0)) / 2
PUSH = np.array([[1 / 3, 0, 1 / 2], [1 / 3, 1 / 2, 0], [1 / 3, 1 / 2, 1 / 2]])


def varying(step, workers):
    return [CYCLE, PUSH, None, COMPLETE, PUSH][step % 5]


CASES = {
    "persyn": ("persyn", {"tau": 3, "overlap_steps": 2}, lambda index: COMPLETE),
    "every step": ("matrix", {"schedule": CYCLE, "tau": 1, "overlap_steps": 1}, lambda index: CYCLE),
    "all-reduce": ("matrix", {"schedule": "complete", "tau": 2.5, "overlap_steps": 2}, lambda index: COMPLETE),
    "push-sum": ("matrix", {"schedule": PUSH, "tau": 3, "overlap_steps": 1}, lambda index: PUSH),
    "function": ("matrix", {"schedule": varying, "tau": 2, "overlap_steps": 2}, lambda index: varying(index, M)),
}


def reference(case, steps, update=lambda step, w: -LR * CURVATURE * (w - CENTERS), dimension=D):
    """Return the de-biased weights after each step, and their final mean. The last column of x is the push-sum mass."""
    _, options, matrix_of = CASES[case]
    x, corrections, history = np.hstack([np.zeros((M, dimension)), np.ones((M, 1))]), {}, []
    for step in range(1, steps + 1):
        x[:, :-1] += update(step - 1, x[:, :-1] / x[:, -1:])
        x += corrections.pop(step, 0)
        rounds = int(step // options["tau"])
        if rounds > (step - 1) // options["tau"] and (matrix := matrix_of(rounds - 1)) is not None:
            corrections[step + options["overlap_steps"]] = matrix @ x - x
        history.append(x[:, :-1] / x[:, -1:])
    return np.array(history), x[:, :-1].mean(0)


class Quadratic:
    """A worker that minimizes a quadratic. Its flat vector has four buckets, one with both parameters and buffers."""

    def __init__(self, method, rank, options, device="cpu", gpus=M):
        transfer_pipeline._BUCKET_NUMEL_LIMITS = 11, 11
        transfer_pipeline._MIN_BYTES_IN_FLIGHT = 0
        if device != "cpu":
            torch.cuda.set_device(rank % gpus)
        self.rank, self.lines = rank, []
        self.model = nn.ParameterList([torch.zeros(D)])
        self.model.register_buffer("variance", torch.ones(12))
        self.model.to(device, torch.float64)
        self.curvature, self.center = torch.tensor(np.stack([CURVATURE[rank], CENTERS[rank]]), device=device)
        self.optimizer = torch.optim.SGD(self.model.parameters(), LR)
        self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        self.exchange.show = self.lines.append
        self.exchange.snapshots.publish_regularly(False)

    def start(self, steps=0, state=None):
        if state is not None:
            weights, of_exchange = torch.load(state)
            self.model.load_state_dict(weights)
            self.exchange.load_state_dict(of_exchange)
        self.exchange.start(steps)
        return self.lines

    def step(self):
        self.model[0].grad = self.curvature * (self.model[0].detach() - self.center)
        self.model.variance.mul_(0.001).add_(1000.0 * ((self.exchange.steps + self.rank) % 4 == 0))
        self.optimizer.step()

    def descend(self, steps, disturbed=False):
        history = []
        for _ in range(steps):
            self.step()
            if disturbed:
                self.exchange.snapshots.measure_error()
                self.exchange.state_dict()
            history.append(torch.cat([self.model[0].detach(), self.model.variance]))
        return torch.stack(history).cpu().numpy()

    def save(self, folder):
        state = [copy.deepcopy(self.model.state_dict()), self.exchange.state_dict()]
        self.descend(3)  # further steps must not change the saved state
        torch.save(state, folder / str(self.rank))

    def wait_for_transfer(self):
        return "overlap_result" in self.exchange.state_dict()

    def steps_without_reading(self, steps):
        for _ in range(steps):
            self.step()

    def close(self):
        self.exchange.close()
        return self.model[0].detach().cpu().numpy()


@pytest.fixture
def started(team):
    def start(case, **arguments):
        method, options, _ = CASES[case]
        workers = team(method, M, options, worker=Quadratic, **arguments)
        workers.ask("start")
        return workers

    return start


@pytest.mark.parametrize("case", CASES)
def test_overlapped_exchange_matches_float64_reference_and_keeps_running_var_positive(started, case):
    workers = started(case)
    history = np.stack(workers.ask("descend", 30), axis=1)
    weights, mean = reference(case, 30)
    np.testing.assert_allclose(history[..., :D], weights, atol=1e-12)
    assert 0 < history[..., D:].min() < history[..., D:].max() < 1002
    np.testing.assert_allclose(workers.ask("close")[0], mean, atol=1e-12)


@pytest.mark.parametrize("case", ["persyn", "function"])
def test_transfer_completes_in_background_without_blocking_step(started, case):
    first, *others = started(case).workers
    tau = CASES[case][1]["tau"]
    first.ask("descend", tau + 1)  # must not block, although the other workers have not stepped
    ask_all(others, "descend", tau)
    assert ask_all(others, "wait_for_transfer") == [True, True]  # completes while the first worker is idle


def resume(team, case, steps, files):
    method, options, _ = CASES[case]
    workers = team(method, len(files), options, worker=Quadratic)
    for worker, file in zip(workers.workers, files, strict=True):
        worker.begin("start", steps, file)
    return workers, [line for worker in workers.workers for line in worker.answer()]


@pytest.mark.parametrize("case", ["persyn", "function"])
@pytest.mark.slow
@pytest.mark.in_ci("persyn")
def test_resume_with_transfer_in_flight_is_bitwise_identical(team, started, tmp_path, case):
    whole = np.stack(started(case).ask("descend", 12))
    interrupted = started(case)
    interrupted.ask("descend", 4, True)
    interrupted.ask("save", tmp_path)
    resumed, warnings = resume(team, case, 4, [tmp_path / name for name in "012"])
    assert not warnings
    np.testing.assert_array_equal(resumed.ask("descend", 8, True), whole[:, 4:])


def test_a_resume_with_fewer_workers_drops_the_transfer_with_a_warning(team, started, tmp_path):
    workers = started("persyn")
    before = np.stack(workers.ask("descend", 4))[:2, -1, :D]
    workers.ask("save", tmp_path)
    resumed, (warning,) = resume(team, "persyn", 4, [tmp_path / name for name in "01"])
    assert "without any overlapped exchange that was in flight" in warning
    np.testing.assert_allclose(resumed.ask("close")[0], before.mean(0), atol=1e-12)


def test_the_failure_of_a_peer_is_raised_in_the_training_thread(started):
    first, second, third = started("every step").workers
    ask_all([first, second], "descend", 1)
    third.kill()
    with pytest.raises(RemoteError, match="RuntimeError"):
        first.ask("descend", 1)


def by_rank(step, workers):
    return PUSH if dist.get_rank() else CYCLE


def test_mismatched_mixing_matrices_raise_on_every_worker(team):
    workers = team("matrix", M, {"schedule": by_rank, "overlap_steps": 1}, worker=Quadratic)
    workers.ask("start")
    for worker in workers.workers:
        worker.begin("descend", 2)
    for worker in workers.workers:
        with pytest.raises(RemoteError, match="got different matrices on the workers"):
            worker.answer()


@pytest.mark.gpu(devices=3)
@pytest.mark.parametrize(("case", "gpus"), [("persyn", 3), ("function", 3), ("function", 1)])
def test_gpu_weights_match_reference_without_stream_races(started, stand_in_log, case, gpus):
    workers = started(case, device="cuda", gpus=gpus)
    history = np.concatenate([np.stack(workers.ask("descend", 6, disturbed), axis=1) for disturbed in (False, True)])
    weights, mean = reference(case, 12)
    np.testing.assert_allclose(history[..., :D], weights, atol=1e-12)
    np.testing.assert_allclose(workers.ask("close")[0], mean, atol=1e-12)
    assert not stand_in_log.events("race")


@pytest.mark.gpu(devices=3, only="stand-in")
@pytest.mark.parametrize("case", ["persyn", "function"])
def test_nccl_transfers_add_no_host_synchronization(started, stand_in_log, case):
    workers = started(case, device="cuda")
    workers.ask("steps_without_reading", 21)
    stand_in_log.clear()
    workers.ask("steps_without_reading", 10)
    assert stand_in_log.events("nccl")
    # The only host sync allowed is the one that every method needs for the divergence check of an earlier step.
    assert all(event.callers.startswith("weights/divergence") for event in stand_in_log.events("sync"))


@pytest.mark.parametrize("case", CASES)
def test_simulated_and_analytic_consensus_error_match_reference_loop(case):
    """The updates are orthogonal unit vectors, so the consensus error of this single run equals the expected error."""
    method, options, _ = CASES[case]
    config, steps = gosgd.METHODS.config(method).of(**options), 150
    updates = np.eye(steps * M).reshape(steps, M, -1)
    weights, _ = reference(case, steps, lambda step, w: updates[step], steps * M)
    errors = ((weights - weights.mean(1, keepdims=True)) ** 2).sum((1, 2))
    simulation = config.simulation(ConsensusSimConfig(M, steps * M, steps, dtype=np.float64))
    for step in range(steps):
        simulation.step(step, updates[step][None])
        np.testing.assert_allclose(simulation.weights[0], weights[step], atol=1e-12)
    np.testing.assert_allclose(expected_error_curve(config, M, 1, steps), errors)
    assert steady_state_error(config, M).value == pytest.approx(errors[-30:].mean())


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        ("persyn", {"rho": 0.4, "overlap_steps": 3}, "got overlap_steps=3, expected at most 2"),
        ("persyn", {"tau": 1, "overlap_steps": 1, "trace": "events"}, "cannot apply a delayed exchange"),
        ("matrix", {"schedule": "ring", "overlap_steps": 2}, "expected at most 1"),
        ("matrix", {"schedule": "ring", "overlap_steps": True}, "expected an integer from 0 to tau"),
        ("matrix", {"schedule": "ring", "overlap_steps": 1, "rule": gosgd.Scaffold}, "the update rule Scaffold"),
        ("matrix", {"schedule": np.full((4, 4), 0.25), "overlap_steps": 1}, "central weights"),
    ],
)
def test_unsupported_combinations_are_rejected_with_the_reason(method, options, message):
    with pytest.raises(ValueError, match=message):
        gosgd.METHODS.config(method).of(**options).check(M)


def test_custom_schedule_function_receives_its_own_argument_named_overlap_steps():
    def schedule(step, workers, overlap_steps="none"):
        return {"none": COMPLETE, "many": CYCLE}[overlap_steps]

    options = gosgd.MatrixExchange.Options
    np.testing.assert_allclose(options.of(schedule=schedule).matrix(0, M)[1:, 1:], COMPLETE)
    config = options.of(schedule=schedule, overlap_steps="many")
    np.testing.assert_allclose(config.matrix(0, M)[1:, 1:], CYCLE)
    assert config.exchange_delay() == 0
    assert "`overlap_steps` is passed to the function" in config.option_warnings()[0]
