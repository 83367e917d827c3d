"""A replay logs exactly the history rows that are missing from a Weights & Biases run."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
from support.optional_software import need_package

from gosgd.extras.run.recovery.wandb_rows import WandbRows

LOGS_LONG_ROWS = """
import wandb
with wandb.init(mode="offline", id="rows") as run:
    for step in range(0, 50, 10):
        run.log({"text": "x" * 20_000}, step=step)
"""


def test_an_online_run_lacks_the_rows_from_its_next_step_on():
    rows = WandbRows(SimpleNamespace(offline=False, step=6), first_step=3, began_at=0)
    calls = [(None, False), (None, None), (5, None), (5, True), (None, None), (9, None)]
    assert [rows.is_stored(*call) for call in calls] == [True, True, True, True, False, False]


@pytest.mark.slow
@pytest.mark.nightly
def test_an_offline_run_lacks_the_rows_after_the_last_complete_record_of_its_file(tmp_path):
    need_package("wandb")
    variables = os.environ | {"HOME": str(tmp_path), "WANDB_ERROR_REPORTING": "false", "DO_NOT_TRACK": "true"}
    subprocess.run([sys.executable, "-c", LOGS_LONG_ROWS], cwd=tmp_path, env=variables, check=True)
    (path,) = tmp_path.glob("wandb/offline-run-*/*.wandb")

    def stored():
        rows = WandbRows(SimpleNamespace(offline=True, id="rows", dir=path.with_name("files")), 0, 0)
        return [rows.is_stored(step, None) for step in range(0, 60, 10)]

    assert stored() == [True] * 5 + [False]
    os.truncate(path, 50_000)
    assert stored() == [True] + [False] * 5
