"""Turns a job into its calibration, and runs that in a process of torchrun, srun or `local_workers`."""

import contextlib
import os
import secrets
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from gosgd.configs import LoadedConfig
from gosgd.configs.loader import with_values
from gosgd.configs.references import escape_references
from gosgd.gossip.runtime.job import Job
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.calibration.cluster_file import ClusterFile
from gosgd.launch.calibration.method import METHOD, Calibrated
from gosgd.launch.calibration.roll_call import RollCall
from gosgd.launch.calibration.steps import MAX_TIMED_STEPS, MIN_TIMED_STEPS, WARMUP_STEPS
from gosgd.launch.calibration.table import format_cluster
from gosgd.launch.errors import DONE, FAILED, convert_path_errors, print_message, report_error
from gosgd.launch.jobs.config_on_resume import format_override
from gosgd.launch.jobs.join_handshake import TorchrunJobInfo
from gosgd.launch.jobs.placeholders import NO_EXCHANGE, read_with_placeholders
from gosgd.launch.jobs.yaml_definition import YamlJobDefinition
from gosgd.launch.jobs.yaml_plan import YamlPlan
from gosgd.launch.rendezvous.torchrun_handshake import run_torchrun_process
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.trainers.config import RunConfig, get_method_options
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.simulation import workload_of
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import CLUSTER, NewerFormatError

_STOPPED = "the calibration was stopped, so nothing was written"
_NEVER = 10**15
_UNTIMED_STEPS = WARMUP_STEPS + 1
"""In the last step of a job, the workers wait for each other."""
_ONLY_STEPS: dict[str, Any] = {
    "train.orthogonalize": False,  # the simulation adds its time
    "train.monitor": None,
    "train.profile": None,
    "run.eval_every": _NEVER,  # with 0, a loop would evaluate after each epoch
    "run.eval_at_start": False,
    "run.eval_local": False,
    "run.checkpoint_every": 0,
    "run.grace_s": 86_400.0,  # the measurements are one long step, which must not bring a warning about checkpoints
    "run.tensorboard": False,
    "run.loggers": [],
}


def read_job(config: str, overrides: Sequence[str], workers: int | None) -> tuple[LoadedConfig[RunConfig], list[str]]:
    """Read a job without its `simulate` section, even if it has no `exchange`. Also return the overrides for that."""
    overrides = [*overrides, "simulate=null"]
    job, filled_in = read_with_placeholders(config, overrides, workers, NO_EXCHANGE)
    if (shards := job.config.train.shard) > 1:
        raise UserError(
            f"got train.shard={shards}, expected 1, because the simulation does not cover sharded workers; set"
            " train.shard=1, or use train.replicate"
        )
    return job, [*overrides, *(f"{key}={NO_EXCHANGE[key]}" for key in filled_in)]


def as_calibration(job: LoadedConfig[RunConfig], steps: int | None) -> LoadedConfig[RunConfig]:
    """Return the job that times `steps` of this one's steps, or a suitable number. It is lengthened if necessary."""
    run, train = job.config, job.config.train
    fewest, most = steps or MIN_TIMED_STEPS, steps or MAX_TIMED_STEPS
    if train.steps is None:  # an epoch has at least one step
        duration = {"train.epochs": max(train.epochs or 0, _UNTIMED_STEPS + most)}
    else:  # a loop's schedule may end with the job's steps
        most = max(fewest, min(most, train.steps - _UNTIMED_STEPS))
        duration = {"train.steps": max(train.steps, _UNTIMED_STEPS + most)}
    exchange = {"method": METHOD, "fewest_steps": fewest, "most_steps": most, "processes": train.replicate}
    if workload_of(run, get_method_options(run)).compression is not None:
        exchange["compress"] = job.data["exchange"]["compress"]
    resolved = job.document.copy()  # references such as ${exchange.method} keep their values
    resolved.data = escape_references(job.data)
    return with_values(replace(job, document=resolved), _ONLY_STEPS | duration | {"exchange": exchange})


def check_output(path: Path, flag: str = "--out") -> None:
    """Raise `UserError` if the cluster file would replace something else."""
    if not path.exists():
        return
    try:
        ClusterFile.read(path)
    except NewerFormatError:
        raise
    except UserError:
        raise UserError(f"{flag}: got {path}, which is not a cluster file; choose another name, or remove it") from None


