"""Learning-rate compensation when workers stall, fail or join, with slow messages, and in custom training loops."""

import copy
from statistics import fmean

import pytest
import torch
from support.joining_thread import start_or_join

import gosgd
from benchmarks.common import network_namespaces
from benchmarks.common.worker_threads import pass_time, run_workers, start
from benchmarks.progress.constant_gradient import Case, in_simulated_time, over_a_link
from gosgd.gossip.communication.queue import peers


def weight_and_optimizer():
    model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    model.weight.grad = -torch.ones_like(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=1.0)


@pytest.mark.slow
@pytest.mark.parametrize("blocks", [1, 8])
@pytest.mark.parametrize("rho", [0.1, 1, "auto"])
@pytest.mark.in_ci("auto-1", "0.1-8")
def test_effective_learning_rate_matches_ddp(rho, blocks):
    case = Case("cpu", {"rho": rho, "blocks": blocks}, steps=120)
    assert in_simulated_time(case).move == pytest.approx(1, abs=0.045)


@pytest.mark.slow
def test_effective_learning_rate_is_too_high_without_compensation():
    assert 1.4 < in_simulated_time(Case("cpu", {"rho": 3, "compensate": False}, steps=60)).move < 1.7


@pytest.mark.slow
@pytest.mark.parametrize("latency", [0, 0.15])
@pytest.mark.parametrize("topology", ["exponential", "uniform"])
@pytest.mark.in_ci("exponential-0.15")
def test_effective_learning_rate_matches_ddp_with_unequal_speeds(topology, latency):
    case = Case("cpu", {"rho": 1, "peers": topology}, steps=150, step_s=(0.1, 0.1, 0.2, 0.5))
    assert in_simulated_time(case, latency).move == pytest.approx(1, abs=0.045)


