"""Start, supervision and stop of workers, as far as they depend on the exchange method."""
