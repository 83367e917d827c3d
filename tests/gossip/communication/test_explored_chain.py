"""The final average along a chain of hosts, under every interleaving, with a crash and timeouts at every point.

The shutdown deadline after a stop signal acts like one of these timeouts. A poll that finds nothing always times out,
because waiting is equivalent to polling later.
"""

import contextlib
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support.explorer import Explorer
from support.model_transport import TAPE, ModelTransport, ModelWords, Scenario

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.member import StopReason, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.queue import chain_average
from gosgd.gossip.communication.transports.vector_layout import VectorSpec

WEIGHTS = torch.tensor([[1.0, 8.0], [2.0, 16.0], [4.0, 32.0]])
MASSES = torch.tensor([2, 1, 1])
HANDED_OVER = -1.0
CHAIN_WORDS = control_block.CHAIN_ID, control_block.AVERAGED_ELEMENTS, control_block.IN_FINAL_AVERAGE


class StillWaitingError(Exception):
    pass


class Words(ModelWords):
    def _changes(self, index):
        return index in (control_block.STATE, *CHAIN_WORDS)


class Host(ModelTransport):
    """The transport of a host with one worker. Other hosts see its buffer as of the last memory fence."""

    spec, directory = VectorSpec(2), SimpleNamespace(tensors=Path())

    def __init__(self, scenario, me):
        super().__init__(scenario, me)
        for words in self._initial.values():
            words[control_block.STOP_REASON] = int(StopReason.ALL_STEPS_DONE)
        self.words = Words(me, self._mailboxes, True, self._initial[me])
        self.buffer = None

    def status_of(self, member):
        return WorkerStatus(Words(member, self._mailboxes, member == self.me, self._initial[member]))

    def is_local(self, member):
        return member == self.me

    def is_present(self, member):
        return not self.dead(member)

    def offer(self, name, buffer):
        self.buffer = buffer

    def fence(self):
        if self.buffer is not None:
            TAPE("store", ("slot", self.me), self.buffer.numpy().tobytes())

    def fetch(self, name, buffer, source, span):
        has_arrived = threading.Event()
        if not self.dead(source):
            buffer.numpy().data[span] = TAPE("load", ("slot", source))[span]
            has_arrived.set()
        return has_arrived

    def send_status(self, member):
        pass

    def cancel_fetch(self):
        pass


class Timeout:
    def __init__(self, transport, timeout_s):
        self.status, self.calls = transport.status, 0

    def restart(self):
        pass

    def has_expired(self):
        if self.status.is_in_final_average:  # timing out on a live worker would split the job, like a network partition
            raise StillWaitingError
        self.calls += 1
        return self.calls > 1


class Chain(chain_average.ChainAverage):
    def _takes_part(self, worker_id):
        """Ignore detected failures before the commit: they act like the later timeout, and only add states."""
        return not self._status.is_in_final_average or super()._takes_part(worker_id)


class Member:
    def __init__(self, scenario, me):
        self.transport, self.status = Host(scenario, me), None
        self.others = [member for member in scenario.programs if member != me]

    def expected(self):
        members = filter(self.transport.is_present, self.others)
        return [SimpleNamespace(member=one, valid=True, status=self.transport.status_of(one)) for one in members]

    def finish(self):
        rank, self.status = self.transport.me.rank, self.transport.status
        self.vector, self.masses, self.hands_over = WEIGHTS[rank].clone(), [int(MASSES[rank])], False
        flat = SimpleNamespace(vector=self.vector, load=self.vector.copy_)

        def hand_over():
            assert self.vector.equal(WEIGHTS[rank]) and self.masses == [MASSES[rank]]
            self.hands_over = True
            self.vector.fill_(HANDED_OVER)
            return rank == 0

        chain = Chain(self, flat, self.masses, 0.0)
        chain._fence = self.transport.fence
        try:
            return "holds" if chain.run(lambda: True, hand_over) else "left"
        except StillWaitingError:
            return "waits"

    def forget_counts(self):
        pass

    def result(self):
        status = self.status
        return status.is_in_final_average, self.hands_over, status.averaged_elements, tuple(self.vector.tolist())


class ChainExplorer(Explorer):
    def _player(self, member):
        return Member(self.scenario, member)


def means(ranks):
    return (MASSES[ranks] / MASSES[ranks].sum()) @ WEIGHTS[ranks]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, pytest.param(3, marks=pytest.mark.nightly)])
def test_the_chain_counts_every_survivor_exactly_once(monkeypatch, workers):
    monkeypatch.setattr(chain_average, "MultiHost", Host)
    monkeypatch.setattr(chain_average, "TransferTimeout", Timeout)
    monkeypatch.setattr(chain_average, "_POLL_S", 0.0)
    monkeypatch.setattr(chain_average, "piece_length", lambda vector, hops: 1)
    monkeypatch.setattr(chain_average, "map_tensor", lambda path, size, dtype, create: torch.zeros(size, dtype=dtype))
    monkeypatch.setattr(chain_average, "show_progress", lambda *arguments, **options: contextlib.nullcontext())
    monkeypatch.setattr(chain_average._log, "disabled", True)

    def check(ends, ledger):
        root = ends.pop(WorkerId(0, 0), None)
        if root is None or root.outcome == "waits":
            return None
        has_committed, root_hands_over, count, weights = root.held
        for end in ends.values():
            is_included, hands_over, *_ = end.held
            assert end.outcome == "left" and is_included != hands_over
            assert has_committed if is_included else root_hands_over
        assert root.outcome == "holds" and (count == 2 or not has_committed)
        chains = [*range(workers)], [0, *(member.rank for member in ends)]
        if has_committed:
            assert any(torch.allclose(torch.tensor(weights), means(ranks)) for ranks in chains)
        else:
            assert weights == (HANDED_OVER,) * 2
        return has_committed, root_hands_over, count

    scenario = Scenario({WorkerId(rank, 0): [Member.finish] for rank in range(workers)}, workers)
    outcomes = ChainExplorer(scenario, check).run().outcomes
    assert outcomes == {None, (False, True, 0), (False, True, 1), (True, False, 2), (True, True, 2)}
