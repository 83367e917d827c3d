"""Building blocks for asynchronous messaging: peer tracking, push-sum weights, tensor copies and byte channels."""
