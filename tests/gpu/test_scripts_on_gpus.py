"""Unmodified GPU scripts give the same result under `gosgd run` as under torchrun, within the same memory."""

import re

import pytest
import torch
from script_jobs import Job
from scripts.problem import STEPS, in_one_process, new_model
from support.commands import gosgd

pytestmark = pytest.mark.gpu(devices=2)

FAULT_STEP = 5
WEIGHT_BYTES = sum(parameter.nbytes for parameter in new_model("cpu").parameters())
EQUAL = "--steps equal"


@pytest.fixture
def full(with_torchrun):
    """Return a function that builds a train.py command whose memory limit is 1.03 times its peak under torchrun."""

    def words(traits=""):
        script = f"train.py {traits}".strip()
        return f"{script} limit={int(1.03 * with_torchrun(script).result()['peak'])}"

    return words


def check_weights(job, expected, ranks=(0,)):
    for rank in ranks:
        torch.testing.assert_close(job.result(rank)["weights"], expected, rtol=1e-7, atol=1e-9)
    assert not job.log.events("race")


def without_last_rank(ranks):
    return lambda step: range(ranks - (step >= FAULT_STEP))


# ---- without faults


def test_typical_ddp_script_is_bitwise_identical_to_torchrun(job, with_torchrun):
    """The workers start as new interpreters instead of forks, as they always do on machines with GPUs."""
    found, expected = job.under_gosgd("usual.py", program=gosgd).result(), with_torchrun("usual.py").result()
    assert (found["device"], found["loss"]) == ("cuda:0", expected["loss"])
    torch.testing.assert_close(found["weights"], expected["weights"], rtol=0, atol=0)
    assert not job.log.events("race")


def test_accelerate_script_in_fresh_interpreter_matches_single_process(job):
    """In a new interpreter, gosgd's worker module is on the stack as `__main__`, so it looks like a user's script."""
    job.under_gosgd("with_accelerate.py", program=gosgd)
    check_weights(job, in_one_process(lambda step: range(2)), ranks=(0, 1))


@pytest.mark.parametrize("library", [pytest.param("transformers", marks=pytest.mark.nightly), "lightning"])
def test_third_party_trainer_weights_match_torchrun(tmp_path_factory, with_libraries, library):
    ddp = Job(tmp_path_factory.mktemp("torchrun"), with_libraries).under_torchrun(f"libraries.py {library}")
    job = Job(tmp_path_factory.mktemp("gosgd"), with_libraries).under_gosgd(f"libraries.py {library}", EQUAL)
    torch.testing.assert_close(job.result()["weights"], ddp.result()["weights"])
    assert job.result(1)["peak"] > 0


@pytest.mark.parametrize("method", ["balanced_sync", "async_diloco", "gosgd"])
def test_a_script_may_make_its_gpu_the_default_device(job, method):
    job.under_gosgd("usual.py default_device", f"--restarts 0 --exchange method={method}")
    assert job.result()["loss"] < 0.7  # an untrained model has a loss of 1.4


@pytest.mark.gpu(devices=2, only="stand-in")
@pytest.mark.parametrize(("traits", "waits"), [("", 1), ("logs", 2)])
def test_host_syncs_once_for_gradients_and_once_per_user_collective(job, traits, waits):
    events = [one for one in job.under_gosgd(f"train.py {traits}").log.events("script", "sync") if one.device == "1"]
    steps = "".join("|" if one.kind == "script" else "w" for one in events).split("|")
    assert steps[-8:-1] == ["w" * waits] * 7, events


# ---- memory


@pytest.mark.parametrize("traits", ["", "view"])
def test_script_that_fits_in_gpu_memory_under_torchrun_also_fits_under_gosgd(job, with_torchrun, full, traits):
    job.under_gosgd(full(traits), "--restarts 0")
    check_weights(job, with_torchrun(f"train.py {traits}".strip()).result()["weights"])


