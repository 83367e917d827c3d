"""The push policy for weights in several blocks, which leave one after another and evenly spaced.

If a copy of the weights takes d steps to send, it arrives d steps old. Each of its N blocks is copied just before it
leaves, and is only d / N steps old on arrival.
"""

import math
import random
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from operator import attrgetter
from statistics import fmean

from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.queue.message import Peer
from gosgd.gossip.methods.gosgd.block_stream import BlockStream
from gosgd.gossip.methods.gosgd.link_pacer import LinkPacer
from gosgd.gossip.methods.gosgd.peer_selection import Chooser, exponential
from gosgd.gossip.methods.gosgd.protocol import MessageQueue
from gosgd.gossip.methods.gosgd.push_policy import ByteBudget, Push, PushPolicy, max_pushes_per_step


class StreamingPushes(PushPolicy):
    """Sends each block rho times per step of the job, with half of that block's mass.

    With a fixed rho, the stream follows the workers' steps. With `rho: auto`, their rates differ slightly, so each
    publishes the sum of its rates over its steps, and the stream follows these sums. The default topology then has a
    second stream within each host, which a slow link between the hosts does not hold back.
    """

    def __init__(
        self, queue: MessageQueue, rho: float, generator: random.Random, budget: ByteBudget, choose: Chooser
    ) -> None:
        super().__init__(queue, rho, generator, budget)
        self.separates_hosts = choose is exponential
        self._choose_peer = choose
        self._blocks = queue.transport.blocks
        self._job_stream = BlockStream(self._blocks)
        self._host_stream = BlockStream(self._blocks)

    def set_pacer(self, pacer: LinkPacer | None) -> None:
        if pacer is not self._pacer:  # the streams follow other counters from now on
            self._job_stream = BlockStream(self._blocks)
            self._host_stream = BlockStream(self._blocks)
        super().set_pacer(pacer)

    def count_step(self) -> None:
        self._queue.status.add_planned_pushes(self.rho - self.intra_host_rho, self.intra_host_rho)

    def due(self, step: int) -> Iterator[Push]:
        peers = self._queue.reachable()
        if self._pacer is None:
            self._advance(self._job_stream, peers, attrgetter("process_steps"), 1.0, rate=min(self.rho, len(peers)))
        else:
            self._advance(self._job_stream, peers, attrgetter("planned_pushes"), self.rho - self.intra_host_rho)
        if self._pacer is None or not self.separates_hosts:
            yield from self._send(self._job_stream, peers, step)
            return
        local_peers, counterparts = self._split_by_host(peers, self._pacer)
        self._advance(self._host_stream, local_peers, attrgetter("planned_host_pushes"), self.intra_host_rho)
        yield from self._send(self._job_stream, counterparts, step, link=self._pacer)
        yield from self._send(self._host_stream, local_peers, step)

    due_within_step = due_while_idle = due  # the stream also moves on if only the peers take steps

    def _split_by_host(self, peers: list[Peer], pacer: LinkPacer) -> tuple[list[Peer], list[Peer]]:
        """Return the local peers, and a share of the remote ones: on equal hosts, those with the same local rank."""
        local_peers = [peer for peer in peers if not pacer.is_remote(peer)]
        remote_peers = sorted(filter(pacer.is_remote, peers), key=attrgetter("member"))
        local_rank = sum(peer.member < self._queue.transport.me for peer in local_peers)
        return local_peers, remote_peers[local_rank :: len(local_peers) + 1]

    def _advance(
        self,
        stream: BlockStream,
        peers: list[Peer],
        counter: Callable[[WorkerStatus], float],
        per_step: float,
        rate: float = 1.0,
    ) -> None:
        statuses = [self._queue.status, *(peer.status for peer in peers)]
        steps = [status.process_steps for status in statuses]
        # Among stragglers, a lead says nothing about whose step ends next, and would only put the streams out of phase.
        lead = steps[0] - fmean(steps) if max(steps) - min(steps) <= 1 else 0.0
        stream.advance(fmean([*map(counter, statuses)]), per_step, lead, rate, members=tuple(peers))

    def _send(self, stream: BlockStream, peers: list[Peer], step: int, link: LinkPacer | None = None) -> Iterator[Push]:
        """Yield the due blocks. They share the room on a `link` evenly, and do not wait for a particular receiver."""
        if not stream.due:
            return
        available = set(self._queue.available(step))
        by_rank = {peer.member.rank: peer for peer in peers if peer in available}
        ranks, own_rank = sorted(by_rank), self._queue.transport.me.rank
        limit = max_pushes_per_step(self.rho, self._choose_peer, len(ranks))
        for blocks_left, block in zip(range(len(stream.due), 0, -1), [*stream.due], strict=True):
            postponed = 0
            if link is not None and (room := link.room()) is not None:
                if not room:
                    return
                wanted, fitting = min(stream.due[block], limit, len(ranks)), math.ceil(room / blocks_left)
                postponed = max(0, wanted - fitting)
            chosen = stream.receivers(block, self._choose_peer, ranks, own_rank, limit, self._generator, postponed)
            receivers = [by_rank[rank] for rank in chosen]
            if link is not None:
                receivers = self._replace_stragglers(receivers, by_rank.values(), block, link)
            if not chosen or (yield from self._push_block(block, receivers, step)):
                stream.mark_sent(block, postponed)

    def _replace_stragglers(self, chosen: list[Peer], peers: Iterable[Peer], block: int, link: LinkPacer) -> list[Peer]:
        """Replace the receivers that have not read their last copy of a block by random peers that have."""
        has_read = partial(self._queue.has_read, block=block)
        stragglers = [peer for peer in chosen if not has_read(peer)]
        if not stragglers:
            return chosen
        others = [peer for peer in link.allowed([*peers]) if peer not in chosen and has_read(peer)]
        substitutes = dict(zip(stragglers, self._generator.sample(others, len(others)), strict=False))
        return [substitutes.get(peer, peer) for peer in chosen]

    def _push_block(self, block: int, peers: list[Peer], step: int) -> Generator[Push, None, bool]:
        """Share a block's mass evenly with those of `peers` that can receive it now. Return whether any could."""
        queue = self._queue
        if self._pacer is not None:
            peers = self._pacer.allowed(peers)
        ready_peers = [peer for peer in peers if queue.has_read(peer, block)]
        count = int(min(len(ready_peers), self._byte_budget.messages(self._blocks, step)))
        if block == 0:
            queue.counters.skipped_unread += len(peers) - len(ready_peers)
            queue.counters.skipped_bandwidth += len(ready_peers) - count
        was_sent = False
        for index, peer in enumerate(ready_peers[:count]):
            push = Push(peer, block, parts=count + 1 - index)
            yield push
            if push.was_sent:
                self._byte_budget.spend(self._blocks)
                if self._pacer is not None:
                    self._pacer.sent(peer)
                was_sent = True
        return was_sent
