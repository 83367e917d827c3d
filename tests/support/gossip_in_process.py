"""Real GoSGD workers in a single process."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import torch
from support.hosts import KEY
from torch import nn
from torch.distributed import HashStore

import gosgd
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.runtime.job import Job


def make_model(dtype=torch.float32):
    """Return a model with buffers, in which no tensor's length is a multiple of 64."""
    return nn.Sequential(nn.Linear(37, 50), nn.BatchNorm1d(50), nn.Linear(50, 3)).to(dtype)


@contextlib.contextmanager
def gossip_workers():
    """Yield a function that starts one worker per dictionary of options, with different weights if `apart` is true.

    With `steps` > 0, the workers resume from that step, and each keeps its own model's weights.
    """
    directories = []
    made = []
    torch.manual_seed(0)

    def start(*options, model=make_model, own_hosts=False, apart=True, steps=0, states=()):
        count, store = len(options), HashStore()
        directories.extend(ShmDirectory.create(count + 1, count) for _ in range(count if own_hosts else 1))
        if own_hosts:
            ranks = tuple((rank,) for rank in range(count))
            hosts = [Hosts(store, KEY, "job", ranks, own) for own in ranks]
            jobs = [Job(rank, count, 0, directories[rank], supervised=True, hosts=hosts[rank]) for rank in range(count)]
        else:
            jobs = [Job(rank, count, rank, directories[0], supervised=True) for rank in range(count)]
        made.extend(gosgd.GoSGD(model(), job=job, **own) for job, own in zip(jobs, options, strict=True))
        for worker, state in zip(made, states, strict=False):
            worker.load_state_dict(state)
        with ThreadPoolExecutor(len(made)) as pool:
            [*pool.map(lambda worker: worker.start(steps), made)]
        for worker in made:
            worker.algorithm.discover()
            if apart:
                worker.flat.vector.normal_()
        return made

    try:
        yield start
    finally:
        for worker in made:
            worker.abandon()
        for directory in directories:
            directory.remove()


def push(sender, *receivers):
    """Send every block to all receivers, which share one buffer per block. The mass is split evenly with the sender."""
    copies = {}
    for block, mass in enumerate([*sender.algorithm.masses]):
        for receiver in receivers:
            peer = next(peer for peer in sender.queue.peers if peer.member == receiver.me)
            assert sender.algorithm.push(peer, mass // (len(receivers) + 1), 0, block, copies)
