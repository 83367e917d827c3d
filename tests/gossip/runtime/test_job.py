"""How a process finds its rank and job from the environment set by torchrun, gosgd or the user, or without any."""

import contextlib
import logging
import socket
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
from support.ports import free_port
from support.remote_objects import RemoteError, answers, ask_all, in_new_process, reaped, until
from support.workers import Worker
from torch.distributed import TCPStore

from gosgd.gossip.communication.membership.shm_directory import DIRECTORY_PREFIX, ShmDirectory, root
from gosgd.gossip.communication.store.rendezvous import Hosts, group_by_host
from gosgd.gossip.runtime import job
from gosgd.gossip.runtime.job import SHM_DIR_ENV, Job


@pytest.fixture
def environment(monkeypatch):
    """Return a function that sets the given environment variables and clears all other launcher variables."""

    def be(**variables: str) -> None:
        for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", SHM_DIR_ENV, "MASTER_ADDR", "MASTER_PORT"):
            monkeypatch.delenv(name, raising=False)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    return be


def test_job_defaults_to_single_worker_without_launcher(environment):
    environment()
    before = time.time()
    job = Job.from_environment()
    assert (job.rank, job.workers, job.local_rank, job.supervised) == (0, 1, 0, False)
    began = job.started_at()
    assert before - 1 < began <= time.time()
    time.sleep(0.02)
    assert job.started_at() == began, "a worker that is restarted did not begin the job"
    job.directory.remove()


def test_a_store_outlives_the_directory_of_its_job(environment):
    """Worker 0 removes the directory while its peers destroy their process group, which writes to the store."""
    environment()
    job = Job.from_environment()
    store, of_peer = job.store("group"), job.store("group")
    store.set_timeout(timedelta(seconds=1))
    job.directory.remove()
    store.set("key", "value")
    assert of_peer.get("key") == b"value"


def test_job_uses_shm_directory_provided_by_launcher(environment):
    directory = ShmDirectory.create(3, 3)
    environment(RANK="2", WORLD_SIZE="3", GOSGD_JOB=str(directory.path))
    job = Job.from_environment()
    assert (job.rank, job.workers, job.local_rank, job.supervised) == (2, 3, 2, True)
    assert job.directory == directory
    directory.remove()


@pytest.mark.parametrize(
    ("variables", "complaint"),
    [
        ({"RANK": "first"}, "got RANK='first' in the environment, expected a whole number"),
        ({"RANK": "2", "WORLD_SIZE": "2"}, "got RANK=2 and WORLD_SIZE=2, expected 0 <= RANK < WORLD_SIZE"),
        ({"RANK": "-1"}, "got RANK=-1"),
        ({"RANK": "0", "WORLD_SIZE": "2"}, "without MASTER_ADDR and MASTER_PORT.*torchrun --nproc-per-node=N"),
        ({SHM_DIR_ENV: "/nowhere/job"}, "got job directory /nowhere/job, which is unreadable here"),
    ],
)
def test_invalid_environment_variables_are_reported(environment, variables, complaint):
    environment(**variables)
    with pytest.raises(ValueError, match=complaint):
        Job.from_environment()


def test_restarted_worker_finds_its_original_shm_directory_when_job_has_several():
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def meet(attempt: str) -> tuple[ShmDirectory, Hosts]:
        return group_by_host(store, b"a key", attempt, 0, 1)

    first, hosts = meet("gosgd/0/1")
    hosts.next_generation(0)
    second, _ = meet("gosgd/0/2")
    again, _ = meet("gosgd/1/1")
    assert again.path == first.path != second.path
    for directory in (first, second):
        directory.remove()


@contextlib.contextmanager
def launched(workers: int) -> Iterator[list[dict[str, str]]]:
    """Yield the environment variables of each worker in a job that is started without gosgd's launcher."""
    with free_port() as port:
        where = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        ranks = map(str, range(workers))
        yield [{"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": str(workers), **where} for rank in ranks]


