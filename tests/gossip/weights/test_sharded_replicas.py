"""Two replicas, each sharded over two ranks by FSDP2, in a custom loop under torchrun, with every method."""

import json
import re
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch.distributed as dist
from support.commands import Command, environment
from support.interpreters import torchrun
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor.parallel import RowwiseParallel, parallelize_module

from gosgd.gossip.communication.membership.shm_directory import root
from gosgd.gossip.weights.sharded_replicas import find_shard


@pytest.mark.slow
def test_fsdp_sharded_replicas_synchronize_weights_with_every_exchange_method():
    script = Path(__file__).parent / "sharded_loop.py"
    options = ["--standalone", "--nproc-per-node=4", str(script)]
    with Command(Path.cwd(), options, environment() | {"OMP_NUM_THREADS": "1"}, torchrun) as job:
        out, error = job.communicate()
    assert job.returncode == 0, error[-3000:]
    printed = re.findall(r"\{.*\}", out)  # in torch 2.10, gloo also prints to stdout
    ranks = sorted(map(json.loads, printed), key=lambda line: line["rank"])
    assert len(ranks) == 4
    # Matches one process that trains on all batches.
    assert max(rank["fully_sync"]["distance"] for rank in ranks) < 1e-5
    assert max(rank["second_model_apart"] for rank in ranks) < 1e-6
    for method in ("fully_sync", "persyn", "easgd", "gosgd", "async_diloco"):
        holding = [rank["rank"] for rank in ranks if rank[method]["holds_consensus"]]
        assert holding in ([0, 1], [2, 3]), method
        consensus = {round(ranks[rank][method]["loss"], 5) for rank in holding}
        assert len(consensus) == 1, method
        assert consensus.pop() < 1.6, method
        assert max(rank[method]["difference_to_full_weights"] for rank in ranks) < 1e-5, method
    for rank in ranks:
        assert rank["gosgd"]["received"] > 5
        assert rank["gosgd"]["sent"] > 5
    assert sum(rank["gosgd"]["mass"] for rank in ranks) == 2  # each of the two shards has a total mass of 1
    assert not list(root().glob("gosgd-*"))


def test_tensor_parallel_model_is_rejected():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = parallelize_module(nn.Linear(4, 2), init_device_mesh("cpu", (1,)), RowwiseParallel())
        with pytest.raises(ValueError, match=r"tensor parallelism is not supported; .*fully_shard"):
            find_shard([model])
    finally:
        dist.destroy_process_group()


@pytest.mark.slow
def test_sharded_diloco_and_compressed_persyn_resume_and_keep_loaded_weights():
    options = ["--standalone", "--nproc-per-node=4", str(Path(__file__).parent / "sharded_diloco_loop.py")]
    with (
        TemporaryDirectory(dir=root()) as first,
        TemporaryDirectory(dir=root()) as second,
        Command(Path.cwd(), [*options, first, second], environment() | {"OMP_NUM_THREADS": "1"}, torchrun) as job,
    ):
        _, error = job.communicate()
    assert job.returncode == 0, error
