"""`exchange.compress` in the synchronous methods: averaging, error feedback, bytes sent and rejected options."""

import numpy as np
import pytest
import torch
from support.remote_objects import RemoteError
from support.streamed_training import BUFFERS, Learner, StreamedWorker

import gosgd
from gosgd.gossip.compression.int2 import Int2
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.shards import shard_layout
from gosgd.gossip.compression.topk import TopK
from gosgd.gossip.methods.diloco import DiLoCoConfig
from gosgd.launch.cli.main import main

M = 4
PARAMETERS = len(Learner(0).weights()) - BUFFERS


def rms(values):
    return np.sqrt(np.mean(np.square(values)))


def int4(values):
    scale = np.abs(values).max() / 7
    return np.round(values / scale) * scale


@pytest.mark.slow
def test_compressed_persyn_equals_numpy_with_error_feedback_in_both_rounds(team):
    workers = team(
        "persyn", M, {"tau": 1, "compress": "int4"}, worker=StreamedWorker, memory_format=torch.contiguous_format
    )
    expected, errors = workers.ask("weights")[0][:PARAMETERS], np.zeros((M, PARAMETERS))
    groups, shards = -(-PARAMETERS // 128), 2 * M
    for step in range(3):
        errors += np.array(workers.ask("drift", 1, 0.01, step))[:, :PARAMETERS]
        for shard in range(shards):
            for group in range(groups * shard // shards, groups * (shard + 1) // shards):
                rows, owner = errors[:, 128 * group :][:, :128], shard % M
                for rank in set(range(M)) - {owner}:
                    rows[owner] += int4(rows[rank])
                    rows[rank] -= int4(rows[rank])
                mean = int4(rows[owner] / M)
                rows[owner] -= M * mean
                expected[128 * group :][:128] += mean
    weights = np.array(workers.ask("weights"))[:, :PARAMETERS]
    np.testing.assert_allclose(weights[0], expected, atol=1e-7)
    np.testing.assert_array_equal(weights, [weights[0]] * M)


@pytest.mark.slow
@pytest.mark.parametrize(
    "compress", ["int2", "bfloat16", "float16", "int8", "sign", {"name": "topk", "fraction": 0.25}], ids=str
)
@pytest.mark.in_ci("int2")
def test_error_feedback_delivers_the_whole_update(team, compress):
    options = {"tau": 2, "blocks": 2, "overlap_steps": 2, "compress": compress}
    workers = team("persyn", 3, options, worker=StreamedWorker)
    expected = workers.ask("weights")[0] + np.mean(workers.ask("drift", 4, 0.01), 0)
    workers.ask("drift", 80, 0.0)
    assert rms(workers.ask("weights") - expected) < (1e-3 if compress == "sign" else 1e-4)  # the update's RMS is 0.012


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["ring", "complete", "one_peer_exponential"])
@pytest.mark.parametrize("compress", ["int8", "bfloat16"])
@pytest.mark.in_ci("int8-complete", "bfloat16-ring")
def test_rounded_weights_keep_a_consensus_and_the_mean(team, schedule, compress):
    options = {"schedule": schedule, "compress": compress, "tau": 2, "blocks": 2, "overlap_steps": 1}
    workers = team("matrix", M, options, worker=StreamedWorker)
    initial = workers.ask("weights")
    workers.ask("drift", 4, 0.0)
    np.testing.assert_allclose(workers.ask("weights"), initial, rtol=1e-15, atol=1e-300)
    expected = initial[0] + np.mean(workers.ask("drift", 4, 0.1), 0)
    workers.ask("drift", 16, 0.0)
    weights = workers.ask("weights")
    np.testing.assert_allclose(np.mean(weights, 0), expected, atol=1e-14, rtol=0)
    assert rms(weights - expected) < 0.003


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["complete", "one_peer_exponential", "ring"])
@pytest.mark.in_ci("one_peer*")
def test_modulo_follows_tiny_updates_and_recovers_from_a_jump(team, schedule):
    workers = team("matrix", M, {"schedule": schedule, "compress": "modulo"}, worker=StreamedWorker)
    initial = workers.ask("weights")[0]
    change = np.mean(workers.ask("drift", 40, 1e-6), 0)
    weights = workers.ask("weights")
    assert rms(np.mean(weights, 0) - initial - change) < 0.4 * rms(change)
    assert rms(weights - np.mean(weights, 0)) < 2e-6
    assert all(stats["out_of_range"] < 0.05 for stats in workers.ask("stats"))
    workers.workers[0].ask("load", weights[0] + np.random.default_rng(0).normal(size=len(initial)) * 1e-3)
    workers.ask("drift", 60, 1e-6, 1)
    weights = workers.ask("weights")
    assert rms(weights - np.mean(weights, 0)) < 2e-5
    assert workers.ask("stats")[0]["out_of_range_groups"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 5])
