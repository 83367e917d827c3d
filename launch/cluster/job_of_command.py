"""Builds a `NodeJob` for a YAML file or a script from the arguments of `gosgd launch`."""

from argparse import Namespace
from dataclasses import replace
from pathlib import Path

from gosgd.extras.run.config import Script
from gosgd.extras.run.launcher.script_job import check_script_job
from gosgd.extras.run.launcher.script_plan import OPTIONS, script_choices
from gosgd.launch.calibration.job import check_output, read_job
from gosgd.launch.cluster.calibration_job import CalibrationJob
from gosgd.launch.cluster.control_characters import reject_control_characters
from gosgd.launch.cluster.elastic import check_elastic_support
from gosgd.launch.cluster.node_job import NodeJob
from gosgd.launch.cluster.yaml_job import YamlJob, load_yaml_job
from gosgd.launch.errors import print_message
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.resources import cpus_with_loaders
from gosgd.trainers.data.base import CustomData
from gosgd.trainers.data.images.image_folder import ImageFolderConfig
from gosgd.trainers.data.sampling.loader_process import default_loader_workers
from gosgd.utils.errors import UserError

_CPUS_PER_DECODING_GPU = 11
"""CPUs requested per GPU for image decoding. Limited so that 8 GPUs fit on a 96-CPU node with some CPUs reserved."""
_LOADER_IMAGES_PER_SECOND = 100


def job_from_args(given: Namespace) -> NodeJob:
    """Build a multi-node job from the parsed `gosgd launch` arguments. Raise `UserError` if they are invalid."""
    cluster_file = getattr(given, "calibrate", None)
    job = _build_job(given) if cluster_file is None else _build_calibration(given, cluster_file)
    cpus = getattr(given, "cpus", None) or getattr(given, "cpus_per_task", None)
    job = _with_cpus(job, cpus, "--cpus-per-task" if hasattr(given, "cpus_per_task") else "--cpus")
    if getattr(given, "elastic", False):
        check_elastic_support(job)
    return job


def _with_cpus(job: NodeJob, cpus: int | None, cpus_flag: str) -> NodeJob:
    """Set the job's CPUs per node. The default is enough for the `DataLoader` workers of all of its processes."""
    if not cpus and isinstance(job, YamlJob) and (job.run.loop or isinstance(job.run.data, CustomData)):
        return _with_cpus_for_own_loaders(job, cpus_flag)
    data_config = job.run.data if isinstance(job, YamlJob) and job.gpus else None
    if (
        cpus
        or not isinstance(data_config, ImageFolderConfig)
        or data_config.in_memory
        or data_config.loader_workers is not None
    ):
        return replace(job, cpus=cpus or job.cpus)
    cpus = max(job.cpus, _CPUS_PER_DECODING_GPU * job.processes_per_node)
    num_loaders = default_loader_workers(cpus // job.processes_per_node)
    print_message(
        f"the job requests {cpus} CPUs per node, for {num_loaders} DataLoader workers per GPU that decode roughly"
        f" {num_loaders * _LOADER_IMAGES_PER_SECOND:,} ImageNet images/s; raise data.loader_workers if a GPU trains"
        f" faster, or set {cpus_flag} if the nodes have fewer CPUs"
    )
    return replace(job, cpus=cpus)


def _with_cpus_for_own_loaders(job: YamlJob, cpus_flag: str) -> YamlJob:
    """Count the `DataLoader` workers that the user's code starts, which the configuration does not tell."""
    loader_workers, error = job.count_loader_workers()
    gpus = job.processes_per_node if job.gpus else 0
    cpus = max(job.cpus, cpus_with_loaders(job.run, job.workers_per_node, gpus, loader_workers))
    if loader_workers:
        print_message(
            f"the job requests {cpus} CPUs per node, for {loader_workers} DataLoader workers per process; set"
            f" {cpus_flag} if the nodes have fewer CPUs"
        )
    elif error:
        print_message(
            f"the job requests {cpus} CPUs per node, a guess because its DataLoader workers cannot be counted on this"
            f" machine ({error}); set the number with {cpus_flag}"
        )
    return job if cpus == job.cpus else replace(job, cpus=cpus)  # a copy would have to load the data again


def _require_layout(args: Namespace) -> None:
    if args.nodes is None or (args.gpus_per_node is None and args.workers_per_node is None):
        missing = "--nodes" if args.nodes is None else "--gpus-per-node or --workers-per-node"
        raise UserError(f"got no {missing}, expected the layout of the cluster, as in --nodes 4 --gpus-per-node 8")


def _layout(args: Namespace) -> tuple[int, int | None, int | None]:
    """Return the nodes, and the workers or the GPUs of each. If the job has `run.nodes`, the options must agree."""
    run = read_run_config(args.config, args.overrides).config
    nodes, workers = run.run.nodes, run.run.workers
    if nodes is None:
        _require_layout(args)
        return args.nodes, args.workers_per_node, args.gpus_per_node
    if workers % nodes:
        raise UserError(f"run.workers: got {workers}, expected a multiple of run.nodes = {nodes}; change one of them")
    gpus = workers // nodes * run.train.processes
    for flag, given, expected in (
        ("--nodes", args.nodes, nodes),
        ("--gpus-per-node", args.gpus_per_node, gpus),
        ("--workers-per-node", args.workers_per_node, workers // nodes),
    ):
        if given not in (None, expected):
            raise UserError(
                f"{flag}: got {given}, expected {expected}, because the job has run.nodes = {nodes} and run.workers ="
                f" {workers}; remove the option, or for a different cluster, override these keys or add run.nodes=null"
            )
    uses_cpus = args.workers_per_node is not None or (run.run.device == "cpu" and args.gpus_per_node is None)
    return (nodes, workers // nodes, None) if uses_cpus else (nodes, None, gpus)


def _build_calibration(args: Namespace, cluster_file: str) -> CalibrationJob:
    if args.is_module or args.config.endswith(".py") or args.elastic:
        got = "--elastic" if args.elastic else "a script"
        raise UserError(f"got --calibrate with {got}, expected a YAML job on a fixed number of nodes")
    reject_control_characters("--calibrate", cluster_file)
    if not Path(cluster_file).name:
        raise UserError(f"--calibrate: got {cluster_file!r}, expected the name of a file, such as cluster.yaml")
    check_output(Path(cluster_file), "--calibrate")
    _, overrides = read_job(args.config, args.overrides, None)
    job = _build_job(Namespace(**vars(args) | {"overrides": overrides}))
    assert isinstance(job, YamlJob)
    return CalibrationJob.of(job, cluster_file)


def _build_job(args: Namespace) -> NodeJob:
    options = {field: value for field in OPTIONS if (value := getattr(args, field, None)) is not None}
    if not getattr(args, "is_module", False) and not args.config.endswith(".py"):
        for field in options:
            raise UserError(
                f"{OPTIONS[field]} applies only to scripts, but got the configuration {args.config}; set the keys"
                " under `run` instead, as in run.dir=DIR"
            )
        return load_yaml_job(args.config, args.overrides, *_layout(args))
    if args.overrides:
        raise UserError(
            f"got {args.overrides[0]} after a script, expected the script's arguments at the end, after `--`, as in"
            " train.py -- --lr 0.1"
        )
    _require_layout(args)
    options |= script_choices(args)
    script = Script(path=args.config, is_module=args.is_module, arguments=tuple(args.script_arguments))
    uses_gpus = args.gpus_per_node is not None
    processes_per_node = args.gpus_per_node if uses_gpus else args.workers_per_node
    return check_script_job(script, options, args.nodes, processes_per_node, uses_gpus, args.elastic)
