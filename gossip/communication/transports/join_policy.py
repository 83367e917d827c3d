"""Policy for how a joining worker obtains weights. See remote/host_joining.py for the multi-host policy."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.member import WorkerId


class JoinPolicy:
    """Single-host join policy: every worker sees all peers immediately and can read their memory."""

    def check_membership(self) -> None:
        """Check that this worker still belongs to the job.

        Raises:
            ReplacedError: the worker's rank has been reassigned.
            UserError: the worker is joining from a new host, and no remote peer responds.
        """

    def awaits_members(self) -> bool:
        """Return whether any known remote peer has not responded yet, but still might."""
        return False

    def may_begin_with_own_weights(self) -> bool:
        """Return whether this worker may restart training from its local weights if no peer has any."""
        return True

    def may_send_first_weights(self, member: WorkerId) -> bool:
        """Return whether this worker may send its weights to the given joining worker."""
        return True

    def offer_initial(self, weights: Tensor) -> None:
        """Make the job's initial weights readable by other hosts."""

    def fetch_initial(self, place: Callable[[], Tensor], arrived: Callable[[], None]) -> None:
        """Start downloading the job's initial weights from another host, if there is one.

        Args:
            place: allocates the destination tensor.
            arrived: called from another thread when the download completes.
        """
