"""Writes the script of a job array from the template slurm_array.sh, with one task for each run of a sweep."""

import shlex
from argparse import Namespace
from collections.abc import Mapping, Sequence
from pathlib import Path

from gosgd.launch.cluster.sbatch_options import resource_template_values
from gosgd.launch.cluster.slurm import SBATCH_SCRIPT_FILE, allocation_template_values, format_slurm_memory
from gosgd.launch.errors import print_message
from gosgd.launch.jobs.resources import Resources
from gosgd.launch.output import fill_template
from gosgd.utils.atomic_files import write_atomically


def write_job_array_script(
    given: Namespace, folder: Path, logs: Path, command: Sequence[str], runs: Mapping[str, Resources]
) -> Path:
    """Write the job array script and return its path. SLURM sizes all tasks alike, so request the maximum over runs.

    Args:
        command: Python arguments, to which each task appends its run name.
        runs: resource requirements by run name.
    """
    script_path = folder / SBATCH_SCRIPT_FILE
    cpus = given.cpus_per_task or max(resources.cpus for resources in runs.values())
    memory = format_slurm_memory(max(resources.memory for resources in runs.values()))
    gpus = max(resources.gpus for resources in runs.values())
    requests = resource_template_values(given, cpus, gpus, lambda: memory)
    script_text = fill_template(
        Path(__file__).with_name("slurm_array.sh"),
        **allocation_template_values(given, folder.resolve().name, logs.absolute(), "slurm-%A_%a.log"),
        **requests,
        gpus=gpus,
        names=list(runs),
        logs=str(logs.absolute()),
        script=str(script_path.absolute()),
        command=shlex.join(command),
    )
    write_atomically(script_path, lambda temp_path: temp_path.write_text(script_text))
    script_path.chmod(0o700)
    print_message(
        f"tasks: {len(runs)}; CPUs per task: {requests['cpus'] or 'as in --sbatch'};"
        f" memory: {requests['memory'] or 'as in --sbatch'}; GPUs: {gpus or 'none (see --gpus-per-run)'}"
    )
    return script_path
