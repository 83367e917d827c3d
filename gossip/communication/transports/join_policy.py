"""Rules by which a member gets its first weights. These are for one host; remote/host_joining.py has the others."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.member import WorkerId


class JoinPolicy:
    """Joining on one host, where every member sees all others at once, and can read their memory."""

    def check_membership(self) -> None:
        """Check that this member is a part of the job.

        Raises:
            ReplacedError: its rank has a newer member.
            UserError: it joins from a new host, and no member of another host answers.
        """

    def awaits_members(self) -> bool:
        """Return whether members of other hosts are known to exist, and may still answer for the first time."""
        return False

    def may_begin_with_own_weights(self) -> bool:
        """Return whether this member may begin the job again with its own weights if nobody has any."""
        return True

    def may_send_first_weights(self, member: WorkerId) -> bool:
        """Return whether a joining member accepts this one as the source of its weights."""
        return True

    def offer_initial(self, weights: Tensor) -> None:
        """Let other hosts read the initial weights of the founders."""

    def fetch_initial(self, place: Callable[[], Tensor], arrived: Callable[[], None]) -> None:
        """Begin to read the initial weights of the founders from another host, if there is one.

        Args:
            place: allocates memory for the weights.
            arrived: is called by another thread when they are complete.
        """
