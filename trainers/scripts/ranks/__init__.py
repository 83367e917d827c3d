"""The ranks of a script: what they tell each other, and collective operations among those that are alive."""
