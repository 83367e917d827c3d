"""Validates and launches `gosgd train` jobs, which are defined by a YAML file or a built-in config."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from gosgd.configs import LoadedConfig, load
from gosgd.configs.loader import holds_settings
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.methods import METHODS
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.shared_memory_space import choose_tensor_directory
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.jobs.config_on_join import plan_with_host_settings
from gosgd.launch.jobs.config_on_resume import format_override
from gosgd.launch.jobs.job_definition import JobDefinition, with_run_dir
from gosgd.launch.jobs.join_handshake import JobDescription, TorchrunJobInfo
from gosgd.launch.jobs.leading_imports import shared_libraries
from gosgd.launch.jobs.load_config import load_method_traits, read_run_config, resolve_run_dir
from gosgd.launch.jobs.yaml_plan import YamlPlan, hash_user_files, make_plan
from gosgd.launch.process_setup import add_working_directory_to_path, is_child_of_torchrun
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.job_membership import JobMembership
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.launch.supervisor.log_echo import LogEcho, StderrRecorder
from gosgd.launch.supervisor.supervisor import Supervisor, SupervisorCallback
from gosgd.launch.workers.yaml_worker import train_under_torchrun
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_data import store_encoding, stored_encoding
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError
from gosgd.utils.launcher_variables import whole_number


@dataclass(frozen=True, kw_only=True)
class YamlJobDefinition(JobDefinition):
    """The parsed arguments of `gosgd train`, with methods to validate and launch the job."""

    command = "train"
    config: str | None  # a YAML path or a built-in config's name; None when joining a job, which supplies the config
    overrides: Sequence[str]
    callback: SupervisorCallback | None = None  # hooks called while workers run; the default prints their warnings
    _stderr_recorder: StderrRecorder = field(default_factory=StderrRecorder, compare=False, repr=False)

    def read(self) -> LoadedConfig[RunConfig]:
        assert self.config is not None
        with self._stderr_recorder.recording():
            return read_run_config(self.config, self.overrides, self.workers, self.resume)

    def plan_new(self, job: Job | None = None) -> YamlPlan:
        if job is None:
            loaded = self.read()
            with self._stderr_recorder.recording():
                return make_plan(loaded, self.resume)
        plan = make_plan(self.read(), self.resume, local_world_size=len(job.local_ranks), job=job.directory)
        # Pick the directory for shared tensors here, since gosgd's supervisor, which normally does so, may not run.
        choose_tensor_directory(plan.shared_memory, job.directory)
        return plan

    def plan_added_workers(self, directory: RunDirectory, job: ShmDirectory, workers: int) -> YamlPlan:
        loaded = read_run_config(str(directory.resolved), [format_override("run.dir", str(directory.path))])
        local_workers = len(job.ranks_in_use()) + workers
        plan = make_plan(
            loaded,
            str(directory.path),
            workers=workers,
            local_world_size=local_workers,
            job=job,
            encoding=stored_encoding(directory),
        )
        if reason := plan.method_traits.why_none_can_join():
            joinable_methods = METHODS.listed(lambda traits: not traits.why_none_can_join())
            raise UserError(
                f"--join: got a job with exchange.method {plan.method_traits.method}, which cannot be joined because"
                f" {reason}; expected {joinable_methods}"
            )
        return replace(plan, resume=False)

    def plan_to_join(self, job: JobDescription) -> tuple[YamlPlan, int]:
        full_config, workers = None, self.workers or 1
        if self.config is not None:
            loaded = self.read()
            full_config = with_run_dir(loaded.config, str(resolve_run_dir(loaded, self.resume)))
            workers = full_config.run.workers
        with self._stderr_recorder.recording():
            return plan_with_host_settings(job, self.overrides, workers, full_config), workers

    def prepare_other_host(self, proposal: TorchrunJobInfo) -> RunDirectory:
        """Check this host's configuration against rank 0's, and prepare a run directory at the same path."""
        directory = RunDirectory(proposal.directory)
        if proposal.resume:  # merge in the run's saved config as rank 0 did, so that the two configs can be compared
            overrides = [*self.overrides, format_override("run.dir", proposal.directory)]
            loaded = replace(self, overrides=overrides, resume="auto").read()
        else:
            loaded = replace(self, resume=NOT_RESUMED).read()
        load_method_traits(loaded).check_network()
        proposal.check_settings(loaded.config, str(loaded.path))
        files = hash_user_files(loaded.config)
        files.check_same_code(proposal.files, Checks(loaded.config.run.allow))
        files.warn_of_differences(proposal.files)
        if holds_settings(directory.resolved, proposal.config):
            directory.check_owner()
        else:
            directory.check(proposal.resume)
            directory.prepare(loaded, loaded.config.run.workers)
        if proposal.encoding is not None:
            store_encoding(directory, proposal.encoding)
        return directory

    def plan_from_directory(self, directory: RunDirectory, resume: bool, job: Job) -> YamlPlan:
        local_workers, encoding = len(job.local_ranks), stored_encoding(directory)
        plan = make_plan(
            _load_resolved_config(directory),
            str(directory.path),
            local_world_size=local_workers,
            job=job.directory,
            encoding=encoding,
        )
        plan.record_held_out_digest()
        return replace(plan, resume=resume)

    def train_unsupervised(
        self, directory: RunDirectory, resume: bool, job: Job, plan: JobSpec | None, fork_server: ForkServer | None
    ) -> int | None:
        """Train in this torchrun process. Return None for the methods whose workers gosgd restarts one by one."""
        loaded = _load_resolved_config(directory)
        traits = load_method_traits(loaded)
        # A server ends with its launcher, which therefore must not share its host with another one.
        if is_child_of_torchrun() and (
            traits.survives_any_loss or (traits.servers and _has_one_torchrun_per_host(job))
        ):
            return None
        if fork_server is not None:
            fork_server.close()
        if isinstance(plan, YamlPlan):
            plan.dataset.release()
        return train_under_torchrun(loaded.config, directory, job, resume, plan)

    def supervise(self, plan: JobSpec, fork_server: ForkServer, membership: JobMembership) -> int:
        assert isinstance(plan, YamlPlan)
        callback = self.callback or LogEcho(False, self._stderr_recorder.text, echo_stdout=plan.run.loop is not None)
        fork_server.libraries = shared_libraries(plan.run)
        with plan.dataset.serve() as environment:
            plan = replace(plan, environment={**plan.environment, **environment})
            return Supervisor(plan, fork_server, callback, membership).run()


def _has_one_torchrun_per_host(job: Job) -> bool:
    return whole_number("GROUP_WORLD_SIZE") == (1 if job.hosts is None else len(job.hosts.ranks))


def _load_resolved_config(directory: RunDirectory) -> LoadedConfig[RunConfig]:
    add_working_directory_to_path()
    return load(directory.resolved, [format_override("run.dir", str(directory.path))], RunConfig)
