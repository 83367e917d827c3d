"""Use of a trained model: held-out loss, generated text, and the replay of a run."""
