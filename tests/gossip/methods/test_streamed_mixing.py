"""`exchange.blocks` in `matrix` and `persyn` matches a float64 reference, for a network with batch normalization."""

import copy
import math

import numpy as np
import pytest
import torch
from torch import nn

import gosgd
from gosgd.configs import load
from gosgd.gossip.analysis.expected_error import expected_error_curve, steady_state_error
from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.gossip.runtime.devices import transfer_pipeline
from gosgd.gossip.schedules import neighbour_exchange
from gosgd.launch.jobs.config_on_resume import with_stored_settings
from gosgd.trainers.config import RunConfig

M, STEPS = 3, 22
PARAMETERS, D = 88, 104  # all tensors have a multiple of eight elements, so the flat vector has no padding
COMPLETE = np.full((M, M), 1 / M)
CYCLE = (np.eye(M) + np.roll(np.eye(M), 1, 0)) / 2
PATH = np.array([[0.75, 0.25, 0], [0.25, 0.5, 0.25], [0, 0.25, 0.75]])
SWAP = np.eye(M)[[1, 0, 2]]


def varying(step, workers):
    return [CYCLE, PATH, None, COMPLETE, SWAP][step % 5]


CASES = {
    "matrix": ("matrix", {"schedule": varying, "tau": 4, "blocks": 3}),
    "overlapped matrix": ("matrix", {"schedule": varying, "tau": 4, "blocks": 4, "overlap_steps": 3}),
    "many blocks": ("matrix", {"schedule": varying, "tau": 2.5, "blocks": 5, "overlap_steps": 2}),
    "persyn": ("persyn", {"tau": 5, "blocks": 2}),
    "overlapped persyn": ("persyn", {"tau": 8, "blocks": 8, "overlap_steps": 8}),
}


def network(device="cpu"):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1, bias=False))
    model.to(device, torch.float64)
    return model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)


def tensors(model):
    return [*model.parameters(), model[1].running_mean, model[1].running_var]


def local_step(model, optimizer, rank, step):
    inputs = torch.tensor(np.random.default_rng([rank, step]).normal(rank, 1, (6, 8))).to(model[0].weight.device)
    optimizer.zero_grad()
    (model(inputs) - inputs[:, :1]).square().mean().backward()
    optimizer.step()
    return nn.utils.parameters_to_vector(tensors(model)).detach().cpu().numpy()


def exchanges(options, steps):
    """Yield the step, the element indices and the mixing matrix of each block exchange."""
    tau, blocks = options["tau"], options["blocks"]
    for index in range(steps):
        matrix = varying(index, M) if "schedule" in options else COMPLETE
        for block in range(blocks):
            step = math.ceil((index + 1) * tau) - (blocks - 1 - block) * int(tau) // blocks
            if matrix is not None and step <= steps:
                yield step, np.arange(D * block // blocks, D * (block + 1) // blocks), matrix


def reference(options):
    """Return the weights and running statistics after each step, shape [workers, steps, D]."""
    workers, history, delay = [network() for _ in range(M)], [], options.get("overlap_steps", 0)
    for step in range(1, STEPS + 1):
        w = np.stack([local_step(*worker, rank, step) for rank, worker in enumerate(workers)])
        history.append(w)
        for start, block, matrix in exchanges(options, STEPS):
            if start + delay == step:
                snapshot, now = history[start - 1][:, block], w[:, block]
                mixed = matrix @ snapshot
                corrected = now + mixed - snapshot
                clamped = corrected.clip(np.minimum(now, mixed), np.maximum(now, mixed))
                w[:, block] = np.where(block < PARAMETERS, corrected, clamped)
        for (model, _), row in zip(workers, w, strict=True):
            nn.utils.vector_to_parameters(torch.tensor(row), tensors(model))
    return np.stack(history, axis=1)


class Attached:
    """A `gosgd.attach` worker with tiny limits, so that a block has several buckets and a bucket several chunks."""

    def __init__(self, method, rank, options, device="cpu", gpus=M):
        transfer_pipeline._BUCKET_NUMEL_LIMITS = 7, 7
        transfer_pipeline._MIN_BYTES_IN_FLIGHT = neighbour_exchange.BUFFER_BYTES = 32
        if device != "cpu":
            torch.cuda.set_device(rank % gpus)
        self.rank, self.lines = rank, []
        self.model, self.optimizer = network(device)
        self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        self.exchange.show = self.lines.append
        self.exchange.snapshots.publish_regularly(False)

    def train(self, last_step):
        steps = range(self.exchange.steps + 1, last_step + 1)
        return np.stack([local_step(self.model, self.optimizer, self.rank, step) for step in steps])

    def save(self, folder):
        states = [part.state_dict() for part in (self.model, self.optimizer, self.exchange)]
        torch.save(copy.deepcopy(states), folder / str(self.rank))
        return self.exchange.stats()["sent_bytes"]

    def resume(self, folder, steps):
        states = torch.load(folder / str(self.rank))
        for part, state in zip((self.model, self.optimizer, self.exchange), states, strict=True):
            part.load_state_dict(state)
        self.exchange.start(steps)
        return self.lines

    def close(self):
        stats = self.exchange.stats()
        self.exchange.close()
        return stats


@pytest.mark.parametrize(
    "case", [name if name == "overlapped matrix" else pytest.param(name, marks=pytest.mark.slow) for name in CASES]
)
@pytest.mark.in_ci("many blocks", "overlapped persyn")
def test_streamed_weights_and_bytes_match_float64_reference(team, case):
    method, options = CASES[case]
    workers = team(method, M, options, worker=Attached)
    np.testing.assert_allclose(workers.ask("train", STEPS), reference(options), rtol=0, atol=1e-12)
    sent_bytes = sum(
        8 * len(block) * (2 * (M - 1) if matrix is COMPLETE else np.count_nonzero(matrix * (1 - np.eye(M))))
        for _, block, matrix in exchanges(options, STEPS)
    )
    stats = workers.ask("close")
    assert sum(one["sent_bytes"] for one in stats) == pytest.approx(sent_bytes, abs=M * STEPS)  # rounded per exchange
    if method == "matrix":
        assert sum(one["sent"] for one in stats) == pytest.approx(sent_bytes / (8 * D))


@pytest.mark.slow
@pytest.mark.parametrize("case", ["overlapped matrix", "overlapped persyn"])
@pytest.mark.in_ci("overlapped matrix")
def test_resume_within_a_round_is_bitwise_identical_and_warns_if_blocks_change(team, tmp_path, case):
    method, options = CASES[case]
    workers = team(method, M, options, worker=Attached)
    workers.ask("train", 6)
    saved_bytes, _, _ = workers.ask("save", tmp_path)
    resumed = team(method, M, options, worker=Attached)
    assert not any(resumed.ask("resume", tmp_path, 6))
    np.testing.assert_array_equal(resumed.ask("train", STEPS), workers.ask("train", STEPS))
    assert resumed.ask("close")[0]["sent_bytes"] + saved_bytes == workers.ask("close")[0]["sent_bytes"]
    (warning,), _, _ = team(method, M, options | {"blocks": 2}, worker=Attached).ask("resume", tmp_path, 6)
    assert "without any overlapped exchange" in warning


@pytest.mark.gpu(devices=3)
@pytest.mark.parametrize(
    ("case", "gpus"),
    [
        ("overlapped matrix", 3),
        pytest.param("overlapped matrix", 1, marks=pytest.mark.nightly),
        pytest.param("matrix", 3, marks=pytest.mark.nightly),
        pytest.param("overlapped persyn", 3, marks=pytest.mark.nightly),
    ],
)
def test_streamed_gpu_weights_match_reference_without_stream_races(team, stand_in_log, case, gpus):
    method, options = CASES[case]
    workers = team(method, M, options, worker=Attached, device="cuda", gpus=gpus)
    np.testing.assert_allclose(workers.ask("train", STEPS), reference(options), rtol=0, atol=1e-10)
    workers.ask("close")
    assert not stand_in_log.events("race")


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        ("persyn", {"trace": "events"}, "cannot apply it to one block"),
        ("matrix", {"schedule": "ring", "blocks": 0}, "expected an integer from 1"),
        ("matrix", {"schedule": "ring", "rule": gosgd.Scaffold}, "the update rule Scaffold"),
        ("matrix", {"schedule": np.full((4, 4), 0.25)}, "central weights"),
        ("matrix", {"schedule": (PATH > 0) / (PATH > 0).sum(0)}, "a learning rate per block"),
    ],
)
def test_unsupported_combinations_with_blocks_are_rejected_with_the_reason(method, options, message):
    with pytest.raises(ValueError, match=message):
        gosgd.METHODS.config(method).of(**{"tau": 2, "blocks": 2} | options).check(M)


