"""`exchange.compress` between real workers, which take turns in a single process."""

import copy

import pytest
import torch
from support.gossip_in_process import gossip_workers, make_model, push
from torch import nn

import gosgd
from benchmarks.common import worker_threads
from gosgd.gossip.communication.membership.member import RangeRequest
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.compression import modulo, modulo_batches
from gosgd.utils.errors import UserError

LOSSLESS = {"rho": 1.0, "compensate": False}
MODULO = LOSSLESS | {"compress": "modulo"}


@pytest.fixture
def workers():
    with gossip_workers() as start:
        yield start


def tensors(*sizes, dtype=torch.float32):
    return lambda: nn.ParameterList([0.05 * torch.randn(size) for size in sizes]).to(dtype)


def noise(scale):
    return lambda vector: scale * torch.randn(len(vector))


def train(team, steps, update=None):
    for _ in range(steps):
        for worker in team:
            if update is not None:
                worker.flat.vector.add_(update(worker.flat.vector))
            worker.step()


def consensus(team):
    """Deliver all messages, check that the push-sum mass is conserved, and return the mass-weighted mean."""
    for worker in team:
        worker.algorithm.receive()
    assert sum(worker.mass for worker in team) == TOTAL_MASS
    return sum(worker.flat.vector.double() * (worker.mass / TOTAL_MASS) for worker in team)


def spread(team):
    return torch.stack([worker.flat.vector.double() for worker in team]).std(0)


def with_and_without(scenario, model, bits=2, **options):
    """Run a scenario with and without `modulo` compression. Return each run's consensus change and worker spread."""
    results = []
    for compress in ({"name": "modulo", "bits": bits}, None):
        with gossip_workers() as start:
            team = start(*[LOSSLESS | {"compress": compress} | options] * 4, model=model, apart=False)
            initial = consensus(team)
            torch.manual_seed(1)
            scenario(team)
            results.append((consensus(team) - initial, spread(team)))
    return results


def assert_similar(results, part=slice(None), error=1.0, gain=0.1):
    """Assert that the compressed run is close to the lossless one.

    The updates are pure noise, which is the worst case: 2-bit quantization adds almost as much noise again.
    """
    (moved, apart), (exact, exact_apart) = ((vector[part] for vector in result) for result in results)
    assert moved.dot(exact) / exact.dot(exact) == pytest.approx(1, abs=gain)
    assert (moved - exact).norm() < error * exact.norm()
    assert apart.norm() < 3 * exact_apart.norm()


def test_equal_weights_are_a_fixed_point(workers):
    team = workers(MODULO, MODULO, apart=False)
    initial = team[0].flat.vector.clone()
    train(team, 10)
    assert all(torch.equal(worker.flat.vector, initial) for worker in team)
    assert team[0].stats()["out_of_range"] == 0


def test_parameter_groups_whose_rates_differ_a_thousandfold():
    rates = torch.cat([torch.full((size,), rate) for size, rate in [(1040, 1e-2), (1040, 1e-5), (48, 1e-2)]])
    results = with_and_without(lambda team: train(team, 20, noise(rates)), tensors(1040, 1040, 48))
    assert_similar(results, slice(1040))
    assert_similar(results, slice(1040, 2080))


def test_bfloat16_weights():
    assert_similar(with_and_without(lambda team: train(team, 20, noise(5e-4)), tensors(4096, dtype=torch.bfloat16)))


@pytest.mark.parametrize(("bits", "error"), [(2, 1.4), (4, 0.7)])
@pytest.mark.slow
@pytest.mark.in_ci("2-1.4")
def test_rare_rows_of_an_embedding_learn_at_their_rate_and_unused_rows_stay(bits, error):
    def update(vector):
        rows = torch.zeros(200, 128)
        rows[torch.randint(150, (3,))] = 1e-3 * torch.randn(3, 128)
        return rows.flatten()

    results = with_and_without(lambda team: train(team, 25, update), tensors(200 * 128), bits)
    assert results[0][0][150 * 128 :].abs().max() < 1e-15
    assert_similar(results, error=error, gain=0.3)


@pytest.mark.slow
@pytest.mark.parametrize("rates", [(1e-5, 1e-2), (1e-2, 1e-5)], ids=["up", "down"])
def test_a_jump_in_the_learning_rate(rates):
    def scenario(team):
        train(team, 5, noise(rates[0]))
        train(team, 50, noise(rates[1]))

    assert_similar(with_and_without(scenario, tensors(2048)))


