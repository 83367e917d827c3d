"""Policy for how a joining worker obtains weights. See remote/host_joining.py for the multi-host policy."""

from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.member import WorkerId


class JoinPolicy:
    """Decides how a joining worker gets the model's weights. This base class handles single-host jobs."""

    def check_membership(self) -> None:
        """Check that this worker still belongs to the job. A no-op on a single host.

        Raises:
            ReplacedError: the worker's rank has been reassigned.
            UserError: the worker is joining from a new host, and no remote peer responds.
        """

    def awaits_remote_peers(self) -> bool:
        """Return whether a remote peer's first response is still expected. Always False on a single host."""
        return False

    def may_begin_with_own_weights(self) -> bool:
        """Return whether this worker may restart from its local weights if no peer has any. True on a single host."""
        return True

    def may_send_first_weights(self, member: WorkerId) -> bool:
        """Return whether this worker may send its weights to a joining worker. Always True on a single host."""
        return True

    def offer_initial_weights(self, weights: Tensor) -> None:
        """Make the job's initial weights readable by other hosts. A no-op on a single host."""

    def remote_initial_weights(self) -> int | None:
        """Return the digest of the initial weights that another host offers, if any. None on a single host."""
        return None

    def obtain_initial_weights(self, weights_digest: int, own: Tensor, place: Callable[[], Tensor]) -> bool:
        """Obtain these weights for this host, and return whether they are in place. Call it until they are.

        Args:
            own: this worker's weights, which are copied instead if they have the same digest.
            place: allocates a new destination tensor.
        """
        return False
