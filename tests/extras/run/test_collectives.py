"""Under `gosgd run`, each torch.distributed operation gives the same result as under torchrun, or ends the job."""

import functools
import json
import re

import pytest
import torch
from safetensors.torch import load_file
from script_runs import Run
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

pytestmark = pytest.mark.slow

ALL = "../distributed/all_operations"
SUMS = ["all_reduce", "all_reduce_coalesced", "reduce"]
NEED_A_RANK = [
    *("broadcast", "broadcast_object_list", "all_gather", "all_gather_into_tensor", "all_gather_object"),
    *("gather", "gather_object", "scatter", "scatter_object_list", "reduce_scatter_tensor", "all_to_all_single"),
]
MESSAGES = ["send_and_recv", "batch_isend_irecv"]


def results(run):
    return [json.loads(path.read_text()) for path in sorted(run.work.glob("results-*.json"))]


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory, with_libraries):
    """Return a function that gives each rank's results for all operations under torchrun, for a number of ranks."""

    @functools.cache
    def reference(ranks):
        run = Run(tmp_path_factory.mktemp("operations"), with_libraries)
        run.under_torchrun(ALL, ["epoch"], ranks)
        return results(run)

    return reference


def check_same(run, expected, names):
    with run.output_on_failure():
        for rank, (found, of_torchrun) in enumerate(zip(results(run), expected, strict=True)):
            for name in names or of_torchrun:
                assert found[name] == of_torchrun[name], f"{name} on rank {rank}"


@pytest.mark.parametrize(("place", "ranks"), [("epoch", 2), ("step", 3)])
@pytest.mark.in_ci("step-3")
def test_every_operation_has_the_results_of_torchrun_to_the_bit(run, under_torchrun, place, ranks):
    run.under_gosgd(ALL, [place], options=["--workers", str(ranks)])
    check_same(run, under_torchrun(ranks), [])


def in_threes(place, death, names):
    """Split the operations into jobs of three, because the restart delay grows with each failure of a worker."""
    parts = [names[first : first + 3] for first in range(0, len(names), 3)]
    return [pytest.param(place, death, part, id="-".join([place, *part])) for part in parts]


@pytest.mark.parametrize(
    ("place", "death", "names"),
    [
        *in_threes("epoch", "0:before", [*SUMS, *NEED_A_RANK, *MESSAGES, "barriers", "checkpoints"]),
        *in_threes("step", "2:during", [*NEED_A_RANK, "checkpoints"]),
    ],
)
@pytest.mark.in_ci("epoch-all_reduce-*", "epoch-batch_isend*", "step-broadcast-*")
def test_operations_wait_for_the_restart_of_a_rank(run, under_torchrun, place, death, names):
    run.under_gosgd(ALL, [place, *names], options=["--workers", "3"], DEATH=death)
    assert len(list(run.work.glob("died-*"))) == len(names)
    check_same(run, under_torchrun(3), names)


def test_a_sum_in_a_step_goes_on_without_a_dead_rank_and_says_so(run):
    run.under_gosgd(ALL, ["step", "all_reduce"], options=["--workers", "3"], DEATH="1:during")
    parts = [torch.randn(500, generator=torch.Generator().manual_seed(rank)) for rank in range(3)]
    first, second, third = (torch.tensor(found["all_reduce"]) for found in results(run))
    assert first.equal(second) and first.equal(third)
    is_scaled = "all_reduce lacks the contribution of rank 1" in run.output  # false if the restart came in time
    torch.testing.assert_close(first, 1.5 * (parts[0] + parts[2]) if is_scaled else sum(parts))


@pytest.mark.parametrize("name", ["all_gather", "broadcast", "send_and_recv"])
@pytest.mark.in_ci("all_gather", "send_and_recv")
def test_without_a_restart_the_job_ends_with_the_model_and_names_the_line(run, name):
    run.under_gosgd(ALL, ["step", name], code=1, options=["--restarts", "0"], DEATH="1:before")
    said = (
        r"cannot complete correctly without rank 1, which has no restart left \(\S+, line \d+\); the model is saved in"
    )
    assert re.search(said, run.output), run.output
    assert load_file(run.folder / "run-0/checkpoints/consensus.safetensors")["vector"].any()
    assert not results(run)


@pytest.mark.parametrize(("death", "restarts"), [("0:20", 3), ("1:23", 3), ("1:20", 0)])
@pytest.mark.in_ci("0:20-3", "1:20-0")
def test_a_distributed_checkpoint_is_complete_or_absent(run, death, restarts):
    options = ["--restarts", str(restarts)]
    run.under_gosgd("../distributed/checkpoints", code=0 if restarts else 1, options=options, DEATH=death)
    complete = sorted(path.parent for path in run.work.glob("step-*/.metadata"))
    assert [folder.name for folder in complete] == ["step-10", "step-20", "step-30", "step-40"][: 4 if restarts else 1]
    for folder in complete:
        dcp_to_torch_save(folder, run.folder / "whole.pt")
        state = torch.load(run.folder / "whole.pt")
        assert (f"step-{state['step']}", state["rank 0"], state["rank 1"], len(state["model"])) == (
            folder.name,
            0,
            1,
            8,
        )


def test_an_operation_ends_at_the_timeout_of_the_script(run):
    run.under_gosgd("../distributed/waits_too_long", code=1)
    assert "barrier timed out waiting for rank 1" in (run.work / "error").read_text()
    assert "set_timeout has no effect" in run.output


def test_a_number_that_a_trainer_gathers_in_its_step_is_that_of_each_rank(run):
    run.under_gosgd("../distributed/trainer_gathers")
    first, second = results(run)
    assert first == second
    assert sum(map(sum, first)) == sum(range(32))
    assert "steps: equal, because the loop calls torch.distributed.all_gather" in run.output


def test_the_consensus_is_the_mean_and_keeps_constants_and_counters(run):
    options = ["--workers", "3", "--steps", "equal", "--exchange", "rho=1e-9"]  # no messages, so the masses stay equal
    run.under_gosgd("../distributed/mixed_tensors", options=options)
    own, means = zip(*(torch.load(run.work / f"weights-{rank}.pt") for rank in range(3)), strict=True)
    for name, mean in means[0].items():
        assert mean.equal(means[1][name]) and mean.equal(means[2][name]), name
        if mean.is_floating_point() and name != "module.mask":
            torch.testing.assert_close(mean, (sum(one[name].double() for one in own) / 3).to(mean.dtype), msg=name)
        else:
            assert mean.equal(own[0][name]), name
    assert not own[0]["module.large"].allclose(own[1]["module.large"])


def test_a_rank_adds_its_weights_only_once_to_the_consensus_that_another_one_saves(run):
    """Otherwise the rank would connect a second time, and wait for ranks that have already finished."""
    run.under_gosgd("../distributed/saves_on_rank_0", options=["--restarts", "0"], method="async_diloco")
    assert list(run.work.glob("connected-meeting-*-1"))
    assert (run.work / "model.pt").exists()
