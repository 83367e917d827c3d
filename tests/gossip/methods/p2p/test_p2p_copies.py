"""`p2p` moves weights between GPU and host through pinned memory only."""

import threading
from collections import Counter

import pytest
import torch
from support.remote_objects import until
from torch.utils._python_dispatch import TorchDispatchMode

import gosgd

pytestmark = pytest.mark.gpu(devices=2, only="stand-in")

SIZE = 1 << 19


class HostCopies(TorchDispatchMode):
    """Counts the bytes copied between GPU and host, separately for pinned and pageable host memory."""

    def __init__(self):
        super().__init__()
        self.nbytes = Counter()

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **(kwargs or {}))
        if operation.overloadpacket in (torch.ops.aten.copy_, torch.ops.aten._to_copy):
            source = args[operation.overloadpacket is torch.ops.aten.copy_]
            if source.is_cpu != result.is_cpu and source.numel() > 1:
                host = source if source.is_cpu else result
                self.nbytes["pinned" if host.is_pinned() else "pageable"] += host.nbytes
        return result


class CountingWorker:
    def __init__(self, method, rank, options):
        torch.cuda.set_device(rank)
        self.model = torch.nn.ParameterList([torch.arange(float(SIZE), device="cuda")])
        self.exchange = gosgd.build(method, self.model, **options)
        self.exchange.snapshots.publish_regularly(False)
        self.exchange.start()
        self.model[0].data += 2 * rank

    def step(self):
        until(lambda: all(thread.name != "gosgd-page-lock" for thread in threading.enumerate()))
        with HostCopies() as copies:
            self.exchange.step()
        return copies.nbytes

    def offsets(self):
        return (self.model[0].detach().cpu() - torch.arange(SIZE)).unique().tolist()

    def messages(self):
        stats = self.exchange.stats()
        return stats["sent"] + stats["received"]


def test_a_message_crosses_the_bus_once_on_each_side_and_never_from_pageable_memory(team, stand_in_log):
    job = team("p2p", 2, {}, worker=CountingWorker)
    for worker in 3 * job.workers:
        worker.ask("step")
    messages_before = sum(job.ask("messages"))
    nbytes = sum((worker.ask("step") for worker in 2 * job.workers), Counter())
    assert nbytes == {"pinned": 4 * SIZE * (sum(job.ask("messages")) - messages_before)}
    assert job.ask("offsets") == [[1], [1]]
    assert not stand_in_log.events("race")
