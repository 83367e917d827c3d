"""Load balancing by sample: a fast rank computes some of the samples in a slow rank's batch.

The slow rank is called the *owner* of the samples, and the fast rank its *helper*. In identifiers, a *row* is a sample,
a *part* is a range of samples in a split batch, and an *experiment* is the sample-independence check.

The owner rank's script gets complete outputs, and the helper rank adds the gradient of the offloaded samples to its
own, so DDP's all-reduce is unchanged. The helper rank computes the samples during its own forward pass, so that the
same autocast settings apply.
"""
