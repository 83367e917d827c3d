"""Callbacks that add gossip to trainers of other libraries."""

from gosgd.utils.errors import require_linux

require_linux()
