"""The wall-clock comparison with torchft in docs/results/language_model.md."""