@pytest.mark.slow
@pytest.mark.parametrize("peers", ["exponential", "ring"])
@pytest.mark.in_ci("exponential")
def test_a_suspended_worker_catches_up_without_undoing_the_training(peers, caplog):
    def scenario(team):
        direction = 1e-4 * torch.randn(2048)

        def update(vector):
            return direction + 1e-4 * torch.randn(2048)

        train(team, 3, update)
        train(team[1:], 60, update)
        train(team, 35, update)
        if team[0].options.compress:
            assert team[0].stats()["out_of_range_groups"] > 0
            assert team[0].stats()["exact_blocks"] > 0
            assert "worker 0: was too far from its peers" in caplog.text
            assert not any(worker.status.range_request(0) == RangeRequest.EXACT for worker in team)

    (moved, apart), (exact, exact_apart) = with_and_without(scenario, tensors(2048), peers=peers, patience=2)
    # Lossless gossip averages in the stale weights. Discarding them would move the consensus a third further.
    assert 0.9 < moved.dot(exact) / exact.dot(exact) < 1.35
    assert apart.norm() < 3 * exact_apart.norm()


@pytest.mark.slow
@pytest.mark.parametrize("part", [slice(None), slice(128), slice(1)], ids=["all", "one group", "one weight"])
@pytest.mark.in_ci("one weight")
def test_workers_that_resume_far_apart_without_state_converge_on_a_ring(workers, part):
    team = workers(*[MODULO | {"peers": "ring"}] * 3, model=tensors(1024), apart=False)
    team[0].flat.vector[part] += 1
    team[0]._weights_ready()
    train(team, 200, noise(1e-5))
    consensus(team)
    assert spread(team).max() < 1e-3
    assert team[0].stats()["out_of_range"] > 0


@pytest.mark.parametrize("count", [2, 3, pytest.param(8, marks=pytest.mark.slow)])
def test_workers_that_resume_without_their_distances_meet_at_their_mean(workers, count, caplog):
    team = workers(*[MODULO] * count, model=tensors(8192), apart=False, steps=100)
    mean = consensus(team)
    train(team, 20 + 5 * count)
    assert max((worker.flat.vector - mean).abs().max() for worker in team) < 1e-6
    assert not any(worker.status.wants_exact(0) for worker in team)
    assert not caplog.messages


def test_a_checkpoint_with_other_blocks_resumes_without_shifting_the_mean(workers, caplog):
    with gossip_workers() as start:
        before = start(*[MODULO | {"blocks": 2}] * 2, model=tensors(8192), apart=False)
        train(before, 5, noise(1e-3))
        states = [worker.state_dict() for worker in before]
    team = workers(*[MODULO | {"blocks": 4}] * 2, model=tensors(8192), apart=False, steps=5, states=states)
    mean = consensus(team)
    train(team, 30)
    assert max((worker.flat.vector - mean).abs().max() for worker in team) < 1e-6
    assert "starts afresh" in caplog.text


def test_a_resume_of_close_workers_needs_few_exact_messages(workers):
    team = workers(*[MODULO] * 3, model=lambda: nn.ParameterList([1 + 1e-3 * torch.randn(8192)]), apart=False, steps=9)
    train(team, 10, noise(1e-3))
    assert all(1 <= worker.stats()["exact_blocks"] <= 2 and worker.stats()["out_of_range"] < 0.1 for worker in team)


def test_weights_that_are_replaced_during_training_are_averaged_with_noise_and_a_warning(workers, caplog):
    team = workers(*[MODULO] * 3, model=tensors(8192), apart=False)
    train(team, 5, noise(1e-3))
    consensus(team)
    assert not caplog.messages
    for worker in team:
        worker.flat.vector.normal_()
    mean, distance = consensus(team), team[0].flat.vector.dist(team[1].flat.vector)
    train(team, 12)
    assert consensus(team).dist(mean) < distance / 2
    assert len(caplog.messages) == 6
    assert caplog.text.count("too far from its peers") == caplog.text.count("changed abruptly") == 3


@pytest.mark.slow
def test_attach_learns_the_data_of_all_workers_with_two_bits_per_weight():
    targets = 1 + 0.1 * torch.randn(2, 2048, generator=torch.Generator().manual_seed(0))

    def fit(job):
        model = nn.ParameterList([torch.ones(2048)])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
        with gosgd.attach(model, optimizer, job=job, rho=1, compress="modulo") as exchange:
            worker_threads.start(exchange)
            for _ in range(80):
                optimizer.zero_grad()
                (model[0] - targets[job.rank]).square().sum().backward()
                worker_threads.pass_time(exchange)
                optimizer.step()
            return model[0].detach().clone(), exchange.stats()

    for weights, stats in worker_threads.run_workers(2, fit):
        assert weights.dist(targets.mean(0)) < 0.4 * targets[0].dist(targets.mean(0))
        assert 8 * stats["sent_bytes"] / stats["sent"] / 2048 == pytest.approx(2.1, abs=0.1)


