"""If optional help fails, the job goes on without it, says so, and has the result of torchrun."""

import pytest
from own_loop import check_same_files, train

pytestmark = pytest.mark.slow


def nightly(*values):
    return pytest.param(*values, marks=pytest.mark.nightly)


KINDS = ["bug", nightly("disk"), nightly("memory")]
EQUAL = ["--steps", "equal"]


@pytest.fixture
def train_with_failures(run, with_torchrun):
    def train_and_compare(kind, methods, options):
        train(run, f"logs fail={kind}:{','.join(methods)}", [*options, "--restarts", "0"])
        check_same_files(run, with_torchrun("logs"))
        assert all((run.notes_folder / f"failed-{method}").exists() for method in methods), run.output

    return train_and_compare


@pytest.mark.parametrize("kind", KINDS)
def test_the_diagnosis_fails(run, train_with_failures, kind):
    methods = ["health.losses.LossWatch._judge", "health.replicas.ReplicaWatch._compare"]
    train_with_failures(kind, [*methods, "gosgd.launch.diagnosis.reporter.Reporter._add_activity"], EQUAL)
    assert run.output.count("the diagnosis of rank 1 has failed") == 1 and "Traceback" not in run.output
