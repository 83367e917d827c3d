"""`gosgd launch` requests a CPU for each `DataLoader` worker that the user's own code starts."""

import re
from pathlib import Path

import pytest

from gosgd.launch.cli.main import main

CODE = """
import torch
from torch.utils.data import DataLoader, TensorDataset

def data():
    return DataLoader(TensorDataset(torch.ones(64, 4), torch.arange(64) % 2), 8, num_workers=10)

def loop(worker, where):
    if where == "nowhere":
        open("only_on_the_nodes")
    if where == "before":
        batches = worker.batches(torch.ones(64, 4), loader_workers=10)
    elif where == "on the GPU":
        loader = data()
        raise RuntimeError("found no GPU")
    model = torch.nn.Linear(4, 1)
    worker.attach(model, torch.optim.SGD(model.parameters(), 0.1))
    if where == "after":
        batches = worker.batches(data())
    for _ in worker.steps():
        open("trained", "w")
"""
LOOP = "name: own\nloop: {name: 'loaders:loop'}\nexchange: {method: fully_sync}\ntrain: {steps: 5}\n"
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:This DataLoader will create")]


def requested_cpus(*arguments):
    Path("loaders.py").write_text(CODE)
    Path("loop.yaml").write_text(LOOP)
    assert main(["launch", "slurm", *arguments, "run.dir=run", "--nodes", "2", "--gpus-per-node", "4"]) == 0
    return int(re.search(r"#SBATCH --cpus-per-task=(\d+)", Path("run/slurm.sh").read_text())[1])


@pytest.mark.in_ci("after")
@pytest.mark.parametrize("where", ["before", "after", "on the GPU"])
def test_the_loaders_of_a_loop_count(job, where):
    assert requested_cpus("loop.yaml", f"loop.where={where}") == 4 * (10 + 2)  # with the loop itself and the driver
    assert not Path("trained").exists()


def test_the_loader_of_a_data_function_counts(job):
    assert requested_cpus("small.yaml", "data={name: 'loaders:data'}", "model={name: mlp}") == 4 * (10 + 2)


@pytest.mark.nightly
def test_a_loop_that_cannot_run_here_gets_a_stated_guess(job, capsys):
    assert requested_cpus("loop.yaml", "loop.where=nowhere") == 16
    assert re.search("requests 16 CPUs per node.*only_on_the_nodes.*--cpus-per-task", capsys.readouterr().err)
