"""GoSGD: workers push their weights and part of their mass to peers (algorithms 3 and 4 of the thesis).

Each of the M workers has weights w and a mass lambda, its push-sum weight. It never waits for another worker:

    lambda = 1 / M
    repeat:
        w = w - lr * gradient(w)
        with probability rho, choose a random peer and push:
            lambda = lambda / 2
            send (w, lambda) to the peer
        merge each message (w', lambda') that has arrived:
            a = lambda' / (lambda + lambda')
            w = (1 - a) * w + a * w'
            lambda = lambda + lambda'

Pushing and merging conserve the sums of lambda and of lambda * w over all workers and messages. Joining and leaving are
pushes too. A new worker has no mass, so its first message has a = 1 and replaces its weights. A worker leaves by
pushing all its mass, so the last one ends with the mass-weighted mean of all models.

Large models are cut into blocks. Each block has its own mass, and runs the algorithm on its own. Masses are integers,
with `TOTAL_MASS` for 1, because a floating-point sum would drift.

In terms of the masses before the push, a message from s to r has a = lambda_s / (lambda_s + 2 lambda_r), and the mixing
matrix K = I + a (e_r e_s^T - e_r e_r^T). Equation (2.11) of the thesis differs, but does not conserve the weighted sum.
"""

from collections.abc import Iterable

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue.mass import LOW_MASS_THRESHOLD, MASS_TOP_UP
from gosgd.gossip.communication.queue.message import Batch, Message, Peer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue
from gosgd.gossip.methods.gosgd.push_policy import Push, PushPolicy


