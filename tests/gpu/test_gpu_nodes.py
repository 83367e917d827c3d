"""GoSGD on two hosts with two GPUs each, where each GPU lags one step behind its host."""

import contextlib
from collections import Counter

import pytest
import torch
from support.gpus import blocked
from support.hosts import KEY, why_no_nixl
from support.remote_objects import answers, ask_all, in_new_process, until

import gosgd
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.transports.remote import network_thread
from gosgd.gossip.methods.gosgd import automatic_rate, options
from gosgd.gossip.runtime.job import Job

pytestmark = [
    pytest.mark.gpu(devices=4, only="stand-in"),
    pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl()),
]

RANKS, BLOCKS, RHO = ((0, 1), (2, 3)), 29, 0.8


class NodeWorker:
    """A worker with the blocks, message buffers and tuned rho of a 124M-parameter model, and unlimited bandwidth."""

    def __init__(self, rank, directory, store):
        options._LARGE_MODEL_NUMEL = 1
        automatic_rate.best_rho = lambda *_: RHO
        network_thread._IDLE_UPDATE_INTERVAL_S = network_thread._TRAINING_UPDATE_INTERVAL_S = 0.1
        torch.cuda.set_device(rank)
        hosts = Hosts(torch.distributed.FileStore(store), KEY, "job", RANKS, RANKS[rank // 2])
        job = Job(rank, 4, rank % 2, ShmDirectory(directory, 4, 4), supervised=True, hosts=hosts)
        self.model = torch.nn.ParameterList([torch.ones(BLOCKS * 1024, device="cuda")])
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.exchange = gosgd.build("gosgd", self.model, job=job, rho="auto", blocks=BLOCKS)
        self.exchange.overlap(self.optimizer)
        self.exchange.snapshots.publish_regularly(False)
        self.exchange._copier.timer = None  # timing the copies would wait for the GPU
        self.exchange._rate_tuner._link_rate_limit = lambda *_: 1
        self.exchange._rate_tuner.pacer.allowed = list
        self.exchange.start()
        transport = self.exchange.transport
        host_memory = [*transport._host_slots.own(), *transport._receive_buffers]
        local_peer = transport.me._replace(rank=rank ^ 1)
        until(lambda: transport.status_of(local_peer).started)
        host_memory += [transport._host_slots.open(local_peer, slot) for slot in range(transport._host_slots.count)]
        for tensor in host_memory:
            self.exchange._copier.backend._streams._pinner.request(tensor)
        until(lambda: all(tensor.is_pinned() for tensor in host_memory))
        self.model[0].data += rank
        self.backward_pass = contextlib.ExitStack()
        self.merges = Counter()
        self.merge, self.exchange.payload.merge = self.exchange.payload.merge, self.count_merge

    def count_merge(self, slot, weight, step, message):
        is_local = message.sender.rank // 2 == message.receiver.rank // 2
        self.merges["local" if is_local else "remote", slot.device.type] += 1
        return self.merge(slot, weight, step, message)

    def step(self):
        """Take a step, wait for the network to catch up, and return the step's merge counts by origin and device."""
        self.merges.clear()
        self.backward_pass.close()
        torch.cuda.synchronize()
        remotes = self.exchange.transport.remotes()
        until(lambda: not any(remote.connection.is_reading for remote in remotes))
        self.backward_pass.enter_context(blocked(torch.accelerator.current_stream()))
        self.optimizer.step()
        self.exchange.step()
        serial = self.exchange.transport._network._serial + 1
        for remote in remotes:
            remote.answer = True
        until(lambda: all(remote.confirmed > serial for remote in remotes))
        return self.merges

    def close(self):
        self.backward_pass.close()
        is_last = self.exchange.departure.leave()
        assert self.exchange.status.is_in_final_average, "the average has passed along the chain"
        self.exchange.departure.release(is_last)
        return self.model[0].detach().cpu().numpy() if is_last else None


def test_local_messages_stay_on_the_gpus_and_the_buffers_suffice_for_the_tuned_rate(tmp_path, stand_in_log):
    with contextlib.ExitStack() as stack:
        workers = []
        for ranks in RANKS:
            directory = ShmDirectory.create(4, 4)
            stack.callback(directory.remove)
            for rank in ranks:
                workers.append(in_new_process(NodeWorker, rank, directory.path, str(tmp_path / "store"), UCX_TLS="tcp"))
                stack.callback(workers[-1].kill)
        answers(workers)
        merges = [counts for _ in range(20) for counts in ask_all(workers, "step")][4 * 10 :]
        rates = {path: count / len(merges) / BLOCKS for path, count in sum(merges, Counter()).items()}
        assert set(rates) == {("local", "cuda"), ("remote", "cpu")}
        assert sum(rates.values()) > 0.5, "a block can go to the same peer only every three or four steps"
        (weights,) = [weights for weights in ask_all(workers, "close") if weights is not None]
    assert weights == pytest.approx(2.5)
    assert not stand_in_log.events("race")
