"""Runs scripts on two hosts without any injected fault."""

import pytest
from support.commands import Command
from support.hosts import why_no_nixl
from support.interpreters import torchrun
from support.launching import environment

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())]

HOLDS_GIL = """
import ctypes, pathlib, torch, torch.distributed as dist
from gosgd.extras.run.ranks.ranks import STOPPED_S

dist.init_process_group("gloo")
dist.barrier()
if dist.get_rank() == 0:
    ctypes.PyDLL(None).sleep(int(STOPPED_S) + 4)
    pathlib.Path("data").touch()
dist.barrier()
assert pathlib.Path("data").exists()
dist.all_reduce(ranks := torch.tensor(dist.get_rank() + 1))
assert ranks == 3
"""


@pytest.fixture
def on_two_hosts(job, host, address):
    """Return a function that runs a script on two hosts with a shared run directory and returns their output."""

    def start(node, options):
        nodes = [
            "--nnodes=2",
            f"--node-rank={node}",
            "--master-addr=127.0.0.1",
            f"--master-port={address.split(':')[1]}",
        ]
        variables = environment() | {"GOSGD_SHM_DIR": str(host(f"node-{node}").room), "UCX_TLS": "tcp"}
        return Command(job, [*nodes, "-m", "gosgd", "run", "--restarts=0", *options, "train.py"], variables, torchrun)

    def run(script, *options):
        (job / "train.py").write_text(script)
        options = ("--exchange=method=balanced_sync", *options)  # scripts that import gosgd default to local steps
        with start(0, options) as first, start(1, options) as second:
            codes = [first.wait(), second.wait()]
            output = "".join(one.output(stream) for one in (first, second) for stream in (0, 1))
        assert codes == [0, 0], output
        return output

    return run


def test_a_barrier_waits_for_a_rank_that_holds_the_gil(on_two_hosts):
    assert "without rank" not in on_two_hosts(HOLDS_GIL)


NOTES_CHECKPOINTS = """
import torch, torch.distributed as dist
from gosgd.trainers.checkpoints.tensor_file import TensorFile

write = TensorFile.write
TensorFile.write = lambda file, path: (print(f"rank {dist.get_rank()} writes"), write(file, path))
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(10):
    model(torch.randn(8, 4)).sum().backward()
    optimizer.step()
"""


@pytest.mark.nightly
def test_a_shared_run_directory_gets_each_checkpoint_once(on_two_hosts):
    output = on_two_hosts(NOTES_CHECKPOINTS, "--checkpoint-every=0.001")
    assert "rank 0 writes" in output and output.count("rank 1 writes") <= 1, "the first rank to end writes the last one"
