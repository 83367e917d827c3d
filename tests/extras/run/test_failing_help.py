"""If diagnostics, the journal or load balancing fail, the job warns, continues without them, and matches torchrun."""

import re

import pytest
import torch
from own_loop import THREE_TO_ONE, check_same_files, result, sizes, train

pytestmark = pytest.mark.slow


def nightly(*values):
    return pytest.param(*values, marks=pytest.mark.nightly)


KINDS = ["bug", nightly("disk"), nightly("memory")]
EQUAL = ["--steps", "equal"]


@pytest.fixture
def train_with_failures(run, with_torchrun):
    def train_and_compare(kind, methods, options):
        train(run, f"logs epochs=4 fail={kind}:{','.join(methods)}", [*options, "--restarts", "0"])
        check_same_files(run, with_torchrun("logs epochs=4"))
        assert all((run.notes_folder / f"failed-{method}").exists() for method in methods), run.output

    return train_and_compare


@pytest.mark.parametrize("kind", KINDS)
def test_the_diagnosis_fails(run, train_with_failures, kind):
    methods = ["health.losses.LossWatch._judge", "health.replicas.ReplicaWatch._compare"]
    train_with_failures(kind, [*methods, "gosgd.launch.diagnosis.reporter.Reporter._add_activity"], EQUAL)
    assert run.output.count("the diagnosis of rank 1 has failed") == 1 and "Traceback" not in run.output


WRITING = ["journal.store.Store.write"]
RECORDING = [
    *("journal.journal.Journal.part_of", "journal.generators.Generators.read"),
    *(
        "journal.layouts.Layouts.take_apart",
        "state.own_record.Selection.record",
        "synchronous.restart.snapshots.StepSnapshots.write",
    ),
]


@pytest.mark.parametrize(
    ("kind", "methods"), [("memory", RECORDING), nightly("bug", RECORDING), nightly("disk", WRITING)]
)
def test_the_journal_fails(run, train_with_failures, kind, methods):
    train_with_failures(kind, methods, EQUAL)
    assert run.output.count("the recovery log of rank 1 has failed") == 1
    assert (run.folder / "run-0/checkpoints/consensus.safetensors").exists()


@pytest.mark.nightly
def test_a_job_without_its_journal_survives_a_death_and_a_stop_and_says_what_is_not_exact(run, with_torchrun):
    options = [*EQUAL, "--run-dir", str(run.folder / "run-0"), "--resume", "auto"]
    train(run, f"fail=disk:{WRITING[0]} die=1:14 stop=0:25,1:25", options)
    train(run, "", options)
    torch.testing.assert_close(result(run), result(with_torchrun("")))
    assert "of its earlier steps are not exact" in run.output and "losses of those steps are not exact" in run.output


@pytest.mark.parametrize(
    ("kind", "method"),
    [
        ("bug", "module_state.ModuleSnapshot._read_versions"),
        nightly("disk", "helper.Helper._compute"),
        nightly("memory", "helper.Helper._answer_rows"),
        nightly("memory", "remote_part.RemotePart.attach"),
        *(nightly(kind, "experiment.Experiment._try") for kind in ("bug", "disk", "memory")),
    ],
)
def test_moved_rows_fail_in_a_forward_pass(run, train_with_failures, kind, method):
    train_with_failures(kind, [f"synchronous.balancing.rows.{method}"], THREE_TO_ONE)
    assert "batches: load balancing is off, because" in run.output and not re.search(
        "start again|restarting all", run.output
    ), run.output


@pytest.mark.parametrize(
    ("kind", "method"),
    [
        ("bug", "computation.Computation.backward_aside"),
        nightly("memory", "computation.Computation.backward_aside"),
        nightly("disk", "remote_part.RemotePart.send_gradients"),
    ],
)
def test_moved_rows_fail_in_a_backward_pass(run, train_with_failures, kind, method):
    train_with_failures(kind, [f"synchronous.balancing.rows.{method}"], THREE_TO_ONE)
    assert "all ranks start again from step 5" in run.output


@pytest.mark.nightly
def test_an_error_that_returns_with_equal_parts_ends_the_job(run):
    train(run, "memory=1,1", THREE_TO_ONE, code=1)
    assert "OutOfMemoryError" in run.output


@pytest.mark.nightly
def test_no_row_moves_beside_the_cuda_graphs_of_the_compiler(run):
    train(run, "graph=compiled", THREE_TO_ONE)
    assert "load balancing is off, because the script uses CUDA graphs" in run.output and set(sizes(run, 1)) == {16, 4}


def test_a_script_that_captures_its_step_runs_as_under_torchrun(run, with_torchrun):
    train(run, "logs epochs=4 graph=captured", THREE_TO_ONE)
    check_same_files(run, with_torchrun("logs epochs=4"))
    assert (
        "runs as under torchrun, without load balancing or fault tolerance, because it captures a CUDA graph"
        in run.output
    )