def test_user_collectives_need_no_extra_gpu_memory(job, with_torchrun, full):
    traits = f"gathers={WEIGHT_BYTES}"
    job.under_gosgd(full(traits), "--restarts 0")
    for rank in (0, 1):
        assert job.result(rank)["gathered"] == with_torchrun(f"train.py {traits}").result(rank)["gathered"]
    assert len(job.log.events("communicator")) <= 4, "no rank has connected its two groups again"


def test_oom_in_backward_frees_gradient_backups_and_restarts_step(job, full):
    job.under_gosgd(full(f"view spike={3 * WEIGHT_BYTES}"), "--restarts 0")
    assert set(re.findall(r"all ranks start again from step (\d+)", job.output)) == {"8"}
    check_weights(job, in_one_process(lambda step: range(2)))


@pytest.mark.gpu(devices=2, only="stand-in")
def test_gossip_buffers_leave_gpu_memory_for_adam_state_and_move_to_cpu_on_cuda_error(job):
    """Four message buffers would fit next to the weights and gradients, but would leave no room for Adam's state."""
    job.under_gosgd("train.py fails=1", "--exchange method=gosgd", STANDIN_MIB="26")
    first, *_, last = (one.detail for one in job.log.events("script") if one.device == "1" and "slots" in one.detail)
    assert (first, last) == ("2 slots in GPU memory (verified)", "4 slots in host memory")
    assert "restart 1 of 3, with messages in host memory after a CUDA error" in job.output


# ---- load balancing


def rows_of_last_step(job, rank):
    marks = [one.detail for one in job.log.events("script") if one.device == str(rank)]
    return [int(mark.split()[0]) for mark in marks[marks.index(f"step {STEPS - 1}") + 1 :]]


@pytest.mark.gpu(devices=2, only="stand-in")
@pytest.mark.parametrize(
    ("is_full", "of_helper"), [(False, [256, 128]), (True, [128, 256, 128])], ids=["with room", "recomputed"]
)
def test_load_balancing_matches_torchrun_weights_even_when_faster_gpu_has_no_free_memory(
    job, with_torchrun, full, is_full, of_helper
):
    job.under_gosgd(full("rows=256") if is_full else "train.py rows=256", "--restarts 0 --exchange split=[3,1]")
    check_weights(job, with_torchrun("train.py rows=256").result()["weights"], ranks=(0, 1))
    assert [rows_of_last_step(job, rank) for rank in (0, 1)] == [of_helper, [128]]


def test_oom_during_load_balancing_restarts_once_and_matches_torchrun(job, with_torchrun, full):
    """The first steps suggest that there is room for more samples, but a memory spike in step 8 causes an OOM."""
    script = f"rows=256 spike={3 * WEIGHT_BYTES}"
    job.under_gosgd(full(script), "--restarts 0 --exchange split=[3,1]")
    assert re.findall(r"all ranks start again from step (\d+)", job.output) == ["8"]
    check_weights(job, with_torchrun("train.py rows=256").result()["weights"], ranks=(0, 1))


@pytest.mark.parametrize("rank", [0, 1], ids=["helper", "owner"])
def test_rank_failure_during_load_balancing_still_gives_same_weights_as_torchrun(job, with_torchrun, rank):
    job.under_gosgd(f"train.py rows=256 die={rank}", "--exchange split=[3,1]")
    check_weights(job, with_torchrun("train.py rows=256").result()["weights"], ranks=(0, 1))


# ---- worker failures


@pytest.mark.gpu(devices=3)
@pytest.mark.parametrize("traits", ["", "unused accumulate"])
def test_survivors_retry_all_reduce_with_full_gpu_memory(job, full, traits):
    job.under_gosgd(f"{full(traits)} die=2", f"--restarts 0 {EQUAL}", ranks=3)
    skips_layer = lambda step, rank: "unused" in traits and (step + rank) % 2 == 0  # noqa: E731
    check_weights(job, in_one_process(without_last_rank(3), 1 + ("accumulate" in traits), skips_layer), ranks=(0, 1))


