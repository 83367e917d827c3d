"""Evaluation, prediction and text generation with trained models, and replay of recorded runs."""
