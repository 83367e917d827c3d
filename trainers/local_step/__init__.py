"""One worker's training step, and the setup of its device, model and regularizers."""