@pytest.mark.parametrize("traits", ["view", "hook"])
def test_surviving_rank_keeps_its_gradient_after_peer_failure_if_backup_fits_in_memory(job, traits):
    job.under_gosgd(f"train.py {traits} die=1", f"--restarts 0 {EQUAL}")
    check_weights(job, in_one_process(without_last_rank(2)))


def test_failure_without_gradient_backup_restarts_from_survivor_weights(job, full):
    job.under_gosgd(f"{full('view')} die=1", EQUAL)
    assert f"all ranks start again from step {FAULT_STEP}" in job.output and "Traceback" not in job.output
    check_weights(job, in_one_process(lambda step: range(2)), ranks=(0, 1))


def test_rank_failure_drops_and_logs_one_gradient_if_backups_and_restarts_are_unavailable(job, full):
    job.under_gosgd(f"{full('view')} die=1", f"--restarts 0 --allow inexact_recovery {EQUAL}")
    assert f"step {FAULT_STEP} lacks the gradient of rank 0" in job.output
    check_weights(job, in_one_process(lambda step: [] if step == FAULT_STEP else without_last_rank(2)(step)))


def test_graceful_rank_shutdown_loses_no_gradient(job, full):
    job.under_gosgd(f"{full('view')} stop=1", EQUAL)
    check_weights(job, in_one_process(lambda step: range(2 - (step > FAULT_STEP))))


def test_rank_blocked_on_gpu_sync_in_backward_continues_after_peer_dies(job):
    job.under_gosgd("train.py frees die=1", f"--restarts 0 {EQUAL}")
    check_weights(job, in_one_process(without_last_rank(2)))


def test_restart_and_resume_are_bitwise_identical_without_extra_memory(job, with_torchrun):
    ddp = with_torchrun("large_outputs.py")
    for _ in range(2):
        assert not (job.folder / "result-0.pt").exists()
        job.under_gosgd(f"large_outputs.py faults {int(1.03 * ddp.result()['peak'])}", f"--resume auto {EQUAL}")
    for rank in (0, 1):
        torch.testing.assert_close(job.result(rank)["state"], ddp.result(rank)["state"], rtol=0, atol=0)
    assert (job.folder / "killed-1").exists() and not job.log.events("race")


# ---- NCCL initialization


@pytest.mark.gpu(devices=3, only="stand-in")
def test_nccl_connects_in_ddp_constructor_and_reconnects_when_allocator_cache_fills_gpu(job, with_torchrun):
    """A new communicator needs memory outside the caching allocator, which has filled the GPU when the rank fails."""
    capacity = with_torchrun("train.py").result()["peak"] + 3 * WEIGHT_BYTES
    memory = {"STANDIN_MIB": str(capacity >> 20), "STANDIN_NCCL_MIB": "4"}
    job.under_gosgd("train.py die=2", f"--restarts 0 {EQUAL}", ranks=3, **memory)
    events = [one.detail for one in job.log.events("communicator", "script") if one.device == "0"]
    assert events[:2] == ["3 ranks", "has a model"] and events.count("3 ranks") == events.count("2 ranks") == 1


@pytest.mark.gpu(devices=2, only="stand-in")
def test_nccl_connection_failure_ends_job_with_original_message(job):
    job.under_gosgd("train.py", code=1, STANDIN_NCCL_FAILS_ON="1")
    assert "Error while creating shared memory segment" in job.output
    assert len(job.log.events("communicator")) <= 3


@pytest.mark.gpu(devices=3)
def test_subgroup_that_connects_lazily_uses_the_gpus_of_its_ranks(job):
    job.under_gosgd("lazy_subgroup.py", "--restarts 0", ranks=3)
    assert [job.result(rank) for rank in range(3)] == [0, -12, -12]
