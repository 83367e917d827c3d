"""Coordination between a script's ranks: their positions, their liveness, and the board through which they talk."""
