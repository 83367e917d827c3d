"""The entry point of torchrun's `--rdzv-backend=gosgd`, which torch loads while it imports its own rendezvous."""

from collections.abc import Callable
from typing import Any


def get_handler() -> Callable[[Any], Any]:
    def create(parameters: Any) -> Any:
        from gosgd.launch.rendezvous.signed_rendezvous import create_signed_handler

        return create_signed_handler(parameters)

    return create