@pytest.mark.parametrize(("method", "compress"), [("diloco", "int4"), ("persyn", "bfloat16"), ("matrix", "int8")])
@pytest.mark.in_ci("diloco*5")
def test_the_complete_graph_sends_under_two_compressed_copies_and_reports_them(team, method, compress, workers):
    options = {"tau": 1, "overlap_steps": 1, "compress": compress} | (
        {"schedule": "complete"} if method == "matrix" else {}
    )
    job = team(method, workers, options | {"local": ["2.*"]}, worker=StreamedWorker)
    message = Compression(compress).create().encode(torch.zeros(PARAMETERS - 26, dtype=torch.float64))
    for steps in range(1, 5):
        job.ask("train", 1)
        for stats in job.ask("stats"):
            assert 0 < stats["sent_bytes"] == stats["observed_bytes"] < steps * 2 * sum(part.nbytes for part in message)


@pytest.mark.parametrize(("numel", "owners"), [(1, 3), (1000, 64), (25_000_001, 4), (10**9, 512)])
def test_shards_cover_the_vector_evenly(numel, owners):
    chunks = shard_layout(numel, owners)
    spans = [span for chunk in chunks for span in chunk]
    assert {len(chunk) for chunk in chunks} == {owners}
    assert [span.start for span in spans] + [numel] == [0] + [span.stop for span in spans]
    assert np.ptp([span.stop - span.start for span in spans]) < 256


@pytest.mark.slow
def test_choco_uses_the_compressor_as_its_q(team):
    options = {"schedule": "ring", "tau": 2, "blocks": 2, "overlap_steps": 1}
    own = team("matrix", 2, options | {"rule": gosgd.ChocoTopK(0.4, 0.1)}, worker=StreamedWorker)
    options |= {"rule": gosgd.ChocoSign(0.4), "compress": {"name": "topk", "fraction": 0.1}}
    np.testing.assert_array_equal(
        team("matrix", 2, options, worker=StreamedWorker).ask("train", 6), own.ask("train", 6)
    )


@pytest.mark.slow
def test_modulo_keeps_the_mean_of_workers_that_resume_far_apart(team, tmp_path):
    apart = team("matrix", 2, {"schedule": "ring", "tau": 100}, worker=StreamedWorker)
    apart.ask("drift", 1, 0.01)
    mean = np.mean(apart.ask("weights"), 0)
    apart.ask("save", tmp_path)
    resumed = team("matrix", 2, {"schedule": "ring", "compress": "modulo"}, worker=StreamedWorker)
    resumed.ask("resume", tmp_path)
    resumed.ask("drift", 30, 0.0)
    assert rms(resumed.ask("weights") - mean) < 1e-3


def by_rank(method, rank, options):
    return StreamedWorker(method, rank, options | {"compress": ["float16", "bfloat16"][rank]})


@pytest.mark.slow
def test_workers_with_different_compressors_are_rejected(team):
    with pytest.raises(RemoteError, match="got compress=bfloat16 and float16 on the workers"):
        team("persyn", 2, {"tau": 1}, worker=by_rank).ask("start")


@pytest.mark.parametrize("shape", [torch.ones_like, lambda x: x**9, lambda x: (x > 2.5).float(), lambda x: 1e-12 * x])
def test_int2_keeps_most_of_any_update(shape):
    vector = shape(torch.randn(4096, generator=torch.Generator().manual_seed(0)))
    assert (Int2().decode(Int2().encode(vector), vector) - vector).norm() < 0.45 * vector.norm()


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("method: diloco, compress: modulo", "which each worker decodes differently"),
        ("method: persyn, tau: 2, compress: modulo", "which each worker decodes differently"),
        ("method: persyn, tau: 2, compress: int3", "compress: got 'int3', expected one of none"),
        ("method: persyn, tau: 2, compress: int4, trace: events", "cannot be replayed"),
        ("method: matrix, schedule: ring, compress: int4", "would destroy the weights that matrix sends"),
        ("method: matrix, schedule: ring, compress: sign, rule: 'gosgd:FedProx'", "the weights that FedProx sends"),
        ("method: matrix, schedule: complete, compress: int4, rule: {name: 'gosgd:DiLoCo', bits: 4}", "remove bits"),
        ("method: matrix, schedule: ring, compress: sign, rule: {name: 'gosgd:ChocoTopK', fraction: 1}", "replaces"),
        ("method: matrix, schedule: ring, overlap_steps: 1, rule: 'gosgd:GradientTracking'", "every step needs its"),
        ("method: diloco, compress: {fraction: 0.1}", "expected also a name"),
        ("method: diloco, compress: {name: topk, fraction: 5%}", "got fraction='5%', expected a number"),
        ("method: matrix, schedule: ring, rule: {name: 'gosgd:ChocoTopK', gamma: null}", "expected a number"),
        ("method: diloco, tau: 2, overlap_steps: 3", "expected at most 2"),
        ("method: diloco, schedule: ring", "schedule is an option of matrix"),
        ("method: easgd, compress: int8", "compress is an option of diloco, fully_sync, gosgd, matrix, persyn"),
    ],
)
def test_validate_gives_the_reason(options, reason, capsys):
    assert main(["validate", "digits", f"exchange={{{options}}}"]) == 2
    assert reason in " ".join(capsys.readouterr().err.split())


