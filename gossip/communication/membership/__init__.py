"""Tracks which workers belong to a job and are alive, and shares their status and weights through shared memory."""
