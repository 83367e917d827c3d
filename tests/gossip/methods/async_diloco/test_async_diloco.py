"""`async_diloco` with workers in one process: in simulated time, over simulated links, and on emulated hosts."""

import threading

import pytest
import torch
from support.elastic_job import elastic_job
from support.hosts import why_no_nixl
from support.joining_thread import start_or_join
from support.remote_objects import until
from torch import nn

import gosgd
from benchmarks.common.worker_threads import pass_time, run_workers, start
from gosgd.gossip.communication.membership.host_members import enable_partition_simulation
from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.methods.async_diloco import delivery, shared_base
from gosgd.utils.errors import UserError

SIZE = 8 * 4096
COPY_BYTES = 4 * SIZE


class Weights(nn.Module):
    def __init__(self, size=SIZE):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(size))


def bandwidth(bytes_per_s):
    return f"{bytes_per_s}B/s"


def started(job, size=SIZE, joins_after=0, **options):
    exchange = gosgd.build("async_diloco", Weights(size), job=job, **options)
    start_or_join(exchange, joins_after)
    return exchange


def drift(exchange, steps, update=1.0):
    for _ in range(steps):
        pass_time(exchange)
        exchange.flat.vector.add_(update)
        exchange.step()


def hang(exchange, until_set):
    """Block until the event is set. This waits in real time, because the timeouts of `close` use the real clock."""
    exchange.job.clock.close()
    assert until_set.wait(60)


def end(exchange, **options):
    stats = exchange.stats()
    return exchange.close(**options), exchange.flat.vector, stats


def assert_one_model(results):
    assert sum(holds for holds, *_ in results) == 1
    for _, vector, _ in results:
        torch.testing.assert_close(vector, results[0][1])


@pytest.mark.slow
def test_final_model_averages_all_updates_of_workers_with_unequal_speeds():
    def train(job):
        exchange = started(job)
        while exchange.progress(240) < 1:
            drift(exchange, 1)
        return *end(exchange), exchange.steps

    results = run_workers(4, train, step_time=[1, 1, 2, 5])
    assert_one_model([result[:3] for result in results])
    steps = [result[3] for result in results]
    assert steps[0] > 4 * steps[3]
    assert results[0][2]["sent"] == pytest.approx(3 * steps[0] / 6, abs=4)
    torch.testing.assert_close(results[0][1], torch.full((SIZE,), sum(steps) / 4), rtol=1e-3, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("copies_per_s", "options", "period", "bits"),
    [
        (1.0, {}, 6, 2),
        (1.0, {"orthogonalize": False}, 10, 2),
        (0.04, {}, 7.5, 2),
        (0.04, {"bits": 1}, 6, 1),
        (0.01, {}, 15, 1),
        (0.01, {"period": 40}, 40, 2),
        (0.003, {}, 50, 1),
    ],
)
@pytest.mark.in_ci("*-options1-*", "*-options2-*", "*-options5-*", "*-options6-*")
def test_sync_period_and_quantization_bits_adapt_to_bandwidth(copies_per_s, options, period, bits):
    """The expected period is the shortest in which the updates use at most 90% of the link.

    At 1.03 bits per weight, the packets for three peers are 0.097 model copies, or 0.135 including status reports.
    """

    def train(job):
        exchange = started(job, **options)
        drift(exchange, 50)
        queued = sum(len(peer.unsent) for peer in exchange.queue.peers)
        pass_time(exchange)
        exchange.abandon()
        return exchange.period, exchange.stats()["bits"], queued

    results = run_workers(4, train, bandwidth=bandwidth(copies_per_s * COPY_BYTES))
    assert results == [(pytest.approx(period, rel=0.1), bits, 0)] * 4


@pytest.mark.slow
def test_bytes_sent_by_many_workers_stay_close_to_estimate():
    """An underestimate would saturate the link, so packets would arrive ever later and the weights would oscillate."""

    def train(job):
        exchange = started(job, bits=1, period=8)
        drift(exchange, 25)
        sent = exchange.stats()["sent_bytes"]
        planned = exchange.options.message_bytes(SIZE, torch.float32) + exchange.delivery.overhead_bytes()
        pass_time(exchange)
        exchange.abandon()
        return sent / (3 * 11 * planned)

    assert run_workers(12, train, bandwidth=bandwidth(COPY_BYTES)) == [pytest.approx(1.05, abs=0.07)] * 12