class PushSum:
    """One worker's part in GoSGD.

    Args:
        queue: carries weights and mass to and from the peers. It never blocks, and delivers no message twice.
        policy: says when to push, and to whom. With `peers="uniform"`, it draws a random peer with probability rho.
        mass: 1 / M on the initial workers, and 0 on a worker that joins later.

    Attributes:
        masses: lambda for each block of the weights.
        pushed_at: the step of each block's last push.
        share_factor: a factor below 1 sends less than half of the mass, because mass in transit misses updates.
    """

    def __init__(self, queue: MessageQueue, policy: PushPolicy, mass: int) -> None:
        self.queue = queue
        self.policy = policy
        self.share_factor = 1.0
        self._status = queue.status
        blocks = queue.transport.blocks
        self.masses = [mass // blocks + (block < mass % blocks) for block in range(blocks)]
        self.pushed_at = [0] * blocks
        queue.report_masses(self.masses)

    @property
    def mass(self) -> int:
        return sum(self.masses)

    def _add_mass(self, block: int, mass: int) -> None:
        self.masses[block] += mass
        self.queue.report_masses(self.masses)

    # ---- the loop (algorithm 3)

    def step(self, step: int) -> None:
        """Push and merge after the local update with this number."""
        self._push_shares(self.policy.remaining_blocks(step), step)
        self._push_shares(self.policy.due(step), step)
        self.poll(step)

    def push_within_step(self, step: int) -> None:
        """Push the blocks that have become due between two micro-batches. `step` is the last completed step."""
        self._push_shares(self.policy.due_within_step(step), step)

    def idle(self, step: int) -> None:
        """Keep exchanging while this worker takes no steps, so that no mass piles up where it gets no updates."""
        self._push_shares(self.policy.remaining_blocks(step), step)
        self.poll(step)
        self._push_shares(self.policy.due_while_idle(step), step)

    def poll(self, step: int) -> None:
        """Merge the messages that have arrived, and attend to the peers that have joined or exited."""
        self.discover()
        self.receive()
        if self._status.state == State.ACTIVE:
            self.replenish()
            self.send_first_weights(step)
        if self.queue.is_check_due():
            self.remove_dead()

    # ---- pushing and merging (algorithm 4)

    def _push_shares(self, pushes: Iterable[Push], step: int) -> None:
        """Send half of a block's mass with each push, or an equal part if the block goes to several peers at once."""
        batch: Batch = {}  # the weights do not change in this loop, so the queue copies each block only once
        for push in pushes:
            share = self.masses[push.block] // push.parts
            if self.share_factor < 1:
                share = int(share * self.share_factor)
            push.was_sent = self.push(push.peer, share, step, push.block, batch)

    def push(
        self, peer: Peer, share: int, step: int, block: int = 0, batch: Batch | None = None, exact: bool = False
    ) -> bool:
        """Send a copy of a block with `share` of its mass. If the peer cannot take it now, do nothing and return False.

        The sender's weights do not change. With `exact`, the copy is not compressed.
        """
        assert share <= self.masses[block]
        was_sent = share > 0 and self.queue.try_send(peer, share, step, block, batch, exact)
        if was_sent:
            self._add_mass(block, -share)
            self.pushed_at[block] = step
        return was_sent

    def receive(self) -> None:
        for message in self.queue.arrived():
            self.merge(message)

    def merge(self, message: Message) -> None:
        """Average a message into its block of the weights, and take its mass."""
        block = message.id.block
        # A worker that joins again after its weights have diverged still has mass, but must forget those weights.
        is_first = self._status.is_missing_block(block) and message.has_peer_weights
        a = 1.0 if is_first else message.mass / (self.masses[block] + message.mass)
        self.queue.merge(message, a)  # w = (1 - a) * w + a * w'
        self._add_mass(block, message.mass)
        self.policy.merged(message, a)
        if is_first:
            self._status.receive_block(block)  # with the last block, this worker becomes active

    # ---- joining

    def discover(self) -> None:
        """Add the workers that have started since the last call to the peers."""
        if newcomers := self.queue.newcomers():
            self.remove_dead()  # a restarted worker takes over the mailboxes of its predecessor
            self.queue.admit(newcomers)

    def send_first_weights(self, step: int) -> None:
        """Push to each joining peer the blocks that no other worker has sent it yet."""
        blocks = range(len(self.masses))
        for peer in self.queue.joining_peers():
            for block in [*blocks[peer.next_block :], *blocks[: peer.next_block]]:
                if not self.queue.has_unread(peer, block) and self.push(peer, self.masses[block] // 2, step, block):
                    peer.next_block = block + 1

    # ---- failures

    def remove_dead(self) -> None:
        """Merge the last messages of the peers that have exited, and take back the messages that they never read.

        The mass that a failed peer held is lost. This is harmless, because a merge depends only on a ratio of masses.
        """
        for message in self.queue.left_behind():
            self.merge(message)

    def replenish(self) -> None:
        """Create mass where failures have left too little to halve.

        After hundreds of failures, all masses are tiny. A worker then creates no more than the largest of them, or its
        weights would dominate every average.
        """
        for block, mass in enumerate(self.masses):
            if mass < LOW_MASS_THRESHOLD:
                largest = max((peer.status.held_mass for peer in self.queue.peers), default=0)
                new_mass = min(MASS_TOP_UP, max(LOW_MASS_THRESHOLD, largest)) if largest else MASS_TOP_UP
                self._status.add_minted_mass(new_mass)
                self._add_mass(block, new_mass)

    # ---- leaving

    def try_to_leave(self, step: int) -> bool | None:
        """Merge what has arrived, and push all mass to a peer. Peers that have long been unreachable are ignored.

        Returns:
            True if this is the last worker, whose weights are the final model; False if the peers have taken all its
            mass, so that it may exit; None if the caller must try again.
        """
        self._status.become_leaving()
        self.discover()
        self.receive()
        self.remove_dead()
        peers = self.queue.expected()
        if not peers:
            return True
        if self.mass == 0 and not any(peer.pending for peer in peers):
            self._status.confirm_hand_over()
            self._status.become_gone()
            return False
        if (successor := self._choose_successor(peers)) is not None:
            for block, mass in enumerate(self.masses):
                # No later step would correct a quantization error in the final model.
                self.push(successor, mass, step, block, exact=True)
        return None

    def _choose_successor(self, peers: list[Peer]) -> Peer | None:
        """Return the peer that gets the mass of this leaving worker, or None if it must wait.

        This is the lowest rank that is not leaving. If all are leaving, mass flows only to lower ranks while the lowest
        waits, so that exactly one worker ends with all of it.
        """
        transport, reachable = self.queue.transport, self.queue.reachable()
        staying = [peer for peer in reachable if peer.state() in (State.JOINING, State.ACTIVE)]
        candidates = staying or [peer for peer in reachable if peer.member < transport.me]
        successor = _lowest_rank(staying or peers)
        if not transport.same_host(transport.me, successor.member):
            # Prefer this host, so that the workers do not all send over the network link of the lowest rank.
            local = [peer for peer in candidates if transport.same_host(transport.me, peer.member)]
            successor = _lowest_rank(local or [successor])
        return successor if successor in candidates else None


def _lowest_rank(peers: list[Peer]) -> Peer:
    return min(peers, key=lambda peer: peer.member)