def owns(process) -> bool:
    """Return whether the process has the owner lock file of the only job directory open."""
    (lock,) = root().glob(f"{DIRECTORY_PREFIX}*/owner.lock")

    def leads_there(link: Path) -> bool:
        with contextlib.suppress(FileNotFoundError):  # the descriptor was closed after the listing
            return link.samefile(lock)
        return False

    return any(map(leads_there, Path(f"/proc/{process.pid}/fd").iterdir()))


def test_peer_keeps_training_after_creator_of_shm_directory_leaves_early(environment):
    environment()
    with launched(2) as environments, reaped([]) as workers:
        for rank, variables in enumerate(environments):
            workers.append(in_new_process(Worker, "gosgd", rank, {"rho": 0.5}, **variables))
        answers(workers)
        ask_all(workers, "start")
        early, other = sorted(workers, key=owns, reverse=True)
        assert owns(early)
        early.begin("close", 60.0, False)
        until(lambda: other.ask("steps", 1, 0.0) and early.answered())
        assert early.answer() is False
        assert not owns(early)
        assert other.ask("steps", 3, 0.0) > 3
        assert other.ask("close") is True


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gosgd", "persyn"])
@pytest.mark.in_ci("gosgd")
def test_staggered_workers_rendezvous_without_launcher(environment, method):
    """As under srun or mpirun: rank 0 serves the store, and must keep it until the last worker has connected."""
    environment()
    options = {"rho": 0.5} if method == "gosgd" else {"tau": 2}
    with launched(3) as environments, reaped([]) as workers:
        for rank, variables in enumerate(environments):
            workers.append(in_new_process(Worker, method, rank, options, **variables))
            time.sleep(0.4)
        answers(workers)
        assert ask_all(workers, "steps", 10, 0.01) == [10] * 3
        assert sorted(ask_all(workers, "close")) == [False, False, True]


def impatient(log: str, *arguments: object) -> Worker:
    """Return a worker that reports a slow rendezvous to the file `log` after only 50 ms."""
    job._SLOW_RENDEZVOUS_S = 0.05
    logging.getLogger("gosgd").addHandler(logging.FileHandler(log))
    return Worker(*arguments)


def test_worker_logs_while_waiting_for_rendezvous(environment, tmp_path):
    environment()
    log = tmp_path / "log"
    with launched(2) as (first, second), reaped([]) as workers:
        workers.append(in_new_process(impatient, str(log), "gosgd", 0, {"rho": 0.5}, **first))
        until(lambda: log.exists() and log.read_text().endswith("\n"))
        workers.append(in_new_process(Worker, "gosgd", 1, {"rho": 0.5}, **second))
        answers(workers)
        ask_all(workers, "close")
    said = log.read_text()
    assert said.startswith(f"worker 0: waiting at 127.0.0.1:{first['MASTER_PORT']} for the others of 2 workers")
    assert "worker 0 cannot rejoin a running job alone: end the other workers and restart all" in said


def start_impatiently() -> None:
    job.RENDEZVOUS_TIMEOUT_S = 0.3
    Job.from_environment()


def test_rendezvous_times_out_if_torchrun_store_is_unresponsive(environment):
    environment()
    with socket.create_server(("127.0.0.1", 0)) as silent, reaped([]) as workers:
        port = str(silent.getsockname()[1])
        variables = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
        workers.append(in_new_process(start_impatiently, TORCHELASTIC_USE_AGENT_STORE="True", **variables))
        with pytest.raises(RemoteError, match=f"TimeoutError: worker 1: the store at 127.0.0.1:{port} has not"):
            workers[0].answer()


def test_process_group_without_rank_environment_variables_is_rejected(environment, monkeypatch):
    environment()
    monkeypatch.setattr("torch.distributed.is_initialized", lambda: True)
    monkeypatch.setattr("torch.distributed.get_world_size", lambda: 4)
    with pytest.raises(ValueError, match="got 4 processes without RANK and WORLD_SIZE in their environment, expected"):
        Job.from_environment()
