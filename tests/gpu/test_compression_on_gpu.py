"""Compressed gossip between GPU workers in one process."""

import threading

import pytest
import torch
from support.compressors import Half
from support.gossip_in_process import gossip_workers, make_model, push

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
                assert receiver.queue.poll() == 2
                for worker in team:
                    worker._compression_monitor.end_step()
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
