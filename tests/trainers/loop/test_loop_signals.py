"""A stop signal leads to a checkpoint, whichever processes receive it.

If saving fails, the job reports what is lost.
"""

import contextlib
import os
import random
import re
import shutil
import signal
import time
from pathlib import Path

import pytest
from support import cluster_loops
from support.cluster_loops import noted
from support.commands import main
from support.launching import processes, start_torchrun, until
from support.loop_jobs import train

from gosgd.launch.status.of_directory import status_of_directory
from gosgd.trainers.run_files.run_directory import RunDirectory

pytestmark = pytest.mark.slow
JOB = ("train", "loop.yaml", "run.dir=run")


@pytest.fixture(autouse=True)
def loops_in_working_directory(jobs_in_working_directory):
    shutil.copy(cluster_loops.__file__, ".")


def use_new_interpreters_for(context, monkeypatch):
    if context != "fork":  # a fork would inherit the closed connection to the tests' resource tracker
        monkeypatch.setenv("GOSGD_START_METHOD", "spawn")


def status():
    return status_of_directory(RunDirectory("run"), 0.1)


@pytest.mark.in_ci("0", "1", "18")
@pytest.mark.parametrize("seed", range(30))
def test_a_signal_to_the_loop_and_its_own_loaders_loses_no_step(seed, tmp_path, monkeypatch):
    """torchrun signals each worker's process group. SLURM and systemd also signal all other processes."""
    context = {8: "spawn", 9: "forkserver"}.get(seed % 10, "fork")
    use_new_interpreters_for(context, monkeypatch)
    method, persistent = ("fully_sync", "gosgd", "diloco")[seed % 3], seed % 4 > 1
    loop = f"loop={{name: 'cluster_loops:own_loaders', context: {context}, persistent: {persistent}}}"
    options = loop, f"exchange={{method: {method}}}", "train.steps=100000", "run.eval_every=3", "run.grace_s=300"
    with start_torchrun(tmp_path, "-m", "gosgd", *JOB, *options) as torchrun:
        until(lambda: noted("steps-0") and noted("steps-1"))
        time.sleep(random.Random(seed).uniform(0, 1.5))
        for pid in processes(tmp_path) if seed % 2 else [torchrun.pid]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        _, err = torchrun.communicate()
    for rank in range(2):
        saved = [int(path.stem.removeprefix("step-")) for path in Path(f"run/checkpoints/worker-{rank}").glob("step-*")]
        assert saved == [noted(f"steps-{rank}")], err
    assert status().state == "stopped"
    until(lambda: not processes(tmp_path))


@pytest.mark.in_ci("fork")
@pytest.mark.parametrize("context", ["fork", "spawn", "forkserver"])
def test_other_child_processes_still_receive_signals(context, monkeypatch):
    use_new_interpreters_for(context, monkeypatch)
    train("run", f"loop={{name: 'cluster_loops:own_pool', context: {context}}}", "run.workers=1")


def test_a_data_set_can_terminate_the_programs_that_it_starts():
    train("run", "loop.name=cluster_loops:loader_with_programs", "run.workers=1")


def test_a_signal_during_the_last_local_evaluation_loses_no_step():
    options = "exchange={method: persyn, tau: 4, timeout_s: 60}", "run.eval_local=true", "run.grace_s=12"
    train("run", "loop.name=cluster_loops:signal_in_evaluate", *options)
    assert len([*Path("run/checkpoints").glob("worker-*/step-000000014.safetensors")]) == 2


CAUSES = {
    "disk": "steps 6 to [89] of worker 1 are lost: its checkpoint could not be written",
    "error": "steps 6 to 7 of worker 1 are lost: it raised RuntimeError: no batch",
    "kill": "steps 6 to 7 of worker 1 are lost: it was killed before it had saved a checkpoint",
}


def cannot_save(fault):
    return f"loop={{name: 'cluster_loops:cannot_save', fault: {fault}}}", "run.checkpoint_every=5", "run.restarts=0"


@pytest.mark.in_ci("error")
@pytest.mark.parametrize("fault", CAUSES)
def test_a_job_that_could_not_save_says_which_steps_are_lost(fault, capfd):
    assert main([*JOB, *cannot_save(fault)]) == 1
    assert re.search(CAUSES[fault], capfd.readouterr().err)
    assert status().state == "failed" and re.search(CAUSES[fault], status().detail)


@pytest.mark.in_ci("disk")
@pytest.mark.parametrize("fault", ["disk", "error"])
def test_it_does_so_under_torchrun_too(fault, tmp_path):
    with start_torchrun(tmp_path, "-m", "gosgd", *JOB, *cannot_save(fault)) as torchrun:
        assert re.search(CAUSES[fault], torchrun.communicate()[1])
    assert torchrun.returncode
    assert status().state == "failed" and re.search(CAUSES[fault], status().detail)


def test_status_gives_the_failure_although_the_remaining_workers_were_signalled():
    options = "exchange={method: gosgd}", "train.steps=100000", "run.workers=3", "run.eval_every=20", "run.restarts=0"
    assert main([*JOB, "loop.name=cluster_loops:only_rank_0_can_evaluate", *options]) == 1
    assert status().state == "failed" and "worker 1 failed with exit code 1" in status().detail


@pytest.mark.in_ci("fully_sync")
@pytest.mark.parametrize("method", ["fully_sync", "gosgd"])
def test_a_job_warns_if_torchrun_kills_before_the_grace_period_ends(method, tmp_path):
    with start_torchrun(tmp_path, "-m", "gosgd", *JOB, f"exchange.method={method}", "run.grace_s=90") as torchrun:
        _, err = torchrun.communicate()
    assert err.count("torchrun kills the workers 30 s after its SIGTERM, before run.grace_s = 90 s") == 1


@pytest.mark.nightly
def test_a_long_grace_period_does_not_delay_the_checkpoint_beyond_the_kill(tmp_path):
    loop = "loop={name: 'cluster_loops:long_evaluation', seconds: 3600}"
    with start_torchrun(tmp_path, "-m", "gosgd", *JOB, loop, "run.eval_every=4", "run.grace_s=600") as torchrun:
        until(lambda: noted("evaluations-0"))
        torchrun.terminate()
    assert len([*Path("run/checkpoints").glob("worker-*/step-000000004.safetensors")]) == 2
