"""The start of a job under torchrun, in each of its children.

Rank 0 checks the job, prepares the run directory and proposes the job to the other hosts. The lowest rank of each of
them compares it with its own command line, and answers. These ranks pass the verdict on to the other children of their
host, in a file of the job directory. Then the first child of each torchrun supervises, and the others wait for it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
from functools import partial
from pathlib import Path

from pydantic import BaseModel

from gosgd.configs import dump
from gosgd.gossip.communication.store.rendezvous import PATIENCE_S, Hosts
from gosgd.gossip.runtime.job import Job
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.errors import FAILED, INVALID_INPUT, convert_path_errors, print_message, report
from gosgd.launch.jobs.job_definition import JobDefinition, JobPlan
from gosgd.launch.jobs.join_handshake import Proposal, check_versions, own_versions
from gosgd.launch.process_setup import is_child_of_torchrun, log_to_stderr
from gosgd.launch.rendezvous.heartbeat import get_while_alive, heartbeat
from gosgd.launch.rendezvous.torchrun_node import is_first_of_node, supervise_node, wait_for_supervisor
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError

_PROPOSAL = "proposal"
"""Record with the `Proposal` of rank 0, or with the reason why it has none."""
_OBJECTION = "objection"
"""Record with the first objection of any host, which is empty if all have agreed."""
_VERDICT = "verdict.json"
_REFUSAL_S = 10.0
_POLL_S = 0.01


class _Verdict(BaseModel):
    """The run directory of a host and whether its workers resume, or why the job does not start."""

    directory: str = ""
    resume: bool = False
    refusal: str = ""


def run_child(program: JobDefinition) -> int:
    """Run this child of torchrun, and return its exit code."""
    may_supervise = is_child_of_torchrun() and is_first_of_node()
    # The fork server comes before the threads of the store and the modules of the user.
    with ForkServer() if may_supervise else contextlib.nullcontext() as fork_server:
        log_to_stderr()
        program = _continuing_after_restart(program)
        try:
            with convert_path_errors():
                job = Job.from_environment()
        except (UserError, TimeoutError) as error:
            print_message(str(error))
            return INVALID_INPUT
        try:
            return _run_in_job(program, job, fork_server)
        except BaseException:
            job.abort()
            raise
        finally:
            job.directory.release()


def _run_in_job(program: JobDefinition, job: Job, fork_server: ForkServer | None) -> int:
    plan, verdict = _agree(program, job)
    if verdict is None:
        return FAILED  # rank 0 has printed the reason
    if verdict.refusal:
        if fork_server is not None and job.rank != min(job.local_ranks):  # of another torchrun on the same machine
            print_message(verdict.refusal)
        _end_together(job)
        return INVALID_INPUT
    directory = RunDirectory(verdict.directory)
    _note_for_restart(directory)  # any node may have rank 0 then
    code = program.train_unsupervised(directory, verdict.resume, job, plan, fork_server)
    if code is not None:
        return code
    if fork_server is None:
        return wait_for_supervisor(job)
    try:
        with convert_path_errors():
            plan = plan or program.plan_prepared(directory, verdict.resume, job)
    except UserError as error:
        return report(error)
    return supervise_node(plan, job, partial(program.supervise, plan, fork_server))


def _agree(program: JobDefinition, job: Job) -> tuple[JobPlan | None, _Verdict | None]:
    """Return the plan on rank 0, and the verdict of this host unless the process that should give it has failed."""
    path = job.directory.path / _VERDICT
    if job.rank != min(job.local_ranks):
        while not path.exists():
            if not job.directory.path.exists():
                return None, None
            time.sleep(_POLL_S)
        return None, _Verdict.model_validate_json(path.read_text())
    plan = None
    try:
        with heartbeat(job.hosts, job.rank):
            if job.hosts is not None and job.rank != 0:
                directory, resume = _answer(program, job.hosts, job.rank)
            else:
                plan = _plan_as_rank_0(program, job)
                directory, resume = plan.directory, plan.resume
        verdict = _Verdict(directory=str(directory.path.absolute()), resume=resume)
    except (UserError, TimeoutError) as error:
        verdict = _Verdict(refusal=str(error))
        print_message(verdict.refusal)  # first, because torchrun ends this process as soon as another child has ended
    write_atomically(path, lambda draft: draft.write_text(verdict.model_dump_json()))
    return plan, verdict


def _plan_as_rank_0(program: JobDefinition, job: Job) -> JobPlan:
    """Check and prepare the job, and let the other hosts agree to it.

    Raises:
        UserError: this host or another one refuses the job.
    """
    hosts = job.hosts
    if hosts is not None and hosts.has(_OBJECTION) and not hosts.get(_OBJECTION, PATIENCE_S):
        # This host has been restarted, and the workers of the others continue the job.
        directory = RunDirectory(hosts.get(_PROPOSAL, PATIENCE_S)["directory"])
        with convert_path_errors():
            plan = program.plan_prepared(directory, True, job)
            plan.directory.lock_for_this_job()
        return plan
    try:
        with convert_path_errors():
            plan = program.plan_new(job)
            if hosts is not None:
                plan.method_traits.check_network()
            plan.prepare_directory()
    except BaseException as error:  # also one in the user's code: the other hosts would wait for minutes
        if hosts is not None:
            hosts.put(_PROPOSAL, str(error) if isinstance(error, UserError) else "the job has not started")
        raise
    _note_for_restart(plan.directory)
    if hosts is not None and (objection := _propose(plan, hosts)):
        plan.directory.discard()
        raise UserError(objection)
    return plan


def _propose(plan: JobPlan, hosts: Hosts) -> str:
    """Return the first objection of another host, which is empty if all agree."""
    proposal = Proposal(
        config=dump(plan.loaded.config),
        versions=own_versions(),
        directory=str(plan.directory.path.absolute()),
        identity=plan.directory.identity,
        resume=plan.resume,
        files=plan.local_files(),
        encoding=plan.encoding,
    )
    hosts.put(_PROPOSAL, proposal.model_dump())
    answers: list[str] = []
    for leader in hosts.leaders()[1:]:
        try:
            answers.append(get_while_alive(hosts, f"answer/{leader}", leader))
        except TimeoutError as error:
            answers.append(str(error))
    objection = next(filter(None, answers), "")
    hosts.put(_OBJECTION, objection)
    return objection


def _answer(program: JobDefinition, hosts: Hosts, rank: int) -> tuple[RunDirectory, bool]:
    """Answer the proposal of rank 0. Return the run directory of this host, and whether the workers resume.

    Raises:
        UserError: this host or another one refuses the job.
        TimeoutError: rank 0 is silent.
    """
    proposed = get_while_alive(hosts, _PROPOSAL, writer=0)
    if isinstance(proposed, str):
        raise UserError(f"on the node of rank 0: {proposed}")
    try:
        # First, because other versions may propose otherwise.
        check_versions(proposed["versions"], "on worker 0's host")
        proposal = Proposal.model_validate(proposed)
        directory = program.prepare_other_host(proposal)
    except (UserError, OSError) as error:
        hosts.put(f"answer/{rank}", str(error))
        raise UserError(str(error)) from None
    hosts.put(f"answer/{rank}", "")
    if objection := get_while_alive(hosts, _OBJECTION, writer=0):
        directory.discard()
        raise UserError(f"on another node: {objection}")
    return directory, proposal.resume


def _end_together(job: Job) -> None:
    """Let the lowest rank of a host end last after a refusal: torchrun kills all children as soon as one has ended."""
    lowest, *others = sorted(job.local_ranks)
    if job.rank != lowest:
        (job.directory.path / f"refused-{job.rank}").touch(mode=0o600)
        return
    deadline = time.monotonic() + _REFUSAL_S
    for rank in others:
        while not (job.directory.path / f"refused-{rank}").exists() and time.monotonic() < deadline:
            time.sleep(_POLL_S)


def _restart_note() -> Path | None:
    """Return the file in which the first child names its run directory. torchrun keeps its logs over restarts."""
    log = os.environ.get("TORCHELASTIC_ERROR_FILE")
    return Path(log).parents[2] / "gosgd-run-directory" if log and is_first_of_node() else None


def _note_for_restart(directory: RunDirectory) -> None:
    if (note := _restart_note()) is not None:
        note.write_text(str(directory.path.absolute()))


def _continuing_after_restart(program: JobDefinition) -> JobDefinition:
    """Return the program that continues the run of an earlier start by the same torchrun, if that has begun one.

    torchrun also restarts its children after a refusal. They must not continue a run that they may not overwrite.
    """
    note = _restart_note()
    if note is None:
        restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        return dataclasses.replace(program, resume="auto") if restarted and program.resume == NOT_RESUMED else program
    earlier = note.read_text() if note.exists() else ""
    if earlier and RunDirectory(earlier).resolved.is_file():
        return dataclasses.replace(program, resume=earlier)
    return program
