"""Notices what harms a training without an error: weights that are not finite or differ between ranks, slow data."""
