"""Compressed gossip between GPU workers, and compressed exchanges over NCCL."""

import threading

import numpy as np
import pytest
import torch
from support.compressors import Half
from support.fixtures import team  # noqa: F401
from support.gossip_in_process import gossip_workers, make_model, push
from support.push_sum import receive
from support.streamed_training import StreamedWorker

from gosgd.gossip.compression.base import Placement, Workspace
from gosgd.gossip.compression.loading import Compression

pytestmark = pytest.mark.gpu


def exchange(device, compress):
    with gossip_workers() as start:
        options = {"compress": compress, "memory": "host", "blocks": 2}
        team = start(options, options, model=lambda: make_model().to(device), apart=False)
        updates = (0.01 * torch.randn(20, team[0].flat.dimension)).to(device)
        for step, update in enumerate(updates):
            sender, receiver = team[step % 2], team[1 - step % 2]
            sender.flat.vector.add_(update)
            for thread in threading.enumerate():
                if thread.name == "gosgd-page-lock":  # copies block until their buffers are pinned
                    thread.join()
            torch.cuda.set_sync_debug_mode("error" if step > 1 else "default")
            try:
                push(sender, receiver)
                sender.queue.finish()
                assert receive(receiver.algorithm) == 2
                for worker in team:
                    worker.payload.monitor.end_step()
                receiver.queue.finish()
            finally:
                torch.cuda.set_sync_debug_mode("default")
        team[0].load_state_dict(team[0].state_dict())
        return team[0].flat.vector.cpu(), team[0].stats().get("out_of_range_groups")


@pytest.mark.filterwarnings("ignore:Synchronization debug mode")
@pytest.mark.parametrize("compress", ["modulo", "int8", "float16", Half])
def test_messages_need_no_host_sync_and_give_the_weights_of_a_cpu(compress):
    (on_gpu, gpu_failures), (on_cpu, cpu_failures) = exchange("cuda", compress), exchange("cpu", compress)
    assert gpu_failures == cpu_failures
    assert (on_gpu - on_cpu).abs().median() < 1e-4


@pytest.mark.gpu(devices=2)
@pytest.mark.parametrize(("compress", "dtype"), [("int2", torch.float32), ("int4", torch.bfloat16)], ids=str)
def test_compressed_diloco_over_nccl_delivers_the_mean_update(team, stand_in_log, compress, dtype):  # noqa: F811
    options = {"tau": 2, "blocks": 2, "overlap_steps": 2, "outer_lr": 1, "outer_momentum": 0, "compress": compress}
    workers = team("diloco", 2, options, worker=StreamedWorker, dtype=dtype, device="cuda", gpus=2)
    workers.ask("drift", 1, 0.1)
    expected = np.mean(workers.ask("weights"), 0)
    workers.ask("drift", 80, 0.0)
    np.testing.assert_allclose(workers.ask("weights"), [expected] * 2, rtol=torch.finfo(dtype).eps, atol=1e-3)
    assert not stand_in_log.events("race")


def test_int8_rounds_a_large_shard_without_bias():
    vector = torch.randn(2**21 + 100, device="cuda")
    compressor = Compression("int8").create(vector)
    compressor.bind(vector, Placement.of(vector), Workspace(vector))
    compressor.start_synchronous(vector)
    error = compressor.decode(compressor.encode(vector), vector) - vector
    assert error.abs().max() < vector.abs().max() / 125
    assert error.mean().abs() < 1e-3
