"""`gosgd launch slurm`: checks the options and writes a script for sbatch from the template slurm_job.sh.

Shortly before the time limit, SLURM sends SIGUSR2 to the batch script (`--signal=B:USR2@S`), which requeues the job and
forwards the signal through srun to a wrapper shell on each node. That shell signals the workers, since SLURM does not
signal a task's children under proctrack/cgroup. The workers checkpoint and exit with code 0, and so does torchrun.
torchrun's own forwarding (`--signals-to-handle`) is not used, because it exits with an error and kills workers that
take over 30 s to checkpoint (configurable since torch 2.12).
"""

import argparse
import math
import re
import secrets
import shlex
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from gosgd.configs.loader import dump, holds_settings
from gosgd.configs.secret_store import write_config
from gosgd.launch.cluster.calibration_job import CalibrationJob
from gosgd.launch.cluster.control_characters import reject_control_characters
from gosgd.launch.cluster.elastic import ElasticCommands, print_elastic_notice
from gosgd.launch.cluster.job_of_command import job_from_args
from gosgd.launch.cluster.node_job import NodeJob
from gosgd.launch.cluster.sbatch_options import check_sbatch_options, resource_template_values
from gosgd.launch.errors import DONE, RunFailedError, print_message
from gosgd.launch.jobs.job_definition import with_run_dir
from gosgd.launch.jobs.resources import GIB
from gosgd.launch.output import fill_template
from gosgd.utils.errors import UserError

SBATCH_SCRIPT_FILE, CONFIG_FILE = "slurm.sh", "launch.yaml"
JOIN_SCRIPT = "join.sh"
_DEFAULT_SIGNAL_BEFORE_S = 120
_TIME_LIMIT_PATTERN = re.compile(r"(\d+-)?\d+(:\d+){0,2}")
_SAFE_VALUE_PATTERN = re.compile(r"[\w.,:+@=/*-]+")
_UNQUOTED_OPTIONS = ("time", "partition", "account", "mem")


def run(given: argparse.Namespace) -> int:
    """Write the sbatch script and print its path. If `--submit` was passed, also submit it to SLURM.

    Raises:
        UserError: the configuration or an option is invalid, or sbatch is not installed.
        RunFailedError: sbatch rejected the script.
    """
    job = _with_longer_grace_period(job_from_args(given), given.signal_before)
    _check_args(given, job)
    directory = job.prepare_directory()
    run_dir = directory.path.absolute()
    config_path = run_dir / CONFIG_FILE
    resumes = not isinstance(job, CalibrationJob)
    is_queued = resumes and config_path.is_file() and not directory.resolved.is_file()
    if is_queued and not holds_settings(config_path, dump(with_run_dir(job.run, str(run_dir)))):
        raise UserError(
            f"{job.setting('dir')}: got {directory.path}, whose {CONFIG_FILE} belongs to another job that has not"
            f" started; use another directory for this job, or remove {CONFIG_FILE} if the other job will not run"
        )
    elastic = ElasticCommands(job, str(config_path), str(run_dir)) if getattr(given, "elastic", False) else None
    gpus = job.processes_per_node if job.gpus else 0
    template_values = dict(
        allocation_template_values(given, job.name, directory.logs.absolute(), "slurm-%j.log"),
        elastic=elastic,
        job=job,
        resumes=resumes,
        **resource_template_values(given, job.cpus, gpus, lambda: format_slurm_memory(job.memory("--mem"))),
        run=str(run_dir),
        command=shlex.join(job.command(str(config_path), str(run_dir))),
    )
    template = "slurm_job.sh" if resumes else "slurm_calibrate.sh"
    scripts = {SBATCH_SCRIPT_FILE: fill_template(Path(__file__).with_name(template), **template_values)}
    if elastic is not None:
        scripts[JOIN_SCRIPT] = fill_template(Path(__file__).with_name("slurm_join.sh"), **template_values)
        print_elastic_notice(job)
    file_contents = {CONFIG_FILE: job.configuration(str(run_dir)), **scripts}
    if not directory.secret.exists():
        file_contents[directory.secret.name] = secrets.token_hex(32) + "\n"
    for name, text in file_contents.items():
        write_config(run_dir / name, text, None if name in scripts else "utf-8")  # scripts have paths of this locale
    for name in scripts:
        (run_dir / name).chmod(0o700)
        print(directory.path / name)
    if given.submit:
        submit(run_dir / SBATCH_SCRIPT_FILE)
    return DONE


def _with_longer_grace_period(job: NodeJob, signal_before_s: int) -> NodeJob:
    """Let the workers use a raised `--signal-before`, unless the grace period was set too."""
    run: Any = job.run
    if signal_before_s <= _DEFAULT_SIGNAL_BEFORE_S or "grace_s" in run.run.model_fields_set:
        return job
    grace_s = float(signal_before_s)
    run = run.model_copy(update={"run": run.run.model_copy(update={"grace_s": grace_s})})
    return replace(job, run=run, limits=job.limits._replace(grace_s=grace_s))


