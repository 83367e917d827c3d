"""The ranks of a script: where each one is, whether it lives, and the small records that they share."""