def test_topology_function_receives_its_own_argument_named_blocks():
    config = gosgd.MatrixExchange.Options.of(schedule=lambda step, workers, blocks: blocks[0], blocks=[CYCLE])
    np.testing.assert_allclose(config.matrix(0, M)[1:, 1:], CYCLE)
    assert config.streamed_blocks() == 1


@pytest.mark.parametrize(("old", "new", "default"), [("gosgd", "persyn", 1), ("persyn", "gosgd", 0)])
def test_blocks_do_not_carry_over_to_another_method(tmp_path, old, new, default):
    job = tmp_path / "job.yaml"
    job.write_text(f"extends: digits\nexchange: {{method: {old}, rho: 0.1, blocks: 3}}")
    switched = load(job, [f"exchange.method={new}"], RunConfig)
    resumed = with_stored_settings(switched, load(job, [], RunConfig).config)
    assert switched.config.exchange.blocks == resumed.config.exchange.blocks == default


def random_walk(options, updates):
    """Return the weights after each of the `updates`, which have the shape [steps, runs, workers, D]."""
    history, plan = np.zeros((len(updates) + 1, *updates.shape[1:])), list(exchanges(options, len(updates)))
    for step, update in enumerate(updates, 1):
        history[step] = history[step - 1] + update
        for start, block, matrix in plan:
            if start + options.get("overlap_steps", 0) == step:
                history[step][..., block] += (matrix - np.eye(M)) @ history[start][..., block]
    return history[1:]


@pytest.mark.parametrize("case", CASES)
def test_simulated_and_expected_consensus_errors_follow_the_blocks(case):
    """Each run has a single unit update, so the errors of all runs add up to the expected error."""
    method, options = CASES[case]
    config, steps = gosgd.METHODS.config(method).of(**options), 50
    updates = np.eye(steps * M).reshape(steps, M, -1, 1).swapaxes(1, 2).repeat(D, 3)
    weights = random_walk(options, updates)
    simulation = config.simulation(ConsensusSimConfig(M, D, steps, repeats=steps * M, dtype=np.float64))
    for step in range(steps):
        simulation.step(step, updates[step])
        np.testing.assert_allclose(simulation.weights, weights[step], atol=1e-12)
    errors = M * weights.var(2).sum((1, 2))
    np.testing.assert_allclose(expected_error_curve(config, M, D, steps), errors)
    period = 25 if options["tau"] == 2.5 else 20
    assert D * steady_state_error(config, M).value == pytest.approx(errors[-period:].mean())
