"""Building blocks for asynchronous messaging: peer tracking, push-sum mass, weight copies and byte channels."""