def test_restored_distances_keep_the_first_messages_in_range():
    with gossip_workers() as start:
        team = start(*[MODULO | {"rho": 0.2}] * 2, model=tensors(4096), apart=False)
        train(team, 20, noise(1e-3))
        saved = [copy.deepcopy((worker.flat.vector, worker.state_dict())) for worker in team]
    with gossip_workers() as start:
        team = start(MODULO, MODULO, model=tensors(4096))
        for worker, (vector, state) in zip(team, saved, strict=True):
            worker.flat.load(vector)
            worker.load_state_dict(state)
            worker._weights_ready()
        train(team, 2)
        assert team[1].stats()["out_of_range"] < 0.1


def test_a_diverged_worker_waits_for_exact_weights(workers):
    sender, receiver = workers(MODULO, MODULO, apart=False)
    train([sender, receiver], 2)
    consensus([sender, receiver])
    push(sender, receiver)
    receiver.flat.vector.fill_(torch.nan)
    receiver.queue.status.join_again()
    for worker in (receiver, sender, receiver):
        worker.algorithm.poll(2)
    assert torch.equal(receiver.flat.vector, sender.flat.vector)
    assert sender.mass + receiver.mass == TOTAL_MASS


def test_persistent_failures_are_warned_about_once(workers, caplog):
    sender, receiver = workers(MODULO, MODULO, model=tensors(1024), apart=False)
    for _ in range(45):
        receiver.flat.vector[:256].normal_()
        push(sender, receiver)
        receiver.algorithm.receive()
        sender.algorithm.replenish()
    assert receiver.stats()["out_of_range"] == 0.25
    (warning,) = caplog.messages
    assert "25% of the weights" in warning


def test_exact_blocks_count_towards_max_bandwidth(workers):
    sender, receiver = workers(*[MODULO | {"max_bandwidth": 1e-3}] * 2, model=tensors(1024))
    receiver.queue.status.set_range_request(0, RangeRequest.EXACT)
    train([sender, receiver], 3)
    assert sender.counter.sent_bytes() == 4096
    assert sender._byte_budget._left == pytest.approx(sender.transport.spec.message_bytes() - 4096, abs=1)


@pytest.mark.parametrize(
    "option",
    [{"compress": "int8"}, {"compress": "bfloat16"}, {"compress": "float16"}],
    ids=str,
)
@pytest.mark.parametrize(("rate", "warns"), [(1e-6, True), (1e-3, False)])
def test_warning_if_rounding_outweighs_the_updates(workers, caplog, option, rate, warns):
    team = workers(*[LOSSLESS | option] * 2, model=tensors(1024), apart=False)
    train(team, 33, noise(rate))
    assert ["compress: modulo" in message for message in caplog.messages] == [True, True] * warns


def test_no_rounding_warning_during_a_warm_up(workers, caplog):
    team = workers(*[LOSSLESS | {"compress": "int8"}] * 2, model=tensors(1024), apart=False)
    for step in range(33):
        train(team, 1, noise(1e-6 * step))
    assert not caplog.messages


class Half(gosgd.Compressor):
    """A float16 compressor that overwrites its arguments and counts its messages."""

    def __init__(self):
        self.count = torch.zeros(())

    def encode(self, vector):
        self.count += 1
        return torch.tensor([True]), vector.neg_().half(), self.count.double()

    def decode(self, message, like):
        return like.copy_(message[1].neg_())


@pytest.mark.parametrize("compress", [Half, Half()])
def test_a_custom_compressor_equals_the_built_in_one(compress):
    results = []
    for option in ({"compress": compress}, {"compress": "float16"}):
        with gossip_workers() as start:
            team = start(*[option | {"rho": 2.0, "blocks": 3}] * 3)
            train(team, 4, noise(0.1))
            results.append(torch.stack([worker.flat.vector for worker in team]))
    assert torch.equal(*results)


@pytest.mark.parametrize("compress", ["float16", "bfloat16", "int8", "modulo", Half])
def test_buffers_are_exact(workers, compress):
    sender, receiver = workers(*[{"compress": compress, "blocks": 32, "slots": 32}] * 2)
    buffers = slice(sender.flat.parameter_size, None)
    expected = receiver.flat.vector[buffers].lerp(sender.flat.vector[buffers].mul_(1e10), 1 / 3)
    push(sender, receiver)
    receiver.algorithm.receive()
    assert torch.equal(receiver.flat.vector[buffers], expected)
    assert sender.counter.sent_bytes() == sender.transport.spec.message_bytes()


