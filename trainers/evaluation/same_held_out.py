"""Stops a job whose workers should hold the same held-out set, but do not. Its metrics would cover only one of them."""

from typing import Any, Protocol

import torch

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.gathering import share_with_neighbors
from gosgd.trainers.data.batch import tensors_of
from gosgd.trainers.data.sample_sketch import Sketch, sketch, sketches_differ
from gosgd.trainers.torch_settings.rng_state import temporary_seed

_TOLERANCE = 1e-4
"""Unlike a checksum, this accepts the same samples from hosts whose CPUs round the preprocessing differently."""


class HeldOutSet(Protocol):
    device: torch.device

    def test_size(self) -> int | None: ...

    def example(self) -> Any: ...


def check_same_held_out(job: Job, data: HeldOutSet, fix: str) -> None:
    """Compare the size and the first samples with those of the adjacent ranks. No worker waits for another one."""
    if job.workers == 1 or (size := data.test_size()) is None:  # a stream may yield the same samples in another order
        return
    with temporary_seed(0, data.device):
        own: dict[str, Any] = {"size": size, "tensors": [sketch(tensor) for tensor in tensors_of(data.example())]}
    for rank, other in share_with_neighbors(job, "held-out-set", own).items():
        if other["size"] != size or any(map(_differ, own["tensors"], other["tensors"])):
            job.checks.fail(
                "different_held_out_data",
                f"got different held-out data on workers {job.rank} and {rank} ({size:,} and {other['size']:,}"
                f" samples), expected the same, because the metrics would cover only one worker's; {fix}",
            )


def _differ(own: Sketch, other: Sketch) -> bool:
    # Hosts may evaluate with different batch sizes.
    return own["rows"] == other["rows"] and sketches_differ(own, other, _TOLERANCE)
