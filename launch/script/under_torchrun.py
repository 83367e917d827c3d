"""`gosgd run` under torchrun: rank 0 prepares the run directory, and the first child of each node supervises."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gosgd.configs.atomic_files import write_atomically
from gosgd.configs.errors import UserError
from gosgd.gossip.job import Job
from gosgd.gossip.transports.remote.nixl import check_installed
from gosgd.gossip.transports.rendezvous import PATIENCE_S
from gosgd.launch.errors import INVALID_INPUT, report
from gosgd.launch.job.fork_server import ForkServer
from gosgd.launch.job.hosts.torchrun_node import is_first_of_node, supervise_node, wait_for_supervisor
from gosgd.launch.process_setup import exit_on_signals
from gosgd.launch.script.plan import ScriptPlan, check_script, stored_plan
from gosgd.launch.script.supervisor import ScriptSupervisor
from gosgd.trainers.run_directory import RunDirectory

_PREPARED = "prepared"
"""Name of the record, and of the file in the job directory, in which rank 0 names the run directory."""
_POLL_S = 0.01

MakePlan = Callable[[str | None], ScriptPlan]
"""Checks the job of the command line. Given a run directory, it continues this run."""


def run_child(make_plan: MakePlan) -> int:
    """Run this child of torchrun, and return its exit code."""
    exit_on_signals()
    if not is_first_of_node():
        return _in_job(wait_for_supervisor)
    with ForkServer() as fork_server:  # before the threads of the store
        return _in_job(lambda job: _supervise(job, make_plan, fork_server))


def _in_job(work: Callable[[Job], int]) -> int:
    try:
        job = Job.from_environment()
    except TimeoutError as error:
        raise UserError(str(error)) from None
    try:
        return work(job)
    finally:
        job.directory.release()


def _supervise(job: Job, make_plan: MakePlan, fork_server: ForkServer) -> int:
    try:
        plan = _plan_as_rank_0(job, make_plan) if job.rank == 0 else _plan_as_other_node(job, make_plan)
    except (UserError, TimeoutError) as error:
        report(UserError(str(error)))  # first, because torchrun ends this process as soon as a waiting one has ended
        if job.rank == 0:
            _announce(job, {"refused": str(error)})
        job.abort()
        return INVALID_INPUT
    return supervise_node(plan, job, lambda spec, part: ScriptSupervisor(spec, fork_server, membership=part).run())


def _plan_as_rank_0(job: Job, make_plan: MakePlan) -> ScriptPlan:
    """Prepare the run directory. After a restart by torchrun, it is that of the first start."""
    if job.hosts is not None:
        check_installed()
        if job.hosts.has(_PREPARED) and (folder := job.hosts.get(_PREPARED, PATIENCE_S).get("directory")):
            plan = stored_plan(RunDirectory(folder))  # the workers of other hosts continue the job
            plan.directory.lock_for_this_job()
            return plan
    log = os.environ.get("TORCHELASTIC_ERROR_FILE")
    note = Path(log).parents[2] / "gosgd-run-directory" if log else None  # torchrun keeps this folder over restarts
    earlier = note.read_text() if note and note.exists() else None
    plan = make_plan(earlier if earlier and Path(earlier).is_dir() else None)
    plan.prepare_directory()
    folder = str(plan.directory.path.absolute())
    if note:
        note.write_text(folder)
    _announce(job, {"directory": folder, "id": plan.directory.identity})
    return plan


def _announce(job: Job, prepared: dict[str, str]) -> None:
    if job.hosts is not None:
        job.hosts.put(_PREPARED, prepared)
    write_atomically(job.directory.path / _PREPARED, lambda draft: draft.write_text(json.dumps(prepared)))


def _plan_as_other_node(job: Job, make_plan: MakePlan) -> ScriptPlan:
    """Use the run directory of rank 0 if the nodes share it, and otherwise one of this node."""
    prepared = _wait_for_rank_0(job)
    if "refused" in prepared:
        raise UserError(f"on the node of rank 0: {prepared['refused']}")
    directory = RunDirectory(prepared["directory"])
    if directory.identity == prepared["id"]:
        plan = stored_plan(directory)
        check_script(plan.run.script)
        return plan
    plan = make_plan(None)
    plan.prepare_directory()
    return plan


def _wait_for_rank_0(job: Job) -> Any:
    if job.hosts is not None:
        check_installed()
        return job.hosts.get(_PREPARED, PATIENCE_S)
    path = job.directory.path / _PREPARED  # another torchrun on the same machine
    while not path.exists():
        if not job.directory.path.exists():
            return {"refused": "the job has not started"}
        time.sleep(_POLL_S)
    return json.loads(path.read_text())
