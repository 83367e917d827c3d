"""The simulated cost of a GoSGD message, which must not depend on the order of the ranks."""

import pytest
import torch

import gosgd
from benchmarks.common.worker_threads import pass_time, run_workers, start


@pytest.mark.parametrize("merges_before_update", [True, False])
@pytest.mark.parametrize("options", [{"rho": 1, "peers": "ring"}, {"rho": 3, "blocks": 2}], ids=["ring", "streamed"])
def test_exactly_equal_workers_send_equally_much(options, merges_before_update):
    def train(job):
        exchange = gosgd.build("gosgd", torch.nn.ParameterList([torch.zeros(8)]), job=job, **options)
        start(exchange)
        for _ in range(10):
            pass_time(exchange)
            if merges_before_update:
                exchange.receive()
            exchange.step()
        sent = exchange.stats()["sent"]
        pass_time(exchange)
        exchange.abandon()
        return sent

    assert run_workers(4, train, latency=0.01) == pytest.approx([10 * options["rho"]] * 4, abs=1)


@pytest.mark.parametrize(
    ("nbytes", "departure", "per_node", "arrival", "acknowledgement"),
    [
        pytest.param(40_000, None, 1, 3 * 2 + 1, 9, id="requested"),
        pytest.param(39_200, 1.0, 1, 1 + 2 + 1, 6, id="paced and eager"),
        pytest.param(79_200, 1.0, 1, 1 + 3 * 2 + 2, 11, id="paced and too large"),
        pytest.param(40_000, None, 2, 1, 1, id="within a node"),
    ],
)
def test_a_message_pays_its_round_trips_and_control_bytes(nbytes, departure, per_node, arrival, acknowledgement):
    def observe(job):
        exchange = gosgd.build("gosgd", torch.nn.ParameterList([torch.zeros(8)]), job=job)
        start(exchange)
        if job.rank == 0:
            job.clock.send("message", 1, nbytes, departure=departure)
        waiting = []
        for _ in range(12):
            waiting.append((job.clock.in_flight("message"), job.clock.acknowledgement_in_flight("message")))
            pass_time(exchange)
        exchange.abandon()
        return waiting.count((True, False)), sum(map(any, waiting)), job.clock.reception("message")

    *seconds, (began, arrived) = run_workers(2, observe, bandwidth="40kB/s", latency=2.0, workers_per_node=per_node)[0]
    assert seconds == [arrival, acknowledgement]
    assert arrived == pytest.approx(arrival if per_node == 1 else began)
