"""Fixtures that run the test scripts in forks of a process that has preloaded the large libraries."""

from urllib.parse import quote

import pytest
from own_loop import OF_GOSGD_ALONE, SCRIPT
from script_cases import CASES
from script_runs import Run
from support.shared_folders import filled_once


@pytest.fixture
def run(tmp_path, with_libraries):
    return Run(tmp_path, with_libraries)


@pytest.fixture(scope="session")
def with_ddp(tmp_path_factory, with_libraries):
    """Return a function that gives a case's reference run under torchrun. All test processes share one run per case."""

    def reference(name):
        case = CASES[CASES[name].twin or name]

        def train(folder):
            ddp = Run(folder, with_libraries)
            for arguments in case.starts:
                ddp.under_torchrun(case.script, arguments)

        return Run(filled_once(tmp_path_factory, f"ddp-{case.name}", train), with_libraries)

    return reference


@pytest.fixture(scope="session")
def with_torchrun(tmp_path_factory, with_libraries):
    """Return a function that gives the reference run of balanced/train.py under torchrun, without faults or delays."""

    def reference(traits, ranks):
        def train(folder):
            Run(folder, with_libraries).under_torchrun(SCRIPT, traits, ranks)

        name = quote(" ".join(["torchrun", str(ranks), *traits]), safe="")
        ddp = Run(filled_once(tmp_path_factory, name, train), with_libraries)
        ddp.output = (ddp.work / "output").read_text()
        return ddp

    def without_faults(traits, ranks=2):
        return reference(tuple(one for one in traits.split() if one.partition("=")[0] not in OF_GOSGD_ALONE), ranks)

    return without_faults
