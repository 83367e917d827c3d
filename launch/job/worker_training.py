"""Trains one worker, and prepares the job if torchrun started it.

Under `gosgd train` the launcher has prepared the run directory, and the configuration is its `config.resolved.yaml`.
Under torchrun rank 0 checks and prepares the job, and writes the result to `verdict.json` for the other ranks.
If the method survives the loss of a worker, torchrun's children then start a supervisor instead of training themselves.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import os
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from gosgd.configs import ConfigError, load
from gosgd.configs.atomic_files import write_atomically
from gosgd.configs.errors import UserError
from gosgd.configs.user_code_location import is_mistake, message
from gosgd.gossip.job import Job
from gosgd.gossip.membership.job_view import JobView
from gosgd.gossip.queue.joining_and_leaving import JobOverError
from gosgd.gossip.recovery import DivergedError
from gosgd.gossip.shared_memory_space import make_room
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.errors import DONE, FAILED, INVALID_INPUT, UNSAVED, convert_path_errors, report, say
from gosgd.launch.job.config_agreement import check_proposal, propose_plan
from gosgd.launch.job.fork_server import ForkServer
from gosgd.launch.job.hosts.log_echo import LogEcho
from gosgd.launch.job.hosts.torchrun_node import (
    is_first_of_node,
    supervise_node,
    wait_for_supervisor,
)
from gosgd.launch.job.plan import Plan, make_plan
from gosgd.launch.job.progress import Progress, format_summary
from gosgd.launch.job.shard_processes import shard_processes
from gosgd.launch.job.supervisor import Supervisor
from gosgd.launch.load_config import read, run_folder, supervision_of
from gosgd.launch.process_setup import exit_on_signals, is_child_of_torchrun
from gosgd.launch.stored_settings import assignment
from gosgd.trainers.config import Run
from gosgd.trainers.run_directory import RESOLVED, RunDirectory
from gosgd.trainers.trainer import Worker

_VERDICT = "verdict.json"
_REFUSAL_S = 10.0


def train_worker(config: str, overrides: Sequence[str], resume: str) -> int:
    """Train as the worker described by the environment. Returns the exit code; only defects raise."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", level=logging.INFO, stream=sys.stderr)
    if not (is_child_of_torchrun() and is_first_of_node()):
        return _train_in_job(config, overrides, resume, None)
    with ForkServer() as fork_server:  # before the store's threads and the user's modules
        return _train_in_job(config, overrides, resume, fork_server)


def _train_in_job(config: str, overrides: Sequence[str], resume: str, fork_server: ForkServer | None) -> int:
    try:
        with convert_path_errors():
            job = Job.from_environment()
    except (UserError, TimeoutError) as error:
        say(str(error))
        return INVALID_INPUT
    try:
        if job.supervised:
            run = load(config, overrides, Run).config
            return _train(run, RunDirectory(Path(config).parent), job, resume != NOT_RESUMED, overrides)[0]
        if job.rank:
            return _train_as_other_rank(job, config, overrides, fork_server)
        return _train_as_rank_0(job, config, overrides, resume, fork_server)
    except BaseException:
        job.abort()
        raise
    finally:
        if not job.supervised:
            job.directory.release()


def _train(
    run: Run, directory: RunDirectory, job: Job, resume: bool, overrides: Sequence[str] = ()
) -> tuple[int, bool]:
    """Train. Returns the exit code, and whether training was completed."""
    worker: Worker | None = None
    completed = True
    try:
        with shard_processes(run, overrides, directory, job, resume) as job:
            worker = Worker(run, directory, job, resume)
            completed = worker.work()
    except JobOverError as error:
        logging.getLogger("gosgd").info("%s", error)
    except DivergedError as error:
        say(str(error))
        return FAILED, False
    except Exception as error:
        trained = worker is not None and worker.exchange.status.steps_made > 0
        if trained or not is_mistake(error):
            raise
        if job.supervised:
            traceback.print_exc()
        if job.supervised or job.directory.claim("said"):
            say(message(error))
        job.abort()
        return INVALID_INPUT, False
    unsaved = job.supervised and worker is not None and worker.unsaved
    return UNSAVED if unsaved else DONE, completed


