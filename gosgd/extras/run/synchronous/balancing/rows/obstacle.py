"""The exception that explains why a module's batch cannot be split across ranks."""


class NotDivisibleError(Exception):
    """Splitting a module's batch across ranks would change its result, or is impossible.

    The message is a phrase that follows the subject "the model", such as "changes its inputs". `allows_batches` says
    whether whole micro-batches could still be offloaded.
    """

    def __init__(self, reason: str, allows_batches: bool = False) -> None:
        super().__init__(reason)
        self.allows_batches = allows_batches
