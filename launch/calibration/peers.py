"""The workers of a calibration, and the few ways in which they communicate."""

import json
from typing import Any

import torch
import torch.distributed as dist

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.schedules.neighbour_exchange import communicates_via_cpu


class Peers:
    """One process of each worker, in the process group that the job's synchronous methods would use.

    Attributes:
        nodes: the ranks on each node.
        device: where the tensors of messages must be.
    """

    def __init__(self, job: Job, group: dist.ProcessGroup | None, device: torch.device) -> None:
        self.rank, self.workers, self.group = job.rank, job.workers, group
        self.nodes = [list(ranks) for ranks in ([range(job.workers)] if job.hosts is None else job.hosts.ranks)]
        self.device = torch.device("cpu") if communicates_via_cpu(group, device) else device

    def gather(self, value: Any) -> list[Any]:
        """Wait for all workers, and return their values by rank. Unlike `all_gather_object`, this unpickles nothing."""
        if self.workers == 1:
            return [value]
        text = json.dumps(value).encode()
        longest = torch.tensor([len(text)], device=self.device)
        dist.all_reduce(longest, dist.ReduceOp.MAX, self.group)
        own = torch.tensor(list(text.ljust(int(longest))), dtype=torch.uint8, device=self.device)
        gathered = [torch.empty_like(own) for _ in range(self.workers)]
        dist.all_gather(gathered, own, self.group)
        return [json.loads(bytes(one.tolist())) for one in gathered]
