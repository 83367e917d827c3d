"""Callbacks that add gossip to trainers of other libraries."""
