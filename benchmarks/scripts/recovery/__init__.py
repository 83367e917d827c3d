"""What remains of kills and stops in the results of unchanged scripts, and what the journal costs."""
