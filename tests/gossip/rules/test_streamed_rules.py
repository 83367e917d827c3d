"""Blockwise update rules with streaming and overlap match reference loops, and resume with blocks in flight."""

import runpy

import numpy as np
import pytest
import torch
from support.commands import ROOT
from support.remote_objects import RemoteError, ask_all
from support.streamed_training import BUFFERS, Learner, StreamedWorker, block_numbers, streaming_diloco

import gosgd
from gosgd.gossip.compression.topk import TopK

M = 3
STREAMED = {"tau": 4, "blocks": 4, "overlap_steps": 3}
RING = {"schedule": (np.eye(M) + np.roll(np.eye(M), 1, 0)) / 2}
CASES = {
    "streamed": STREAMED,
    "alpha": STREAMED | {"alpha": 0.5, "overlap_steps": 4},
    "blocking alpha": {"tau": 5, "blocks": 3, "alpha": 0.25, "outer_lr": 1.0, "outer_momentum": 0.5},
    "one block": {"tau": 3, "blocks": 1, "overlap_steps": 2},
}


def expected_history(workers, steps, blocks, **options):
    learners = [Learner(rank) for rank in range(workers)]
    states = streaming_diloco(learners, block_numbers(blocks), BUFFERS, steps, **options)
    return np.stack([local for local, _ in states], axis=1)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [M, 1])
@pytest.mark.parametrize("case", CASES)
@pytest.mark.in_ci("streamed-3", "alpha-3")
def test_diloco_equals_an_independent_loop(team, case, workers):
    history = team("diloco", workers, CASES[case], worker=StreamedWorker).ask("train", 18, 0.003)
    np.testing.assert_allclose(history, expected_history(workers, 18, **CASES[case]), atol=1e-12, rtol=0)


@pytest.mark.slow
def test_workers_keep_what_top_k_has_not_sent_and_count_nothing_twice(team):
    workers = team("diloco", M, STREAMED | {"compress": "topk"}, worker=StreamedWorker)
    updates = np.array(workers.ask("drift", 12, 0.01))
    moved = np.array(workers.ask("weights")) - Learner(0).weights()
    np.testing.assert_allclose(moved.mean(0), updates.mean(0), atol=1e-12, rtol=0)
    assert 0.01 < np.linalg.norm(moved - updates) / np.linalg.norm(updates) < 0.6


def test_sparse_loco_averages_a_coordinate_over_its_senders():
    rule = runpy.run_path(str(ROOT / "examples/sparse_loco.py"))["SparseLoCo"]()
    weights = [torch.tensor(one) for one in ([4.0, 2.0, 0.1, 0.0], [0.0, 6.0, 0.1, -1.0])]
    compressor = TopK(0.5)

    def mix(*_, decode):
        return sum(decode(*compressor.encode(one)) for one in weights) / 2

    mix.compressor, rule.shapes = compressor, {"weight": torch.Size([4])}
    assert rule.exchange(weights[0], rule.init(torch.zeros(4)), mix).tolist() == [4, 4, 0, -1]


def test_sparse_loco_sends_the_largest_values_of_each_chunk():
    rule = runpy.run_path(str(ROOT / "examples/sparse_loco.py"))["SparseLoCo"]()
    rule.shapes = {"weight": torch.Size([128, 96]), "bias": torch.Size([128])}
    weights = torch.arange(1.0, 128 * 97 + 1)

    def mix(*message, decode):
        return decode(*message)

    mix.compressor = None
    matrix, bias = rule.exchange(weights, rule.init(torch.zeros_like(weights)), mix).split([128 * 96, 128])
    assert bias.nonzero().flatten().tolist() == [62, 63, 126, 127]
    # Each of the four tiles of 64 x 48 sends 96 values, which are its last two rows.
    assert matrix.view(128, 96).count_nonzero(1).tolist() == 2 * (62 * [0] + [96, 96])


@pytest.mark.slow
def test_blocks_may_hold_only_buffers(team):
    options = {"tau": 200, "blocks": 200, "overlap_steps": 2}
    history = team("diloco", 2, options, worker=StreamedWorker).ask("train", 203)
    np.testing.assert_allclose(history, expected_history(2, 203, **options), atol=1e-8, rtol=0)


@pytest.mark.slow
def test_both_rounds_of_several_blocks_run_in_the_background(team):
    workers = team("diloco", M, STREAMED | {"compress": "int4"}, worker=StreamedWorker)
    workers.ask("start")
    first, *others = workers.workers
    first.ask("train", 3)  # must not block, although the other workers have not stepped
    ask_all(others, "train", 3)
    assert all(stats["sent_bytes"] for stats in ask_all(others, "stats"))  # completes while the first worker is idle


