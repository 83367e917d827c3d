"""Seconds until the consensus model has the held-out loss that DDP has at its end; see docs/time_to_loss.md."""