def allocation_template_values(given: argparse.Namespace, name: str, logs: Path, log_pattern: str) -> dict[str, Any]:
    """Return the variables for the template slurm_allocation.sh. The caller adds `resource_template_values`."""
    return {
        "given": given,
        "resumes": True,
        "job_name": re.sub(r"[^\w.-]", "_", name),
        "output": f"{str(logs).replace('%', '%%')}/{log_pattern}",  # escape %, which sbatch would expand
        "folder": str(Path.cwd()),
        "files": {line: str(Path(line).absolute()) for line in given.setup if Path(line).is_file()},
        "interpreter": "python" if given.setup else shlex.quote(sys.executable),
    }


def format_slurm_memory(size: int) -> str:
    return f"{math.ceil(size / GIB)}G"


def submit(script: Path) -> None:
    """Submit a script with sbatch and print its output. Raise `RunFailedError` if sbatch rejects the script."""
    command = ["sbatch", str(script.absolute())]
    sbatch_result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if sbatch_result.returncode:
        raise RunFailedError(f"sbatch ended with {sbatch_result.returncode}: {sbatch_result.stdout.strip()}")
    print(sbatch_result.stdout, end="")


def parse_time_limit(time: str) -> int | None:
    """Convert a SLURM time limit (`minutes[:seconds]`, `h:m:s`, `days-hours[:m[:s]]`) to seconds; None if invalid."""
    if not _TIME_LIMIT_PATTERN.fullmatch(time):
        return None
    days, _, time_text = time.rpartition("-")
    time_fields = [int(part) for part in time_text.split(":")]
    starts_with_hours = days or len(time_fields) == 3
    hours, minutes, seconds = ([*time_fields, 0, 0] if starts_with_hours else [0, *time_fields, 0])[:3]
    return 86400 * int(days or 0) + 3600 * hours + 60 * minutes + seconds


def _check_args(args: argparse.Namespace, job: NodeJob) -> None:
    check_options(args, job.limits.grace_s, job.setting("grace_s"))
    job.check_local_files(has_setup=bool(args.setup))
    if args.port is not None and not 1024 <= args.port < 65536:
        raise UserError(f"--port: got {args.port}, expected 1024 to 65535")


def check_options(given: argparse.Namespace, grace_s: float, grace_setting: str) -> None:
    """Validate the options common to jobs and job arrays, and check that sbatch is installed for `--submit`."""
    reject_control_characters("working directory", Path.cwd())
    reject_control_characters("path of Python", sys.executable)
    for option in _UNQUOTED_OPTIONS:
        value = getattr(given, option)
        if value is not None and not _SAFE_VALUE_PATTERN.fullmatch(value):
            raise UserError(f"--{option}: got {value!r}, expected one word without special characters")
    for option in ("cpus_per_task", "signal_before"):
        value = getattr(given, option)
        if value is not None and value < 1:
            raise UserError(f"--{option.replace('_', '-')}: got {value}, expected 1 or more")
    if given.signal_before < grace_s:
        raise UserError(
            f"--signal-before: got {given.signal_before}, expected at least {grace_setting} = {grace_s:g},"
            " the seconds that workers get to save a checkpoint"
        )
    if given.signal_before > max(_DEFAULT_SIGNAL_BEFORE_S, math.ceil(grace_s)):
        print_message(
            f"warning: workers get only {grace_setting} = {grace_s:g} of the {given.signal_before} s of"
            f" --signal-before; raise {grace_setting} if saving takes longer"
        )
    if given.time is not None:
        limit_s = parse_time_limit(given.time)
        if limit_s is None:
            raise UserError(f"--time: got {given.time!r}, expected minutes, hours:minutes:seconds or days-hours")
        if limit_s <= given.signal_before:
            raise UserError(f"--time: got {given.time}, expected more than --signal-before ({given.signal_before} s)")
    check_sbatch_options(given)
    for setup in given.setup:
        reject_control_characters("--setup", setup)
        if "/" in setup and not re.search(r"\s", setup) and not Path(setup).exists():
            raise UserError(f"--setup: got {setup}, which does not exist; expected a file to source or a shell command")
        try:
            shlex.split(setup, comments=True)
        except ValueError as error:
            raise UserError(f"--setup: {setup!r} is not a valid shell command: {str(error).lower()}") from None
    if given.submit and shutil.which("sbatch") is None:
        raise UserError(
            "--submit: sbatch is not in PATH; run this command on a login node, or omit --submit and copy the"
            " generated script there"
        )
