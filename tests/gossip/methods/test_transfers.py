"""Synchronous transfers are pipelined, and their process groups have the configured timeout and priority."""

import pytest
import torch
import torch.distributed as dist
from support.remote_objects import RemoteError
from torch import nn

import gosgd
from gosgd.gossip.runtime.devices import transfer_pipeline
from gosgd.gossip.schedules import neighbour_exchange

CHUNK = 16


class FourChunks:
    def __init__(self, method, rank, options, device="cpu", own_group=False, low_latency_s=0):
        transfer_pipeline._LOW_LATENCY_S = low_latency_s
        transfer_pipeline._BUCKET_NUMEL_LIMITS = CHUNK, CHUNK
        transfer_pipeline._MIN_BYTES_IN_FLIGHT = neighbour_exchange.BUFFER_BYTES = 4 * CHUNK
        if device != "cpu":
            torch.cuda.set_device(rank)
        self.model = nn.Linear(4 * CHUNK, 1, bias=False, device=device)
        self.exchange = gosgd.METHODS.get(method)(self.model, **options)
        if own_group:
            self.exchange.job.process_group(self.model.weight.device)

    def start(self):
        self.exchange.start()

    def steps(self, count):
        for _ in range(count):
            self.exchange.step()

    def most_chunks_in_flight(self):
        self.exchange._mixing.wait()
        pipeline = self.exchange._mixing._queue._pipeline
        return len(pipeline._in_flight) + len(pipeline._free_scratch)

    def answer_late(self):
        """Act as the peer of worker 0, but reply only after three of its chunks have arrived."""
        group = self.exchange.side_groups.get("overlap")
        for count in (3, 1):
            for _ in range(count):
                dist.recv(torch.empty(CHUNK), 0, group, tag=1)
            for _ in range(count):
                dist.send(torch.zeros(CHUNK), 0, group, tag=2)

    def group_options(self):
        """Return the timeout and whether the stream has a high priority, by process group."""
        device, groups = self.model.weight.device, self.exchange.side_groups
        options = {
            name: (group or dist.group.WORLD)._get_backend(device).options
            for name, group in {"default": None, "exchange": self.exchange.group, **groups}.items()
        }
        return {
            name: (one._timeout.total_seconds(), getattr(one, "is_high_priority_stream", False))
            for name, one in options.items()
        }


@pytest.mark.slow
@pytest.mark.parametrize("overlap_steps", [0, 1])
def test_a_chunk_is_sent_before_the_previous_one_is_answered(team, overlap_steps):
    options = {"schedule": "ring", "overlap_steps": overlap_steps, "timeout_s": 60}
    workers = team("matrix", 2, options, worker=FourChunks)
    workers.ask("start")
    first, second = workers.workers
    first.begin("steps", 1)
    second.ask("answer_late")
    first.answer()


@pytest.mark.slow
def test_small_overlapped_chunks_leave_one_at_a_time_if_the_latency_is_low(team):
    workers = team("matrix", 2, {"schedule": "ring", "overlap_steps": 1}, worker=FourChunks, low_latency_s=60)
    workers.ask("start")
    workers.ask("steps", 2)
    assert max(workers.ask("most_chunks_in_flight")) <= 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "options", "own_group"),
    [("matrix", {"schedule": "ring", "overlap_steps": 1}, True), ("fully_sync", {}, False), ("easgd", {}, False)],
)
def test_timeout_applies_to_all_groups_except_that_of_the_script(team, method, options, own_group):
    workers = team(method, 2, options | {"timeout_s": 4000}, worker=FourChunks, own_group=own_group)
    workers.ask("start")
    groups, _ = workers.ask("group_options")
    assert groups.pop("default") == (300 if own_group else 4000, False)
    assert set(groups.values()) == {(4000, False)}


@pytest.mark.slow
@pytest.mark.nightly
def test_a_transfer_to_a_stalled_peer_times_out(team):
    workers = team("matrix", 2, {"schedule": "ring", "overlap_steps": 1, "timeout_s": 5}, worker=FourChunks)
    workers.ask("start")
    with pytest.raises(RemoteError, match="Timed out waiting 5000ms"):
        workers.workers[0].ask("steps", 2)


@pytest.mark.gpu(devices=2)
def test_nccl_overlaps_on_a_high_priority_stream_with_the_configured_timeout(team):
    workers = team("persyn", 2, {"tau": 1, "overlap_steps": 1, "timeout_s": 4000}, worker=FourChunks, device="cuda")
    workers.ask("start")
    groups, _ = workers.ask("group_options")
    assert (groups["exchange"], groups["overlap"]) == ((4000, False), (4000, True))