def test_a_topology_function_still_receives_its_own_compress():
    def schedule(step, workers, compress=False):
        return np.full((workers, workers), 1 / workers) if compress == "int8" else np.eye(workers)

    config = gosgd.MatrixExchange.Options.of(schedule=schedule, compress="int8")
    assert config.matrix(0, 2)[1, 2] == 0.5
    assert config.message_compression() is None
    assert "`compress` is passed to the function" in config.option_warnings()[0]


def test_options_of_built_in_compressors_and_rules_may_be_quoted():
    assert len(Compression({"name": "topk", "fraction": "0.05"}).create().encode(torch.ones(100))[0]) == 5
    config = gosgd.MatrixExchange.Options.of(schedule="ring", rule={"name": "gosgd:ChocoTopK", "fraction": "0.05"})
    assert config.update_rule().fraction == 0.05


def test_a_subclass_of_a_coarse_compressor_may_not_compress_weights():
    class Sparser(TopK):
        pass

    with pytest.raises(ValueError, match="got Sparser, which would destroy the weights"):
        gosgd.MatrixExchange.Options.of(schedule="ring", compress=Sparser).check(3)


@pytest.mark.parametrize(
    ("options", "warns"),
    [
        ("method: diloco, compress: topk", False),
        ("method: matrix, schedule: complete, rule: 'gosgd:DiLoCo', compress: sign", True),
        ("method: matrix, schedule: complete, rule: 'gosgd:DiLoCo', compress: int4", False),
    ],
)
def test_a_rule_with_outer_momentum_and_a_slow_compressor_gets_a_warning(options, warns, capsys):
    assert main(["validate", "digits", "run.workers=2", f"exchange={{{options}}}"]) == 0
    assert ("set outer_momentum: 0" in " ".join(" ".join(capsys.readouterr()).split())) == warns


class RandomTenth(gosgd.Compressor):
    def encode(self, vector):
        return (vector * (torch.rand_like(vector) < 0.1),)

    def decode(self, message, like):
        return message[0]


@pytest.mark.parametrize(
    ("options", "outer_lr", "outer_momentum"),
    [
        *(({"compress": name}, 0.7, 0.3) for name in (None, "bfloat16", "int4", "int2", TopK(0.5))),
        *(({"compress": name}, 1, 0) for name in ("sign", "topk", RandomTenth)),
        ({"outer_momentum": 0}, 0.7, 0),
        ({"preset": "paper"}, 0.7, 0.9),
        ({"compress": "topk", "outer_lr": 0.5}, 0.5, 0),
        ({"compress": "topk", "outer_momentum": 0.5}, 0.7, 0.5),
    ],
)
def test_diloco_has_no_momentum_by_default_if_its_compressor_delays_updates(options, outer_lr, outer_momentum):
    random_state = torch.get_rng_state()
    rule = DiLoCoConfig.of(**options).update_rule()
    assert (rule.outer_lr, rule.outer_momentum) == (outer_lr, outer_momentum)
    assert torch.equal(torch.get_rng_state(), random_state)


class SparseWorker(StreamedWorker):
    def move_a_few_weights(self, steps):
        self.start()
        for _ in range(steps):
            for parameter in self.model.parameters():
                parameter.grad = torch.zeros_like(parameter)
            self.model[4].weight.grad[::40, 0] = 1e-3
            self.optimizer.step()
        return self.lines


@pytest.mark.slow
@pytest.mark.parametrize(("compress", "warnings"), [("sign", 1), ("int2", 0)])
def test_growing_error_feedback_gets_a_warning(team, compress, warnings):
    workers = team("persyn", 2, {"tau": 1, "compress": compress}, worker=SparseWorker)
    for lines in workers.ask("move_a_few_weights", 130):
        assert sum("error feedback keeps growing" in line for line in lines) == warnings