@pytest.mark.slow
def test_updates_do_not_queue_up_on_slow_link_at_start_of_training():
    def train(job):
        exchange = started(job, 16 * SIZE)
        drift(exchange, 100)
        streams = [pair for log in exchange.delivery.logs for pair in log.streams.items()]
        packets = [sum(stream.added for origin, stream in streams if origin.member.rank == rank) for rank in range(4)]
        pass_time(exchange)
        exchange.abandon()
        return max(packets) - min(packets)

    assert max(run_workers(4, train, bandwidth=bandwidth(0.002 * 16 * COPY_BYTES))) <= 2, "packets on their way"


@pytest.mark.slow
@pytest.mark.parametrize(("copy_s", "peers_are_fast"), [(40, False), (120, True)], ids=["all_links", "own_link"])
@pytest.mark.in_ci("all_links")
def test_worker_can_join_over_saturated_link_with_minimal_retransmit_buffer(monkeypatch, copy_s, peers_are_fast):
    monkeypatch.setattr(shared_base, "_SMALL_MODEL_LOG_BYTES", 0)
    if peers_are_fast:  # drop the minimum slot size, so that the slots are sized as for a large model
        monkeypatch.setattr("gosgd.gossip.methods.async_diloco.options._SMALL_SLOT_BYTES", 0)
    size = 4 * SIZE
    has_joined = threading.Event()

    def train(job):
        exchange = started(job, size, joins_after=10)
        waited_s = job.clock.now() - 10
        if job.rank == 3:
            drift(exchange, 20)
            has_joined.set()
        while not has_joined.is_set():
            if exchange.steps < 3.5 * copy_s:
                drift(exchange, 1)
            else:  # pausing training lets any worker join, so that a failing test does not hang
                pass_time(exchange)
                exchange.answer()
        exchange.abandon()
        return waited_s, exchange.delivery.bases_received

    link = bandwidth(4 * size / copy_s)
    waited_s, downloads = run_workers(3, train, joining=1, bandwidth=[None if peers_are_fast else link] * 3 + [link])[3]
    assert copy_s < waited_s < 2.5 * copy_s, "a copy takes about twice as long beside the updates"
    assert downloads == 1


@pytest.mark.slow
def test_sync_period_too_short_for_bandwidth_is_increased_with_warning(caplog):
    def train(job):
        exchange = started(job, period=1)
        drift(exchange, 60)
        pass_time(exchange)
        exchange.abandon()
        return exchange.period

    assert min(run_workers(2, train, bandwidth=bandwidth(0.005 * COPY_BYTES))) > 6
    assert caplog.text.count("too slow for period=1,") == 2


@pytest.mark.slow
@pytest.mark.parametrize("pause_steps", [30, 200])
def test_paused_worker_applies_missed_updates_or_refetches_global_weights(monkeypatch, caplog, pause_steps):
    monkeypatch.setattr(shared_base, "_SMALL_MODEL_LOG_BYTES", 0)

    def train(job):
        exchange = started(job, period=5)
        drift(exchange, 10)
        if job.rank == 1:
            pass_time(exchange, pause_steps)
        else:
            drift(exchange, pause_steps)
        kept = exchange.stats()["kept_bytes"]
        drift(exchange, 20)
        assert kept <= COPY_BYTES
        return end(exchange)

    results = run_workers(3, train)
    assert_one_model(results)
    assert [stats["bases_received"] for *_, stats in results] == [0, pause_steps == 200, 0]
    assert ("fetching the current global weights" in caplog.text) == (pause_steps == 200)
    assert results[0][1].mean() == pytest.approx(30 + 2 * pause_steps / 3, abs=3)


def until_worker_1_asks_for_the_base(job):
    """Run until worker 1 has dropped its base weights after a long pause, but worker 0 has not read its request yet."""
    exchange = started(job, period=2)
    drift(exchange, 4)
    if job.rank == 1:
        pass_time(exchange, 100)
        while exchange.status.state != State.JOINING:
            exchange.answer()
            pass_time(exchange, 10)
    else:
        drift(exchange, 80)
        while exchange.queue.peers[0].state() != State.JOINING:
            exchange.answer()
            pass_time(exchange, 10)
    return exchange