@pytest.mark.slow
def test_bytes_per_peer_include_an_exchange_in_flight_like_the_total(team):
    workers = team("diloco", M, {"tau": 4, "overlap_steps": 2, "compress": "int8"}, worker=StreamedWorker)
    workers.ask("train", 15)
    first, *others = workers.workers
    first.ask("train", 1)  # its exchange cannot finish before the others take this step
    total, to_peers = first.ask("counted_bytes")
    ask_all(others, "train", 1)
    assert total == to_peers > 0
    first.ask("stats")  # waits for the exchange
    assert first.ask("counted_bytes") == (total, total)


class StochasticRounding(gosgd.Compressor):
    """A stateful compressor that draws from the global random number generator."""

    def __init__(self):
        self.scale = torch.zeros(())

    def encode(self, vector):
        self.scale = torch.maximum(0.9 * self.scale, vector.abs().max().float() / 100 + 1e-30)
        return (vector / self.scale + torch.rand_like(vector)).floor().to(torch.int8), self.scale

    def decode(self, message, like):
        return message[0] * message[1]


RESUMED = {
    "diloco": ("diloco", {"compress": "int4", "alpha": 0.5}),
    "persyn": ("persyn", {"compress": "int8"}),
    "custom": ("persyn", {"compress": StochasticRounding}),
    "modulo": ("matrix", RING | {"compress": "modulo"}),
    "choco": ("matrix", RING | {"compress": "int8", "rule": gosgd.ChocoSign(start="weights")}),
    "complete": ("matrix", {"schedule": "complete", "compress": "int8"}),
    "complete modulo": ("matrix", {"schedule": "complete", "compress": "modulo"}),
    "bits": ("matrix", {"schedule": "complete", "rule": gosgd.DiLoCo(bits=4)}),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", RESUMED)
@pytest.mark.in_ci("diloco", "modulo")
def test_resume_with_blocks_in_flight_is_bitwise_identical(team, tmp_path, case):
    method, options = RESUMED[case]
    whole, resumed = (team(method, M, STREAMED | options, worker=StreamedWorker, dtype=torch.float32) for _ in "12")
    whole.ask("train", 10)
    expected = whole.ask("save", tmp_path)
    assert not any(resumed.ask("resume", tmp_path))
    np.testing.assert_array_equal(resumed.ask("train", 9, 0.003), expected)
    np.testing.assert_array_equal(resumed.ask("close"), whole.ask("close"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "options"),
    [("matrix", {"schedule": "complete", "rule": gosgd.DiLoCo}), ("persyn", {"compress": "int4"})],
)
@pytest.mark.in_ci("matrix*")
def test_workers_agree_again_after_a_resume_without_their_state(team, tmp_path, method, options):
    first, resumed = (team(method, workers, options | {"tau": 4}, worker=StreamedWorker) for workers in (3, 2))
    first.ask("train", 6)
    first.ask("save", tmp_path)
    assert "initialized again" in resumed.ask("resume", tmp_path)[0][0]
    one, other = (history[-1, :-BUFFERS] for history in resumed.ask("train", 2))
    np.testing.assert_allclose(one, other, atol=1e-15, rtol=0)


@pytest.mark.slow
def test_blocks_in_flight_survive_a_change_of_overlap_and_compressor(team, tmp_path):
    first = team("diloco", 2, STREAMED | {"compress": "float16"}, worker=StreamedWorker)
    first.ask("train", 8)
    expected = first.ask("save", tmp_path)[0][0]
    resumed = team("diloco", 2, STREAMED | {"overlap_steps": 1}, worker=StreamedWorker)
    (warning,), _ = resumed.ask("resume", tmp_path)
    assert "no longer float16" in warning
    np.testing.assert_array_equal(resumed.ask("train", 1)[0][0], expected)


class Elementwise(gosgd.UpdateRule):
    """Averaging with weight decay, written so that it uses every hook of `UpdateRule`."""

    blockwise = True

    def init(self, weights):
        assert sum(shape.numel() for shape in self.shapes.values()) == len(weights)
        return {}

    def gradient(self, gradient, weights, state, mix):
        return gradient + 0.1 * weights

    def exchange(self, weights, state, mix):
        mean = torch.stack(list(mix.gather(weights).values())).mean(0)
        state["due"] = self.step + STREAMED["overlap_steps"]
        return mean

    def apply(self, weights, snapshot, result, state):
        assert (state["due"], self.lr) == (self.step, 0.3)
        return weights + result - snapshot


@pytest.mark.slow
def test_all_hooks_of_a_custom_rule_get_their_block(team):
    workers = team("matrix", M, STREAMED | {"schedule": "complete", "rule": Elementwise}, worker=StreamedWorker)
    learners = [Learner(rank) for rank in range(M)]
    for learner in learners:
        learner.optimizer.param_groups[0]["weight_decay"] = 0.1
    *_, (expected, _) = streaming_diloco(learners, block_numbers(4), BUFFERS, 12, 4, 3, outer_lr=1, outer_momentum=0)
    np.testing.assert_allclose(np.array(workers.ask("train", 12))[:, -1], expected, atol=1e-12)
    assert "only one of the 3 overlap_steps" in workers.ask("stats")[0]["lines"][0]


class Blockwise(gosgd.UpdateRule):
    blockwise = True


class MixesGradients(Blockwise):
    def gradient(self, gradient, weights, state, mix):
        return mix(gradient)


class Reseeds(Blockwise):
    def exchange(self, weights, state, mix):
        torch.manual_seed(1000 + self.step)
        return mix(weights + torch.rand(()))


class MixesWeights(Blockwise):
    def exchange(self, weights, state, mix):
        return mix(weights)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rule": MixesGradients}, "got overlap_steps with a call of mix in `gradient`"),
        ({"rule": Reseeds}, "got torch.manual_seed and then rand"),
        ({"rule": MixesWeights, "compress": "sign"}, "which would destroy them"),
        ({"rule": Elementwise, "compress": "int8"}, "got mix.gather, which compress=int8 does not change"),
    ],
)
def test_mistakes_in_a_rule_are_raised_in_the_training_thread(team, options, message):
    workers = team("matrix", 1, STREAMED | options | {"schedule": "complete"}, worker=StreamedWorker)
    with pytest.raises(RemoteError, match=message):
        workers.ask("train", 5)