@dataclass(frozen=True, kw_only=True)
class CalibrationDefinition(YamlJobDefinition):
    """The arguments of `gosgd calibrate`. The job runs in a temporary directory beside `out`.

    Attributes:
        cleanup: is closed when the process ends, also from another thread.
    """

    out: Path
    steps: int | None
    roll_call: RollCall | None = None
    cleanup: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)

    def read(self) -> LoadedConfig[RunConfig]:
        assert self.config is not None
        return as_calibration(read_job(self.config, self.overrides, self.workers)[0], self.steps)

    def _in_directory(self, path: Path) -> CalibrationDefinition:
        self.cleanup.callback(shutil.rmtree, path, ignore_errors=True)
        return replace(self, overrides=[*self.overrides, format_override("run.dir", str(path))], resume=NOT_RESUMED)

    def plan_new(self, job: Job | None = None) -> YamlPlan:
        assert job is not None
        check_output(self.out)
        directory = self.out.absolute().with_name(f".gosgd-calibrate-{secrets.token_hex(6)}")
        plan = YamlJobDefinition.plan_new(self._in_directory(directory), job)
        _check_nodes(plan.run, job)
        return plan

    def prepare_other_host(self, proposal: TorchrunJobInfo) -> RunDirectory:
        return YamlJobDefinition.prepare_other_host(self._in_directory(Path(proposal.directory)), proposal)

    def train_unsupervised(
        self, directory: RunDirectory, resume: bool, job: Job, plan: JobSpec | None, fork_server: ForkServer | None
    ) -> int:
        self.cleanup.callback(job.abort)
        try:
            exit_code = super().train_unsupervised(directory, resume, job, None, fork_server)  # without a progress bar
        except Calibrated as calibrated:
            if self.roll_call is not None:
                self.roll_call.close()
            return self._write(plan, calibrated.entries) if isinstance(plan, YamlPlan) else DONE
        except RuntimeError:
            if not (message := self.roll_call and self.roll_call.explain_failure()):
                raise
            print_message(message)
            return FAILED
        if not exit_code:
            print_message(_STOPPED)
        return exit_code or FAILED

    def _write(self, plan: YamlPlan, entries: dict[str, Any]) -> int:
        cluster = ClusterFile.of(format_version=CLUSTER.version, job=plan.run.name, **entries)
        print(format_cluster(cluster), end="\n\n")
        try:
            with convert_path_errors():
                cluster.write(self.out)
        except UserError as error:
            return report_error(error)
        print(self.out)
        return DONE


def _check_nodes(run: RunConfig, job: Job) -> None:
    counts = [job.workers] if job.hosts is None else list(map(len, job.hosts.ranks))
    if run.run.nodes not in (None, len(counts)):
        raise UserError(
            f"got workers on {len(counts)} nodes, expected run.nodes = {run.run.nodes}; start the command on every"
            " node, or add run.nodes=null"
        )
    if len(set(counts)) > 1:
        raise UserError(
            f"got {', '.join(map(str, counts))} workers on the nodes, expected equally many on each, as in the"
            " simulation; use --ntasks-per-node of srun, or the same --nproc-per-node of torchrun"
        )


@contextlib.contextmanager
def _failing_if_stopped() -> Iterator[None]:
    """A stop signal ends a worker with code 0, because a job can resume. A calibration cannot."""
    try:
        yield
    except SystemExit as end:
        print_message(_STOPPED)
        raise SystemExit(end.code or FAILED) from None


def calibrate_in_worker(definition: CalibrationDefinition, timeout_s: float) -> int:
    """Take part in a calibration as the worker that the environment describes, and return the exit code."""

    def end_process(message: str) -> None:
        print_message(message)
        definition.cleanup.close()
        os._exit(FAILED)  # the main thread is blocked in a collective

    with definition.cleanup, _failing_if_stopped():
        if (workers := int(os.environ["WORLD_SIZE"])) > 1:
            try:
                roll_call = RollCall(int(os.environ["RANK"]), workers, timeout_s)
            except UserError as error:
                return report_error(error)
            roll_call.watch(end_process)
            definition.cleanup.callback(roll_call.close)
            definition = replace(definition, roll_call=roll_call)
        return run_torchrun_process(definition, may_supervise=False)