@pytest.mark.slow
def test_worker_still_fetching_global_weights_at_close_gets_final_model(monkeypatch):
    monkeypatch.setattr(shared_base, "_SMALL_MODEL_LOG_BYTES", 0)

    def train(job):
        exchange = until_worker_1_asks_for_the_base(job)
        pass_time(exchange, 100 if job.rank else 200)
        return end(exchange)

    results = run_workers(2, train, step_time=0.01)  # the pauses are shorter than the timeout of the request
    assert_one_model(results)
    assert results[1][1].mean() == pytest.approx((84 + 4) / 2, abs=1.5)


@pytest.mark.slow
@pytest.mark.parametrize("wakes", [False, True])
def test_worker_keeps_training_when_only_peer_that_can_send_it_weights_hangs(monkeypatch, wakes):
    monkeypatch.setattr(shared_base, "_SMALL_MODEL_LOG_BYTES", 0)
    monkeypatch.setattr(delivery, "_BOOTSTRAP_TIMEOUT_S", 100.0)
    has_trained, has_ended = threading.Event(), threading.Event()

    def train(job):
        exchange = until_worker_1_asks_for_the_base(job)
        if job.rank == 0:
            while not has_trained.is_set():
                pass_time(exchange)
            if not wakes:
                hang(exchange, has_ended)
        else:
            began = job.clock.now()
            drift(exchange, 1, update=0.0)
            drift(exchange, 20)
            has_trained.set()
            assert job.clock.now() - began < 150
        result = end(exchange, timeout_s=60 if wakes else 0.2)
        has_ended.set()
        return result

    results = run_workers(2, train)
    if wakes:
        assert_one_model(results)
        assert results[1][1].mean() == pytest.approx((84 + 24) / 2, abs=1.5)
    else:
        assert [holds for holds, *_ in results] == [False, True]
        assert results[1][1].mean() > 24 / 2


@pytest.mark.slow
@pytest.mark.parametrize("both_yield", [False, True])
@pytest.mark.in_ci("True")
def test_workers_agree_on_one_model_after_long_network_partition(monkeypatch, both_yield):
    monkeypatch.setattr(shared_base, "_SMALL_MODEL_LOG_BYTES", 0)
    if both_yield:
        monkeypatch.setattr(delivery, "_LOWER_RANK_YIELD_RATIO", 0.0)
    sides, creating_sides = [], threading.Lock()

    def train(job):
        with creating_sides:
            if not sides:
                sides.append(enable_partition_simulation(job.directory))
        exchange = started(job, period=2)
        drift(exchange, 5)
        sides[0][job.rank] = job.rank
        drift(exchange, 100, update=1.0 + job.rank)
        sides[0][job.rank] = 0
        drift(exchange, 30, update=0.0)
        return end(exchange)

    results = run_workers(2, train)
    assert_one_model(results)
    assert round(float(results[0][1].mean()) / 50) in ((1, 2) if both_yield else (1,)), "the progress of one side"


def test_single_worker_applies_exact_updates_and_sends_weights_to_joining_worker():
    update = torch.randn(SIZE, generator=torch.Generator().manual_seed(0))

    def train(job):
        exchange = started(job, joins_after=50, outer_momentum=0.5)
        if job.rank == 0:
            drift(exchange, 25, update=update)
            torch.testing.assert_close(exchange.flat.vector, 25 * update)
            assert exchange.stats()["sent"] == 0
            drift(exchange, 50, update=0.0)
        return end(exchange)

    results = run_workers(1, train, joining=1)
    assert_one_model(results)
    torch.testing.assert_close(results[1][1], 25 * update)


@pytest.mark.slow
def test_nan_weights_are_not_sent_and_are_reset_to_global_weights():
    def train(job):
        exchange = started(job, period=4, outer_momentum=0.5)
        drift(exchange, 12)
        if job.rank == 1:
            exchange.flat.vector[5::4096] = torch.nan  # not among the elements that are checked after each step
        drift(exchange, 30)
        assert exchange.base.isfinite().all()
        return end(exchange)

    results = run_workers(2, train)
    assert_one_model(results)
    assert [stats["recoveries"] for *_, stats in results] == [0, 1]