def _train_as_rank_0(
    job: Job, config: str, overrides: Sequence[str], resume: str, fork_server: ForkServer | None = None
) -> int:
    """Check and prepare the job, train, and print the results when all workers have ended."""
    log = os.environ.get("TORCHELASTIC_ERROR_FILE")
    # torchrun also restarts the workers after a mistake of the user. Without this file, the second start would continue
    # the run that the first one has refused to overwrite.
    refused = Path(log).parents[2] / "gosgd-refused" if log else None
    restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0" and not (refused and refused.exists())
    made: RunDirectory | None = None
    rejoins = job.hosts is not None and job.hosts.has("verdict")  # the workers of other hosts continue the job
    try:
        with convert_path_errors():
            loaded = read(config, overrides, job.workers, resume)
            if restarted and resume == NOT_RESUMED and (first := run_folder(loaded, resume) / RESOLVED).exists():
                resume = str(first.parent)  # torchrun restarts all workers together: they continue this job
            plan = make_plan(loaded, resume, here=len(job.local_ranks), job=job.directory)
            make_room(plan.shared_memory, job.directory)
            if rejoins:
                plan.directory.lock_for_this_job()
            else:
                plan.directory.prepare(plan.loaded, plan.workers)
                made = plan.directory
        if job.hosts is not None and not rejoins and (objections := propose_plan(job.hosts, plan)):
            raise ConfigError(objections[0])
    except UserError as error:
        say(str(error))
        if refused and not restarted:
            refused.touch()
        if made is not None:
            made.discard()
        if job.hosts is not None and not rejoins:
            propose_plan(job.hosts, None)
        _write_verdict(job, {"refused": True})
        # torchrun kills the other workers as soon as one has ended: let them end first.
        ended = [job.directory.path / f"refused-{rank}" for rank in job.local_ranks if rank]
        deadline = time.monotonic() + _REFUSAL_S
        while not all(path.exists() for path in ended) and time.monotonic() < deadline:
            time.sleep(0.01)
        return INVALID_INPUT
    except BaseException:  # in the user's code
        if job.hosts is not None and not rejoins:  # the other hosts would wait for minutes
            propose_plan(job.hosts, None)
        raise
    if refused:
        refused.unlink(missing_ok=True)  # later starts continue this run
    view = JobView.open(job.directory)
    _write_verdict(job, {"directory": str(plan.directory.path.absolute()), "resume": plan.resume})
    if fork_server is not None:
        if plan.supervision.survives_any_loss:
            return _supervise(plan, job, fork_server)
        fork_server.close()
    job = dataclasses.replace(job, server=("-m", "gosgd.launch.job.server_main", str(plan.directory.path.absolute())))
    here = plan.supervision.members_on_first_host(len(job.local_ranks), plan.workers)
    with Progress(plan, job.directory, here).in_background():
        code, completed = _train(plan.run, plan.directory, job, plan.resume)
        summary = _wait_for_summary(plan, job, view) if code == DONE and completed else None
    if code == DONE and completed and summary is None and job.hosts is None:
        say(f"all workers ended and none of them wrote {plan.directory.summary}; continue with --resume auto")
        return FAILED
    if summary is not None and not summary["interrupted"]:
        print(format_summary(summary, plan.directory.path))
    return code


def _train_as_other_rank(job: Job, config: str, overrides: Sequence[str], fork_server: ForkServer | None) -> int:
    """Wait for the verdict of rank 0, then train."""
    path = job.directory.path / _VERDICT
    if job.hosts is not None and job.rank == min(job.local_ranks):
        verdict = check_proposal(job.hosts, job.rank, config, overrides, job.workers)
        if objection := verdict.get("objection"):
            say(objection)
        _write_verdict(job, verdict)
    while not path.exists():
        if not job.directory.path.exists():
            return FAILED  # rank 0 has failed and printed the reason
        time.sleep(0.01)
    verdict = json.loads(path.read_text())
    if "refused" in verdict:
        (job.directory.path / f"refused-{job.rank}").touch(mode=0o600)
        return INVALID_INPUT
    directory = RunDirectory(verdict["directory"])
    loaded = load(directory.resolved, [assignment("run.dir", str(directory.path))], Run)
    if is_child_of_torchrun() and supervision_of(loaded).survives_any_loss:
        if fork_server is None:
            return wait_for_supervisor(job)
        try:
            with convert_path_errors():
                plan = make_plan(loaded, str(directory.path), here=len(job.local_ranks), job=job.directory)
        except UserError as error:
            return report(error)
        return _supervise(dataclasses.replace(plan, resume=verdict["resume"]), job, fork_server)
    if fork_server is not None:
        fork_server.close()
    return _train(loaded.config, directory, job, verdict["resume"])[0]


def _supervise(plan: Plan, job: Job, fork_server: ForkServer) -> int:
    """Run the workers of this node. Their output appears where it would if torchrun had started them."""
    echo = LogEcho(everything=True)
    code = supervise_node(plan, job, lambda spec, membership: Supervisor(spec, fork_server, echo, membership).run())
    echo.finish()  # with the lines of workers that have saved after a signal
    return code


def _write_verdict(job: Job, verdict: dict[str, Any]) -> None:
    write_atomically(job.directory.path / _VERDICT, lambda draft: draft.write_text(json.dumps(verdict)))


def _wait_for_summary(plan: Plan, job: Job, view: JobView) -> dict[str, Any] | None:
    """Wait until all other workers have ended; returns the results, which the last one has written."""
    exit_on_signals()
    while not all(view.dead(member) for member in view.members() if member.rank != job.rank):
        time.sleep(0.05)
    return plan.directory.read_summary()
