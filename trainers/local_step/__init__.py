"""What a worker's step needs: its device, and the built-in trainer's model, regularizers, batches and state."""