def test_repeated_divergence_raises_diverged_error():
    def train(job):
        exchange = started(job)
        with pytest.raises(gosgd.DivergedError, match="training has diverged"):
            drift(exchange, 5, update=torch.inf)
        return exchange.steps

    assert run_workers(2, train)[0] == 4


def test_bfloat16_parameter_in_float32_model_is_synchronized():
    def train(job):
        model = nn.Sequential(Weights(4096), Weights(4096).bfloat16())
        with gosgd.build("async_diloco", model, job=job, period=2) as exchange:
            start(exchange)
            for _ in range(8):
                pass_time(exchange)
                model[1].weight.data.add_(2.0 * job.rank)
                exchange.step()
        return model[1].weight.detach()

    for weight in run_workers(2, train):
        assert torch.equal(weight, torch.full_like(weight, 8.0))


@pytest.mark.slow
@pytest.mark.parametrize("stays", [(False, False, False), (False, True, True), (True, True, False)])
@pytest.mark.in_ci("stays0", "stays1")
def test_final_model_includes_updates_of_workers_that_left_early(stays):
    def train(job):
        exchange = started(job)
        drift(exchange, 7)
        return end(exchange, stay=stays[job.rank])

    ((vector,),) = [[vector for holds, vector, _ in run_workers(3, train) if holds]]
    torch.testing.assert_close(vector, torch.full((SIZE,), 7.0))


def test_early_close_returns_promptly_while_peers_keep_sending(caplog):
    def train(job):
        exchange = started(job, period=1)
        drift(exchange, 30 if job.rank else 3)
        began = job.clock.now()
        exchange.close(stay=job.rank > 0)
        return job.clock.now() - began

    assert run_workers(2, train)[0] < 5
    assert "have not received" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("hanging", [0, 2])
@pytest.mark.in_ci("0")
def test_final_model_comes_from_healthy_worker_when_another_hangs(hanging):
    has_final_model = threading.Event()

    def train(job):
        exchange = started(job, period=2)
        drift(exchange, 3)
        if job.rank == hanging:
            hang(exchange, has_final_model)
        else:
            drift(exchange, 30)
        result = end(exchange, timeout_s=0.5)
        if result[0]:
            has_final_model.set()
        return result

    (vector,) = [vector for holds, vector, _ in run_workers(3, train) if holds]
    assert vector.mean() == pytest.approx(23, abs=1)


def test_resumed_workers_start_from_rank_0_weights():
    def train(job):
        exchange = gosgd.build("async_diloco", Weights(), job=job)
        exchange.flat.vector.fill_(1.0 + job.rank)
        exchange.load_state_dict({"job_step": 40})
        start(exchange, 30 + 20 * job.rank)
        assert (exchange.counter.job_step, float(exchange.base.max())) == (40, 1.0)
        return end(exchange)

    assert_one_model(run_workers(2, train))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "stored", "orthogonal"),
    [
        ({}, None, True),
        ({"outer_lr": 1.0}, None, False),
        ({"outer_momentum": 0.5}, None, False),
        ({"outer_lr": 1.0, "orthogonalize": True}, None, True),
        ({}, {"job_step": 3}, False),  # a checkpoint of gosgd 0.3.0
        ({}, {"job_step": 3, "orthogonalize": False}, False),
        ({}, {"job_step": 3, "orthogonalize": True}, True),
        ({"orthogonalize": True}, {"job_step": 3}, True),
    ],
)
def test_updates_are_orthogonalized_unless_options_or_checkpoint_disable_it(options, stored, orthogonal):
    """Without orthogonalization, a constant update changes a weight matrix by as much as a bias."""

    def train(job):
        model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32))
        for parameter in model.parameters():
            nn.init.zeros_(parameter)
        with gosgd.build("async_diloco", model, job=job, **options) as exchange:
            if stored is not None:
                exchange.load_state_dict(stored)
            start(exchange)
            drift(exchange, 30)
        return exchange.state_dict()["orthogonalize"], (model[0].weight.mean() / model[1].bias.mean()).item()

    recorded, ratio = run_workers(2, train)[0]
    assert recorded == orthogonal
    assert (ratio != pytest.approx(1, rel=0.02)) == orthogonal


