"""A resumed loop continues exactly, whichever blocks are compiled, and with the behaviour that it began with."""

import json
import shutil
from pathlib import Path

import pytest
from support import changing_loops
from support.loop_jobs import assert_same_weights, column, train

pytestmark = pytest.mark.slow


def train_siamese(run, *arguments, **options):
    shutil.copy(changing_loops.__file__, ".")
    loop = json.dumps({"name": "changing_loops:siamese", "stop_at": None, "compiled": [], **options})
    train(run, f"loop={loop}", "run.workers=1", "--resume", "auto", *arguments)
    return column(f"{run}/penalties", "penalty")


def test_a_run_of_an_earlier_release_still_regularizes_only_its_last_pass():
    first_steps = len(train_siamese("new", stop_at=2))
    shutil.copytree("new", "old")
    environment = json.loads(Path("old/env.json").read_text()) | {"format_version": 12}
    del environment["first_format_version"]
    Path("old/env.json").write_text(json.dumps(environment))
    assert train_siamese("old")[first_steps] != train_siamese("new")[first_steps]
    assert json.loads(Path("old/env.json").read_text())["first_format_version"] == 12


@pytest.mark.parametrize(
    ("before", "after", "exchange"),
    [
        ([1], [0], "{method: persyn, tau: 2, local: ['1.*']}"),
        pytest.param([], [0, 1], "{method: easgd}", marks=pytest.mark.nightly),
    ],
)
def test_other_blocks_may_be_compiled_after_a_resume(before, after, exchange, capfd):
    assert len(train_siamese("run", f"exchange={exchange}", compiled=before, stop_at=5)) < 14
    resumed = train_siamese("run", f"exchange={exchange}", compiled=after)
    assert resumed == train_siamese("whole", f"exchange={exchange}")
    assert_same_weights("run", "whole")
    assert "warning" not in capfd.readouterr().err