@pytest.mark.nightly
@pytest.mark.slow
def test_final_loss_with_adamw_does_not_depend_on_message_delay():
    """The labels come from a fixed network. Without compensation, the loss with delayed messages is far higher."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(4096, 16, generator=generator)
    targets = (inputs @ torch.randn(16, 8, generator=generator)).tanh() @ torch.randn(8, 1, generator=generator)
    torch.manual_seed(0)
    initial = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))

    def final_loss(latency, **options):
        def train(job):
            model = copy.deepcopy(initial)
            optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
            batches = torch.Generator().manual_seed(job.rank)
            with gosgd.attach(model, optimizer, job=job, rho=3, **options) as exchange:
                start(exchange)
                for rows in torch.randint(len(inputs), (160, 64), generator=batches):
                    optimizer.zero_grad()
                    (model(inputs[rows]) - targets[rows]).square().mean().backward()
                    pass_time(exchange)
                    optimizer.step()
            return (model(inputs) - targets).square().mean().item() if exchange.holds_consensus else 0.0

        return max(run_workers(4, train, latency=latency))

    assert final_loss(1.5) == pytest.approx(final_loss(0), rel=0.1)
    assert final_loss(1.5, compensate=False) > 1.2 * final_loss(0, compensate=False)


def speed_of_first_worker(disturb, joining=0):
    """Return how far the weight of worker 0 moves per local step, long after `disturb` was called at step 20."""

    def train(job):
        model, optimizer = weight_and_optimizer()
        exchange = gosgd.attach(model, optimizer, job=job, rho=1.0)
        weights = []
        with exchange:
            start_or_join(exchange, joins_after=30)
            for step in range(240):
                if step == 20 and disturb(exchange):
                    return None
                pass_time(exchange)
                optimizer.step()
                weights.append(model.weight.item())
        return (fmean(weights[-20:]) - fmean(weights[-120:-100])) / 100

    return run_workers(4, train, joining)[0]


@pytest.mark.slow
def test_dead_workers_do_not_inflate_effective_learning_rate(monkeypatch):
    monkeypatch.setattr(peers, "_LIVENESS_CHECK_INTERVAL_S", 0)  # failure detection uses the real clock

    def die(exchange):
        if exchange.job.rank >= 2:
            exchange.abandon()
        return exchange.job.rank >= 2

    assert speed_of_first_worker(die) == pytest.approx(1, abs=0.03)


@pytest.mark.slow
def test_stalled_worker_does_not_inflate_effective_learning_rate():
    def stop(exchange):
        if exchange.job.rank == 3:
            pass_time(exchange, 250)

    assert speed_of_first_worker(stop) == pytest.approx(1, abs=0.03)


@pytest.mark.slow
def test_workers_that_join_without_push_sum_mass_do_not_change_the_learning_rate():
    assert speed_of_first_worker(lambda exchange: False, joining=3) == pytest.approx(1, abs=0.03)


def test_single_worker_learning_rate_is_not_scaled():
    model, optimizer = weight_and_optimizer()
    with gosgd.attach(model, optimizer, rho=1.0):
        for _ in range(20):
            optimizer.step()
    assert model.weight.item() == 20


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [{}, {"bandwidth": "4kB/s"}], ids=["fast", "slow_for_adopted"])
def test_adopted_and_local_tensors_of_one_parameter_group_keep_their_learning_rate(cluster):
    def train(job):
        sizes = {"first": 4, "adopted": 2000, "personal": 4}
        model = torch.nn.ParameterDict({name: torch.zeros(size) for name, size in sizes.items()})
        model.adopted.requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1 / 200)
        with gosgd.attach(model, optimizer, job=job, rho=1, local=["personal"]) as exchange:
            start(exchange)
            sum(-tensor.sum() for tensor in model.requires_grad_().values()).backward()
            for _ in range(200):
                pass_time(exchange)
                optimizer.step()
        return exchange.holds_consensus, [model[name].mean().item() for name in sizes]

    _, moves = max(run_workers(2, train, **cluster))
    assert moves == pytest.approx([1, 1, 1], abs=0.045)


def with_master_weights(**options):
    """Return how far a bfloat16 model and its float32 master weights moved, and the bytes sent per second."""

    def train(job):
        model = torch.nn.ParameterList([torch.zeros(1000, dtype=torch.bfloat16)])
        master = torch.zeros(1000)
        master.grad = -torch.ones(1000)
        optimizer = torch.optim.SGD([master], lr=1 / 150)
        with gosgd.attach(model, optimizer, job=job, rho=1, **options) as exchange:
            start(exchange)
            for _ in range(150):
                pass_time(exchange)
                optimizer.step()
                model[0].data.copy_(master)
            bytes_per_s = exchange.stats()["sent_bytes"] / 150
        return exchange.holds_consensus, [model[0].mean().item(), master.mean().item()], bytes_per_s

    return max(run_workers(2, train))[1:]


@pytest.mark.slow
def test_master_weights_keep_their_learning_rate():
    moves, _ = with_master_weights()
    assert moves == pytest.approx([1, 1], abs=0.045)


@pytest.mark.slow
def test_max_bandwidth_includes_adopted_tensors():
    _, bytes_per_s = with_master_weights(max_bandwidth=1500)
    assert bytes_per_s == pytest.approx(1500, rel=0.05)


def own_loop(update, **options):
    """Run a custom loop that calls `exchange.step()`, and return how far the consensus weights moved per step."""

    def train(job):
        model, optimizer = weight_and_optimizer()
        with gosgd.build("gosgd", model, job=job, rho=3, **options) as exchange:
            start(exchange)
            for _ in range(200):
                pass_time(exchange)
                update(model, optimizer)
                exchange.step()
        return model.weight.item() / 200 if exchange.holds_consensus else 0.0

    return max(run_workers(4, train))


@pytest.mark.slow
def test_optimizer_is_auto_detected_in_custom_loop():
    assert own_loop(lambda model, optimizer: optimizer.step()) == pytest.approx(1, abs=0.045)


@pytest.mark.slow
def test_optimizer_of_unrelated_model_is_not_scaled():
    other, other_optimizer = weight_and_optimizer()

    def update(model, optimizer):
        other_optimizer.step()
        optimizer.step()

    own_loop(update)
    assert other.weight.item() == 4 * 200


@pytest.mark.slow
@pytest.mark.parametrize(("compensate", "warnings"), [(True, 4), (False, 0)])
def test_a_loop_without_an_optimizer_is_warned_once(caplog, compensate, warnings):
    assert own_loop(lambda model, optimizer: model.weight.data.add_(1), compensate=compensate) < 0.9
    assert caplog.text.count("call exchange.overlap(optimizer)") == warnings


def test_scheduler_and_state_dict_see_unscaled_learning_rate():
    def train(job):
        model, optimizer = weight_and_optimizer()
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        with gosgd.attach(model, optimizer, job=job, rho=1.0) as exchange:
            start(exchange)
            for _ in range(30):
                pass_time(exchange)
                optimizer.step()
                scheduler.step()
            return exchange.stats()["lr_factor"], optimizer.state_dict()["param_groups"][0]["lr"]

    for factor, learning_rate in run_workers(2, train):
        assert factor < 0.9
        assert learning_rate == 0.5**30


@pytest.mark.slow
@pytest.mark.parametrize(("rho", "blocks"), [(1, 1), ("auto", 8)])
@pytest.mark.in_ci("auto-*")
def test_effective_learning_rate_is_preserved_on_slow_link(rho, blocks):
    """Without compensation, the weights move about half as far.

    The tolerance is wide because the test uses real time.
    """
    pytest.importorskip("nixl", reason="nixl is not installed")
    if reason := network_namespaces.why_none():
        pytest.skip(reason)
    case = Case("cpu", {"rho": rho, "blocks": blocks}, steps=400, step_s=(0.03,) * 3, elements=1 << 16)
    assert over_a_link(case, copies_per_step=0.1).move == pytest.approx(1, abs=0.15)


def test_optimizer_step_calling_super_step_counts_once():
    class Subclass(torch.optim.SGD):
        def step(self, closure=None):
            return super().step(closure)

    # Creates an SGD first, because torch wraps a class's `step` with hooks at its first instance.
    model, _ = weight_and_optimizer()
    optimizer = Subclass(model.parameters(), lr=1.0)
    with gosgd.attach(model, optimizer) as exchange:
        for _ in range(3):
            optimizer.step()
    assert exchange.steps == 3
