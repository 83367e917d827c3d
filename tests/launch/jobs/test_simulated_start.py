"""How the many processes of a simulated job start: shared imports, forked DDP groups, and no false alarm."""

import json
import os
from pathlib import Path

import pytest
import torch
from support.loop_jobs import SIMULATED, assert_same_weights, summary, train, weights, write_jobs

from gosgd.configs import load
from gosgd.launch.jobs.leading_imports import shared_libraries
from gosgd.trainers.config import RunConfig

LIBRARY = """
import os, random, threading
with open("imports-" + __name__, "a") as file:
    print(os.getpid(), file=file)
"""
LOOP = """
import json, os
{imports}
import loops

def main(worker):
    record = [os.environ.get("SET_BY_LIBRARY"), os.sched_getscheduler(0)]
    with open("processes", "a") as file:
        print(json.dumps(record), file=file)
    loops.imitation(worker)
"""


@pytest.fixture(autouse=True)
def libraries(tmp_path, monkeypatch):
    """Return a function that installs a library, whose imports are recorded."""
    (folder := tmp_path / "site-packages").mkdir()
    (job := tmp_path / "job").mkdir()
    monkeypatch.chdir(job)
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("SET_BY_LIBRARY", "")
    write_jobs(job)
    return lambda name, code="": (folder / f"{name}.py").write_text(LIBRARY + code)


def importers(library):
    """Return how many processes have imported a library, apart from the launcher."""
    return len(Path(f"imports-{library}").read_text().split()) - 1


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"own": '"""Text."""\nimport os\nfrom json import loads\nx = 1\nimport csv'}, ["os", "json.loads"]),
        ({"own": "import os\nos.environ['HF_HOME'] = 'cache'\nimport transformers"}, ["os"]),
        ({"own": "import helper\nimport os", "helper": "from csv import *\nimport own\nprint()"}, ["csv"]),
        ({"own": "import transformers"}, ["transformers", "transformers.PreTrainedModel", "transformers.AutoModel"]),
        ({"own": "import os\n("}, []),
    ],
)
def test_only_imports_before_the_users_first_statement_are_shared(files, expected):
    for name, code in files.items():
        Path(f"{name}.py").write_text(code)
    assert shared_libraries(load("loop.yaml", ["loop.name=own:main", SIMULATED], RunConfig).config) == expected
    assert not shared_libraries(load("loop.yaml", ["loop.name=own:main"], RunConfig).config)


@pytest.mark.slow
@pytest.mark.in_ci("*rank*")
@pytest.mark.parametrize(
    "unsafe",
    [
        pytest.param("rank = os.environ.get('RANK')", id="rank"),
        pytest.param("random.random()", id="random"),
        pytest.param("threading.Thread(target=threading.Event().wait, daemon=True).start()", id="thread"),
        pytest.param("descriptor = os.open(__file__, os.O_RDONLY)", id="file"),
    ],
)
def test_a_library_is_imported_once_unless_that_is_unsafe(unsafe, libraries, request):
    name = request.node.callspec.id
    libraries(f"safe_{name}", "os.environ['SET_BY_LIBRARY'] = 'yes'")
    libraries(f"unsafe_{name}", unsafe)
    Path(f"own_{name}.py").write_text(LOOP.format(imports=f"import safe_{name}, unsafe_{name}"))
    train("run", f"loop.name=own_{name}:main", SIMULATED, "train.replicate=2")
    assert importers(f"unsafe_{name}") == 1 + 4, "the fork server tries it, and then each process imports it"
    assert importers(f"safe_{name}") == 2, "the fork server tries it with the unsafe one, and then alone"
    assert list(map(json.loads, Path("processes").read_text().splitlines())) == [["yes", os.SCHED_BATCH]] * 4


@pytest.mark.slow
@pytest.mark.nightly
def test_forked_and_spawned_ddp_groups_train_the_same_weights(monkeypatch):
    settings = SIMULATED, "train.replicate=2", "exchange={method: gosgd, rho: 0.5}"
    train("forked", *settings)
    monkeypatch.setenv("GOSGD_START_METHOD", "spawn")
    train("spawned", *settings)
    assert_same_weights("forked", "spawned")


@pytest.mark.slow
@pytest.mark.in_ci("*gosgd*")
@pytest.mark.parametrize("exchange", ["{method: gosgd, rho: 0.5}", "{method: persyn, tau: 2}", "{method: fully_sync}"])
def test_one_process_can_stand_for_a_ddp_group(exchange):
    settings = (
        f"exchange={exchange}",
        "data={name: digits, batch_size: 8}",
        "model={name: mlp, hidden: [8]}",
        SIMULATED,
        "simulate.intra_node_bandwidth=100kbit/s",
    )
    train("group", *settings, "train.replicate=2", job="built_in.yaml")
    train("pooled", *settings, "simulate.gpus_per_worker=2", job="built_in.yaml")
    assert summary("pooled")["simulated_seconds"] == summary("group")["simulated_seconds"]
    torch.testing.assert_close(weights("pooled"), weights("group"))


@pytest.mark.slow
@pytest.mark.in_ci("*replicate*")
@pytest.mark.parametrize("layout", ["train.replicate=2", "run.workers=2"])
def test_waiting_for_a_slow_import_is_not_reported_as_a_hang(layout, monkeypatch, capfd):
    monkeypatch.setenv("GOSGD_HANG_S", "1")
    Path("slow_import.py").write_text(
        "import os, time\nfrom loops import imitation\n"
        "if 'RANK' in os.environ:\n"
        "    try:\n        os.mkdir('first')\n"
        "    except FileExistsError:\n        time.sleep(3)\n"
    )
    train("run", "loop.name=slow_import:imitation", SIMULATED, "run.workers=1", layout)
    output = "".join(capfd.readouterr())
    assert "no step for" in output and "may hang" not in output