@pytest.mark.parametrize(
    ("optimizer", "options", "orthogonal"),
    [
        (lambda model: torch.optim.AdamW(model.parameters()), {}, True),
        (lambda model: torch.optim.Muon(model.parameters()), {}, False),
        (gosgd.MuonAdamW, {}, False),
        (gosgd.MuonAdamW, {"orthogonalize": True}, True),
    ],
)
def test_outer_updates_are_not_orthogonalized_by_default_with_muon_optimizer(optimizer, options, orthogonal):
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
    with gosgd.attach(model, optimizer(model), method="async_diloco", **options) as exchange:
        assert exchange.state_dict()["orthogonalize"] == orthogonal


@pytest.mark.parametrize("is_called_first", [True, False])
def test_outer_updates_are_not_orthogonalized_if_the_local_ones_are(is_called_first):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    optimizer = torch.optim.AdamW(model.parameters())
    if is_called_first:
        gosgd.orthogonalize(model, optimizer)
    with gosgd.attach(model, optimizer, method="async_diloco") as exchange:
        gosgd.orthogonalize(model, optimizer)
        exchange.start()
        assert not exchange.state_dict()["orthogonalize"]


@pytest.mark.parametrize("orthogonalize", [True, "auto", False])
def test_single_worker_orthogonalizes_on_request_and_otherwise_says_that_it_does_not(orthogonalize, caplog):
    model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32))
    nn.init.zeros_(model[0].weight)
    with gosgd.build("async_diloco", model, orthogonalize=orthogonalize, period=4) as exchange:
        for _ in range(40):
            model[0].weight.data.add_(torch.diag(torch.linspace(1, 8, 32)))
            exchange.step()
        assert exchange.stats()["orthogonalizes"] == (orthogonalize is True)
    diagonal = model[0].weight.detach().diagonal()
    ratio = float(diagonal[-1] / diagonal[0])
    assert ratio < 2 if orthogonalize is True else ratio == pytest.approx(8)
    assert ("does not orthogonalize" in caplog.text) == (orthogonalize == "auto")


def test_recording_a_replay_trace_is_rejected_as_unsupported(tmp_path):
    with pytest.raises(UserError, match="got trace=events with async_diloco, expected off"):
        gosgd.build("async_diloco", Weights(), trace="events")
    with gosgd.build("async_diloco", Weights()) as exchange, pytest.raises(UserError, match="cannot record a trace"):
        exchange.tracer.begin(tmp_path, updates=False)


@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
def test_elastic_hosts_agree_on_final_model_without_fetching_weight_snapshots(monkeypatch):
    monkeypatch.setenv("UCX_TLS", "tcp")
    monkeypatch.setenv("UCX_NET_DEVICES", "lo")
    remote = "gosgd.gossip.communication.transports.remote"
    for name in (
        "_IDLE_UPDATE_INTERVAL_S",
        "_TRAINING_UPDATE_INTERVAL_S",
        "_EXIT_CHECK_INTERVAL_S",
        "_HISTORY_INTERVAL_S",
    ):
        monkeypatch.setattr(f"{remote}.network_thread.{name}", 0.05)
    monkeypatch.setattr(f"{remote}.multi_host.ABSENCE_TIMEOUT_S", 0.5)
    with elastic_job(founders=2, capacity=6, method="async_diloco", period=2) as job:
        first, second = job.start("A", 0, 1)
        job.train(5)
        (lost,) = job.start("B", 2)
        (leaving,) = job.start("C", 3)
        job.train(5)
        job.lose(lost)
        job.train(5)
        job.leave(leaving)
        (late,) = job.start("D", 4)
        job.train(5)
        until(lambda: job.answer() or torch.allclose(late.base, first.base, atol=1e-5))
        with late.consensus_weights():
            assert torch.equal(late.flat.vector, late.base)
        assert late.counter.total_steps() == 10 + 20 + 15 + 15
        assert job.finish() == [True, False, True]
        for worker in (second, late):
            torch.testing.assert_close(worker.flat.vector, first.flat.vector)
        assert all(remote.snapshots is None for remote in late.transport.remotes())
