"""The example notebook, and an interrupt of `gosgd.train`, in a real Jupyter kernel."""

import csv
import os
import signal

import nbformat
import pytest
from nbclient import NotebookClient
from nbformat.v4 import new_code_cell, new_notebook
from support.commands import ROOT, environment
from support.launching import job_directories, meanwhile, processes, steps_made
from support.remote_objects import until

import gosgd

pytestmark = pytest.mark.slow


@pytest.fixture
def kernel(job, monkeypatch):
    """Yield a function that runs a cell in a Jupyter kernel and returns its output."""
    for name in ("IPYTHONDIR", "JUPYTER_DATA_DIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(job / "jupyter"))
    client = NotebookClient(new_notebook(), kernel_name="python3", allow_error_names=["KeyboardInterrupt"])

    def execute(source):
        client.nb.cells = [new_code_cell(source)]
        outputs = client.execute_cell(client.nb.cells[0], 0).outputs
        return "".join(output.get("text") or output.get("ename", "") for output in outputs)

    with client.setup_kernel(env=environment()):
        yield execute


@pytest.mark.parametrize(
    ("parameters", "counts"),
    [
        pytest.param("seeds = [0]\ndel variants['chain'], variants['pairs']", ["1"], id="one run"),
        pytest.param("", ["3", "3", "3"], id="unchanged", marks=pytest.mark.nightly),
    ],
)
def test_example_notebook_runs_end_to_end(job, kernel, parameters, counts):
    printed = []
    for cell in nbformat.read(ROOT / "examples/own_matrix.ipynb", 4).cells:
        if cell.cell_type == "code":
            printed.append(kernel(cell.source))
        if "parameters" in cell.metadata.get("tags", ()):
            kernel(parameters)
    assert "300/300 steps |" in "".join(printed)
    assert sum(word == str(digit) for digit, word in enumerate(printed[-1].split())) >= 8
    groups = list(csv.DictReader((job / "runs/own_matrix/report-groups.csv").read_text().splitlines()))
    assert [group["count"] for group in groups] == counts

    run = gosgd.open_run("runs/own_matrix/pairs_l1-0")
    last = run.worker_metrics[0][-1]
    assert next(iter(last["regularizers"].values())) > 0
    weights = sum(parameter.nbytes for parameter in run.load_model().parameters())
    assert float(groups[-1]["sent_bytes_per_worker_mean"]) == pytest.approx(300 / 5 * weights, rel=0.01)


def test_kernel_interrupt_saves_run_and_stops_all_workers(job, kernel):
    pid = int(kernel("import os, gosgd\nprint(os.getpid())"))

    def interrupt():
        try:
            until(lambda: steps_made(0) and steps_made(1))
        finally:
            os.killpg(pid, signal.SIGINT)  # as Jupyter does

    with meanwhile(interrupt):
        printed = kernel("gosgd.train('own.yaml', ['train.steps=10000000'])")
    assert 'continue with resume="auto"' in printed
    assert "KeyboardInterrupt" in printed
    assert processes(job) == [pid]
    assert job_directories() == []
    assert kernel("print(gosgd.open_run('runs/own').summary['interrupted'])") == "True\n"
