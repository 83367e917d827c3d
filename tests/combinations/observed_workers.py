"""Records each worker's weights and the bytes sent through its transport, independently of gosgd's own counters."""

import os
import pickle
import signal
import traceback
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist

import gosgd
from gosgd.gossip.communication.membership.mailboxes import MailboxWriter
from gosgd.gossip.communication.parameter_server.client import CentralClient
from gosgd.gossip.methods.balanced_sync.group import QuorumGroup
from gosgd.gossip.methods.p2p.exchange import PeerToPeer
from gosgd.trainers.worker.services import WorkerServices

NOT_TRAINING = {"before_exchange", "_evaluate_and_log", "write", "average_buffers", "save"}


class State(NamedTuple):
    moment: str
    step: int
    time: float
    weights: list[float]
    sent_bytes: float


def read_states(rank):
    with Path(f"states-{rank}.pickle").open("rb") as file:
        return pickle.load(file)


def spy(owner, name, before=None, after=None):
    original = getattr(owner, name)

    def call(*arguments, **options):
        if before:
            before(*arguments, **options)
        result = original(*arguments, **options)
        if after:
            after(*arguments, **options)
        return result

    setattr(owner, name, call)


class Observer:
    def __init__(self, worker):
        self.exchange = exchange = worker.exchange
        self.sent_bytes = 0
        self.states = []
        self.note("start")
        spy(MailboxWriter, "announce", before=self.count_message)
        spy(CentralClient, "_move", after=self.count_request)
        spy(worker, "_start", after=self.watch_collectives)
        spy(worker, "_finish", before=lambda _: self.end_training())
        if isinstance(exchange, gosgd.GoSGD | PeerToPeer):
            spy(exchange, "answer", after=self.note_late_bytes)
        spy(exchange, "count_step", after=lambda: self.note("before"))
        spy(exchange, "step", after=self.end_step)
        if not exchange.job.clock.simulated:  # an evaluating worker merges messages between its steps
            spy(exchange.snapshots, "publish", before=lambda: self.note("between"))

    def watch_collectives(self):
        if self.exchange.traits.divides_batches:
            spy(QuorumGroup, "begin_sum", before=lambda group, tensor, *_: self.count_all_reduce(tensor))
        elif not self.exchange.options.averages_gradients:
            spy(dist, "all_reduce", before=self.count_all_reduce)
            spy(dist, "batch_isend_irecv", before=self.count_sends)

    def add_all_reduce(self, nbytes):
        workers = self.exchange.job.workers
        self.sent_bytes += 2 * (workers - 1) / workers * nbytes

    def count_all_reduce(self, tensor, *_, **__):
        callers = {frame.f_code.co_name for frame, _ in traceback.walk_stack(None)}
        if tensor.dtype == torch.float32 and not callers & NOT_TRAINING:
            self.add_all_reduce(tensor.nbytes)

    def count_sends(self, operations):
        self.sent_bytes += sum(operation.tensor.nbytes for operation in operations if operation.op is dist.isend)

    def count_message(self, writer, receiver, mailbox, sequence, details, *_):
        transport = self.exchange.transport
        # Variable-length records store their length in the field that normally holds the mass.
        self.sent_bytes += details[0] if transport.spec.slot_bytes else transport.slot(transport.me, details[2]).nbytes

    def count_request(self, client, operation, vector=None, **_):
        self.sent_bytes += 0 if vector is None else vector.nbytes
        self.sent_bytes += 0 if operation == "flush" else client.buffer.nbytes
        self.note("between")

    def end_step(self):
        exchange, flat = self.exchange, self.exchange.flat
        # DDP all-reduces in C++, where the calls cannot be intercepted.
        if exchange.traits.collective and exchange.options.averages_gradients:
            self.add_all_reduce(sum(one.nbytes for one in flat.parameters) + flat.vector[flat.parameter_size :].nbytes)
        elif exchange.traits.collective:
            exchange.state_dict()  # waits for overlapped transfers
        self.note("after")

    def note(self, moment):
        exchange = self.exchange
        weights = torch.cat([parameter.detach().flatten() for parameter in exchange.flat.parameters]).tolist()
        time = 0.0 if moment == "start" else exchange.job.clock.now()
        self.states.append(State(moment, exchange.steps, time, weights, self.sent_bytes))

    def end_training(self):
        self.note("end")
        self.write()

    def note_late_bytes(self):
        """Record bytes that a finished worker still sends to its peers, keeping the weights of its last step."""
        last = self.states[-1]
        if self.exchange.status.finished and last.sent_bytes != self.sent_bytes:
            self.states.append(last._replace(time=self.exchange.job.clock.now(), sent_bytes=self.sent_bytes))
            self.write()

    def write(self):
        Path(f"states-{self.exchange.me.rank}.pickle").write_bytes(pickle.dumps(self.states))


def _kill_once(worker):
    if (worker.job.rank, worker.exchange.steps) == (1, int(os.environ["KILLED_STEP"])) and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def install():
    """Install the hooks that $OBSERVED and $KILLED_STEP request. The workers inherit them when they are forked."""
    if "OBSERVED" in os.environ:
        spy(WorkerServices, "running", before=Observer)
    if "KILLED_STEP" in os.environ:
        spy(WorkerServices, "_begin_step", before=_kill_once)
