"""Adding workers to a running job and removing them."""

import os
import signal

import pytest
from support.commands import main
from support.launching import job_directories, meanwhile, processes, started, steps_made, until
from support.lock_holder import Holder
from support.remote_objects import in_new_process, reaped
from support.run_files import lines, summary_of

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, remove_stale
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.trainers.run_files import run_directory
from gosgd.trainers.run_files.run_directory import RunDirectory

LONG = "train.steps=1500"


def pid(job, worker: int) -> int:
    return int((job / "run" / "workers" / str(worker) / "pid").read_text())


@pytest.mark.slow
def test_workers_can_join_and_leave_running_job(job, capfd):
    def join_and_leave() -> None:
        until(lambda: steps_made(0) > 20 and steps_made(1) > 20)
        with started(elsewhere, "train", "--join", str(job / "run")) as joiner:
            until(lambda: steps_made(2) > 20)
            os.kill(pid(job, 1), signal.SIGTERM)
            until(lambda: not (job / "run" / "workers" / "1" / "pid").exists())
            (job / "slowly").unlink()
            assert joiner.wait() == 0

    elsewhere = job / "elsewhere"
    elsewhere.mkdir()
    (job / "slowly").touch()
    with meanwhile(join_and_leave):
        assert main(["train", "own.yaml", LONG, "run.dir=run"]) == 0
    out, err = capfd.readouterr()
    assert "steps/worker 1,500" in " ".join(out.split())
    assert "worker 1 left\n" in err
    assert "restart" not in err
    assert [(event["event"], event["worker"]) for event in lines(job / "run" / "events.jsonl")] == [("leave", 1)]
    summary = summary_of(job)
    left_at = lines(job / "run" / "workers" / "1" / "metrics.jsonl")[-1]["step"]
    assert (summary["steps"], summary["mass_total"], summary["interrupted"]) == (1500, 1.0, False)
    assert left_at < 1500
    assert f"step-{left_at:09d}" in {path.stem for path in (job / "run" / "checkpoints" / "worker-1").iterdir()}
    first, *_, last = lines(job / "run" / "workers" / "2" / "metrics.jsonl")
    assert first["step"] > 20, "it starts with the step count of its peers"
    assert last["job_step"] == 1500, "and ends with them"
    assert summary["steps_total"] in (3000, 3001, 3002), "it makes the steps of the worker that left"
    assert (job / "run" / "logs" / "worker-2" / "attempt-0" / "stderr.log").exists()
    assert not [*(job / "run").glob("job.json"), *(job / "run").glob("workers/*/pid")]
    assert job_directories() == []


@pytest.mark.slow
def test_joined_workers_finish_run_after_initial_workers_stop(job, capfd, monkeypatch):
    monkeypatch.setattr(run_directory, "_SAVE_TIMEOUT_S", 0.2)
    (job / "slowly").touch()
    with started(job, "train", "own.yaml", LONG, f"run.dir={job}/run", "--workers", "1") as founders:

        def stop_the_founders() -> None:
            until(lambda: steps_made(1) > 20)
            founders.send_signal(signal.SIGINT)
            _, err = founders.communicate()
            assert founders.returncode == 130
            assert "; worker 1 of another launcher may still be training, otherwise continue with" in err
            with pytest.raises(ValueError, match=r"which an earlier job is still using \(workers: 1\); "):
                RunDirectory(job / "run").prepare(read_run_config("own.yaml", []), 2)
            (job / "slowly").unlink()

        until(lambda: steps_made(0) > 20)
        with meanwhile(stop_the_founders):
            assert main(["train", "--join", str(job / "run")]) == 0
    assert "steps/worker 1,500" in " ".join(capfd.readouterr().out.split())
    assert (summary_of(job)["mass_total"], summary_of(job)["interrupted"]) == (1.0, False)
    assert not (job / "run" / "job.json").exists()
    assert processes(job) == []
    assert job_directories() == []


@pytest.fixture
def announced(job):
    """Yield a function that registers a job of two to three workers, which has a launcher but no running workers."""
    with reaped([in_new_process(Holder, "")]) as (launcher,):
        launcher.answer()

        def announce(*overrides: str) -> ShmDirectory:
            run, made = RunDirectory(job / "run"), ShmDirectory.open(launcher.ask("make_a_job", 3, 2))
            run.prepare(read_run_config("own.yaml", [*overrides, "run.dir=run"]), 2)
            run.write_job_file(made)
            run.release()
            return made

        yield announce
        launcher.kill()
    remove_stale()


def refused(capsys, *arguments: str) -> str:
    assert main(["train", *arguments]) == 2
    return capsys.readouterr().err


@pytest.mark.slow
def test_an_invalid_join_is_rejected_with_one_line_message(job, capsys, announced):
    said = refused(capsys, "--join", "nowhere")
    assert said == "gosgd: --join: got nowhere, expected the run directory of a job that is running\n"
    assert "expected --join RUN_DIR alone" in refused(capsys, "own.yaml", "--join", "run")
    assert "expected --join RUN_DIR alone" in refused(capsys, "--join", "run", "--resume", "auto")
    here = announced()
    assert "got --workers 0, expected 1 or more" in refused(capsys, "--join", "run", "--workers", "0")
    (job / "🚀").symlink_to("run")  # JSON escapes this as a surrogate pair, which YAML does not recombine
    said = refused(capsys, "--join", "🚀", "--workers", "2")
    assert said.startswith("gosgd: --join: got --workers 2, expected at most 1: the job allows 3 workers")
    assert here.ranks_in_use() == set(), "the reserved ranks are released"
    with reaped([in_new_process(Holder, str(here.path / "2-0.lock"))]) as (other,):
        other.answer()
        assert other.ask("lock")
        assert "expected at most 0" in refused(capsys, "--join", "run")
    here.remove()
    said = refused(capsys, "--join", "run")
    assert said.startswith("gosgd: --join: got run, whose job is not running on this host; ")
    (job / "run" / "lock").unlink()
    with reaped([in_new_process(Holder, str(job / "run" / "lock"))]) as (rank_0,):
        rank_0.answer()
        assert rank_0.ask("lock")
        assert "the job in run was started by torchrun" in refused(capsys, "--join", "run")


@pytest.mark.slow
@pytest.mark.parametrize("exchange", ["{method: fully_sync}", "{method: none}", "{method: downpour}"])
@pytest.mark.in_ci("{method: fully_sync}")
def test_join_is_rejected_for_non_elastic_methods(capsys, announced, exchange):
    announced(f"exchange={exchange}")
    said = refused(capsys, "--join", "run")
    assert said.startswith("gosgd: --join: got a job with exchange.method ")
    reason = "it is synchronous" if "fully_sync" in exchange else "its "
    assert f"which cannot be joined because {reason}" in said
    assert "; expected async_diloco, balanced_sync, gosgd or p2p" in said
