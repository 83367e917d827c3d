"""Turns the command line of `gosgd run` into a plan for starting, resuming or joining a job."""

import itertools
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from gosgd.extras.run.config import Script, ScriptOptions, ScriptRun, SharedSettings
from gosgd.extras.run.launcher.script_method import method_of, with_method
from gosgd.extras.run.launcher.script_plan import ScriptPlan, check_script, stored_method, stored_run
from gosgd.extras.run.launcher.script_supervisor import ScriptSupervisor
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.devices.device_assignment import find_accelerators
from gosgd.gossip.runtime.job import Job
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.jobs.job_definition import JobDefinition
from gosgd.launch.jobs.join_handshake import JobDescription, TorchrunJobInfo
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.job_membership import JobMembership
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError


@dataclass(frozen=True, kw_only=True)
class ScriptProgram(JobDefinition):
    """The parsed command line of `gosgd run`.

    Attributes:
        script: the script and its arguments. With `--join HOST:PORT`, it overrides the job's script on this host, for
            example to use different paths.
        listens: whether `--listen` was given. The script must then match that of any job running at the address.
        folder: the run directory that the user specified.
        max_workers: the maximum number of concurrent workers in a new job.
        options: the `ScriptOptions` fields that apply only to this host.
        choices: the `ScriptOptions` fields that all hosts share.
        environment: environment variables for this launcher's workers.
        method_of_job: the job's exchange method, if another host has already chosen it.
    """

    command = "run"
    script: Script | None
    listens: bool
    folder: str | None
    max_workers: int
    options: Mapping[str, float]
    choices: Mapping[str, Any]
    environment: Mapping[str, str]
    method_of_job: str | None = None

    def plan_new(self, job: Job | None = None) -> ScriptPlan:
        assert self.script is not None
        check_script(self.script)
        directory = self._checked_directory(self.script.name)
        method = self.method_of_job or stored_method(directory)
        return ScriptPlan.of(self._configuration(str(directory.path), method), directory)

    def _configuration(self, folder: str, method_of_run: str | None) -> ScriptRun:
        assert self.script is not None
        workers = self._workers_here()
        options = ScriptOptions.of(
            dir=folder, workers=workers, max_workers=self.max_workers, **self.options, **self.choices
        )
        if workers > options.max_workers:
            options = ScriptOptions.of(**options.model_dump() | {"max_workers": workers})
        options = with_method(options, self.script, self.listens, method_of_run)
        return ScriptRun(name=self.script.name, script=self.script, run=options)

    def _workers_here(self) -> int:
        return self.workers or max(1, len(find_accelerators().names) // self.choices.get("group_size", 1))

    def _named_folder(self) -> str | None:
        return self.folder if self.resume in (NOT_RESUMED, "auto") else self.resume

    def _checked_directory(self, name: str) -> RunDirectory:
        resumes = self.resume != NOT_RESUMED
        directory = RunDirectory(self._named_folder() or _default_folder(name, resumes))
        if self.resume not in (NOT_RESUMED, "auto") and not directory.resolved.is_file():
            raise UserError(f"--resume: got {self.resume}, expected auto, never or the directory of an earlier run")
        if not resumes and directory.path.is_dir() and any(directory.path.iterdir()):
            raise UserError(
                f"--run-dir: got {self.folder}, which is not empty; expected a new directory or --resume auto"
            )
        directory.check(resumes)
        if resumes and directory.resolved.exists():
            stored_run(directory)
        return directory

    def plan_added_workers(self, directory: RunDirectory, job: ShmDirectory, workers: int) -> ScriptPlan:
        return ScriptPlan.of(stored_run(directory), directory)

    def plan_to_join(self, job: JobDescription) -> tuple[ScriptPlan, int]:
        settings = SharedSettings.model_validate_json(job.description)
        of_job = settings.script
        if self.listens and self.script != of_job:
            raise UserError(
                f"--listen: another job at this address runs {' '.join([of_job.path, *of_job.arguments])}; use the"
                " same command, another address, or --join"
            )
        earlier = self._earlier_folder(job)
        in_job = replace(
            self,
            script=self.script or of_job,
            folder=earlier or self._named_folder(),
            resume="auto" if earlier else NOT_RESUMED,
            workers=job.workers,
            max_workers=job.capacity,
            choices=settings.model_dump(exclude={"script"}),
            method_of_job=method_of(settings.exchange),
        )
        plan = in_job.plan_new()
        is_overridden = self.script is not None and not self.listens
        if not is_overridden and (modules := plan.local_files().mismatched_modules(job.files)):
            raise UserError(
                f"got different code on this host than in the job, in {', '.join(modules)}; expected copies of the"
                " first host's files. To run this host's code anyway, pass the script and its arguments after --join"
                " HOST:PORT"
            )
        return plan, replace(in_job, workers=self.workers)._workers_here()

    def _earlier_folder(self, job: JobDescription) -> str | None:
        """Return the run directory that this host used when it last took part in this run, or None."""
        if (named := self._named_folder()) is not None:
            return named if job.owns_directory(RunDirectory(named)) else None
        for path in sorted(Path("runs").glob("*")):
            directory = RunDirectory(path)
            if job.owns_directory(directory) and not directory.locked():
                return str(path)
        return None

    def prepare_other_host(self, proposal: TorchrunJobInfo) -> RunDirectory:
        """Check this host's settings and files against the first host's, and return this host's run directory.

        If the run directory is not shared, the script and the directory may have different paths on this host.
        """
        directory = RunDirectory(proposal.directory)
        is_shared = directory.identity == proposal.identity
        method = method_of(yaml.safe_load(proposal.config)["run"]["exchange"])
        own = self._configuration(proposal.directory, method)
        proposal.check_settings(own, "gosgd run", may_differ=["script.path"])
        if is_shared:
            plan = ScriptPlan.of(stored_run(directory), directory)
        else:
            plan = replace(self, method_of_job=method).plan_new()
        check_script(plan.loaded.config.script)
        plan.method_traits.check_network()
        plan.local_files().warn_of_differences(proposal.files)
        if not is_shared:
            plan.prepare_directory()
        return plan.directory

    def plan_from_directory(self, directory: RunDirectory, resume: bool, job: Job) -> ScriptPlan:
        return ScriptPlan.of(stored_run(directory), directory)

    def supervise(self, plan: JobSpec, fork_server: ForkServer, membership: JobMembership) -> int:
        plan = replace(plan, environment=self.environment)
        return ScriptSupervisor(plan, fork_server, membership=membership).run()


def _default_folder(name: str, resumes: bool) -> Path:
    """Return the first unused path among runs/NAME, runs/NAME-2, ..., or the last existing one if `resumes`."""
    folder = Path("runs", name)
    for number in itertools.count(2):
        following = Path("runs", f"{name}-{number}")
        if not (following if resumes else folder).exists():
            break
        folder = following
    return folder
