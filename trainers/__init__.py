"""The built-in trainer: run configuration, data, models, training loop, evaluation, checkpoints and metrics."""