class Wrapping(gosgd.DiLoCo):
    """A user's rule that wraps `mix` and has its own attributes `alpha` and `apply`."""

    alpha = 0.5

    def apply(self):
        raise AssertionError

    def exchange(self, weights, state, mix):
        def wrapped(tensor):
            return mix(tensor)

        wrapped.peers = mix.peers
        return super().exchange(weights, state, wrapped)


@pytest.mark.slow
def test_a_subclass_may_wrap_mix(team):
    options = {"schedule": "complete", "tau": 2, "rule": Wrapping}
    history = team("matrix", 2, options, worker=StreamedWorker).ask("train", 4)
    np.testing.assert_allclose(history, expected_history(2, 4, 1, tau=2, outer_momentum=0.9), atol=1e-12)
    with pytest.raises(ValueError, match="expected a rule whose class sets blockwise = True"):
        gosgd.MatrixExchange.Options.of(**options, blocks=2).check(2)


@pytest.mark.gpu(devices=M)
@pytest.mark.parametrize(("case", "gpus"), [("streamed", M), ("alpha", 1)])
def test_diloco_on_gpus_equals_the_loop_without_stream_races(team, stand_in_log, case, gpus):
    workers = team("diloco", M, CASES[case], worker=StreamedWorker, device="cuda", gpus=gpus)
    np.testing.assert_allclose(workers.ask("train", 10), expected_history(M, 10, **CASES[case]), atol=1e-10)
    workers.ask("close")
    assert not stand_in_log.events("race")


@pytest.mark.gpu(devices=M, only="stand-in")
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=() if case in ("diloco", "modulo") else pytest.mark.nightly) for case in RESUMED]
)
def test_compressed_nccl_exchanges_neither_synchronize_the_host_nor_race(team, stand_in_log, case):
    method, options = RESUMED[case]
    workers = team(method, M, STREAMED | options, worker=StreamedWorker, dtype=torch.float32, device="cuda", gpus=M)
    workers.ask("train", 21, 0.0, False)
    assert not stand_in_log.events("race")
    stand_in_log.clear()
    workers.ask("train", 8, 0.0, False)
    assert stand_in_log.events("nccl")
    # The only host sync allowed is the one that every method needs for the divergence check of an earlier step.
    assert not [event for event in stand_in_log.events("sync") if not event.callers.startswith("weights/divergence")]
    assert np.isfinite(workers.ask("close")).all()
    assert not stand_in_log.events("race")