def test_each_block_of_a_custom_compressor_has_checkpointed_state(workers, caplog):
    sender, receiver = workers(*[{"compress": Half, "blocks": 2}] * 2)
    push(sender, receiver)
    state = sender.state_dict()
    receiver.load_state_dict(state)
    assert receiver.state_dict()["compressors"]["blocks"] == {0: {"count": 1}, 1: {"count": 1}}
    with gossip_workers() as start:
        start({"compress": Half, "blocks": 3})[0].load_state_dict(state)
    assert "starts afresh" in caplog.text


@pytest.mark.parametrize(
    ("hooks", "expected"),
    [
        ({"encode": lambda _, vector: vector.half()}, r"got float16\[1024\] from encode, expected a tuple"),
        ({"encode": lambda _, vector: (vector, vector)}, "8,192 bytes .* at most their uncompressed 4,096"),
        ({"encode": lambda _, vector: (vector.view(-1, 7),)}, "encode failed on 1,024 values"),
        ({"encode": lambda _, vector: (vector[vector > 2], vector.half())}, r"got \(float32\[0\], .* first call"),
        ({"decode": lambda _, message, like: like[1:]}, r"got float32\[1023\] from decode, expected float32\[1024\]"),
        ({"decode": lambda _, message, like: like[None]}, r"got float32\[1, 1024\] from decode"),
        ({"decode": lambda _, message, like: None}, "got None from decode"),
    ],
)
def test_a_faulty_compressor_is_named(workers, hooks, expected):
    options = {"compress": type("Faulty", (Half,), hooks)}
    with pytest.raises(UserError, match=f"compressor Faulty: .*{expected}"):
        push(*workers(options, options, model=tensors(1024), apart=False))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        *(({"compress": name}, "would destroy the weights.*modulo.*CHOCO") for name in ("int4", "sign", "topk")),
        ({"compress": "modolu"}, "got .*modolu.*expected one of none, float16"),
        ({"compress": True}, "expected one of"),
        ({"compress": "torch.nn:Linear"}, "of a gosgd.Compressor"),
        ({"compress": {"name": "modulo", "bits": 1}}, "got bits=1, expected 2, 3 or 4"),
        ({"compress": {"name": "modulo", "bit": 2}}, "unexpected keyword argument 'bit'"),
        ({"wire_dtype": "int8"}, "wire_dtype was removed: use compress"),
        ({"compress": "modulo", "trace": "events"}, "cannot be replayed"),
    ],
)
def test_invalid_options(options, expected):
    with pytest.raises(UserError, match=expected):
        gosgd.GoSGD.Options.of(**options).check(2)


def test_a_worker_with_another_compressor_cannot_join(workers):
    founder, _ = workers(MODULO, MODULO)
    job = gosgd.Job(2, 2, 2, founder.job.directory, supervised=True)
    joining = gosgd.GoSGD(make_model(), job=job, compress={"name": "modulo", "bits": 3})
    try:
        with pytest.raises(UserError, match="`compress`"):
            joining.start()
    finally:
        joining.abandon()


def test_a_sender_widens_its_range_for_a_receiver_that_it_never_hears_from(workers):
    sender, receiver = workers(MODULO, MODULO, model=tensors(4096), apart=False)
    receiver.flat.vector.add_(4e-3 * torch.randn(4096))
    failed = []
    for _ in range(3):
        sender.flat.vector.add_(1e-3 * torch.randn(4096))
        push(sender, receiver)
        receiver.algorithm.receive()
        failed.append(receiver.stats()["out_of_range_groups"] - sum(failed))
    assert failed[0] > 24
    assert failed[2] < 4
    assert receiver.stats()["exact_blocks"] == 0


def weights_after_mixed_messages(dtype):
    """Let several messages arrive for each block, of which some have a wider range and some are exact."""
    with gossip_workers() as start:
        team = start(*[MODULO | {"rho": 2.0, "blocks": 5}] * 4, model=lambda: make_model(dtype), apart=False)
        for step in range(8):
            team[step % 4].status.set_range_request(step % 5, RangeRequest(1 + step % 3))
            train(team, 1, noise(0.01))
        return torch.cat([worker.flat.vector.double() for worker in team])


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16], ids=str)
def test_batches_of_small_blocks_give_the_weights_of_single_messages(dtype, monkeypatch):
    sizes = []
    monkeypatch.setattr(
        modulo_batches, "BlockBatch", lambda blocks: sizes.append(len(blocks)) or modulo.BlockBatch(blocks)
    )
    batched = weights_after_mixed_messages(dtype)
    assert max(sizes) >= 4
    sizes.clear()
    monkeypatch.setattr(modulo_batches, "_BATCH_GROUPS", 1)
    single = weights_after_mixed_messages(dtype)
    assert not sizes
    assert ((batched - single).abs() < 1e-6).double().mean() > 0.99  # rounding may flip a code
