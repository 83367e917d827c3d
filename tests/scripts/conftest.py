"""Fixtures: runs of the scripts in forks of a process that has imported the large libraries."""

import pytest
from script_cases import CASES
from script_runs import Run
from support.shared_folders import filled_once


@pytest.fixture
def run(tmp_path, with_libraries):
    return Run(tmp_path, with_libraries)


@pytest.fixture(scope="session")
def with_ddp(tmp_path_factory, with_libraries):
    """Returns the run of a case under torchrun, which is made when a test of any process first needs it."""

    def reference(name):
        case = CASES[CASES[name].twin or name]

        def train(folder):
            ddp = Run(folder, with_libraries)
            for arguments in case.starts:
                ddp.under_torchrun(case.script, arguments)

        return Run(filled_once(tmp_path_factory, f"ddp-{case.name}", train), with_libraries)

    return reference
