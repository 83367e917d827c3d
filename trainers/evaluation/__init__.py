"""Evaluation, prediction and text generation with trained models."""
