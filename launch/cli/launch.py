"""`gosgd launch`: generate a SLURM script or a Kubernetes manifest.

examples:
  gosgd launch slurm job.yaml --nodes 4 --gpus-per-node 8 --time 12:00:00
  gosgd launch slurm runs/compared/best.yaml --time 12:00:00
  gosgd launch slurm job.yaml --calibrate cluster.yaml --nodes 4 --gpus-per-node 8
  gosgd launch slurm train.py --nodes 4 --gpus-per-node 8 -- --epochs 3
  gosgd launch kubernetes job.yaml --nodes 4 --gpus-per-node 8 --image registry.example/team/train:1 \\
      --storage-claim training

`gosgd launch slurm --help` and `gosgd launch kubernetes --help` show every option; see docs/guide/clusters.md.
"""

from argparse import ArgumentParser, Namespace
from typing import Any

from gosgd.launch.argument_parser import Parser, add_script_options, parse_duration
from gosgd.launch.cli.slurm_options import add_slurm_options


class _TargetParser(Parser):
    """Parser for `gosgd launch slurm|kubernetes` that reserves the arguments after `--` for the training script."""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        argv, script_arguments = list(args), []
        if "--" in argv:
            separator_index = argv.index("--")
            if any(arg == "-m" or (arg.endswith(".py") and "=" not in arg) for arg in argv[:separator_index]):
                argv, script_arguments = argv[:separator_index], argv[separator_index + 1 :]
        parsed_args, unknown_args = super().parse_known_args(argv, namespace)
        parsed_args.script_arguments = script_arguments
        return parsed_args, unknown_args


def add_arguments(parser: ArgumentParser) -> None:
    subparsers = parser.add_subparsers(
        dest="target", required=True, metavar="slurm|kubernetes", parser_class=_TargetParser
    )
    for name, output_description, node_term, add_options in (
        ("slurm", "an sbatch script for SLURM", "node", _add_slurm_arguments),
        ("kubernetes", "a Kubernetes manifest", "pod", _add_kubernetes_arguments),
    ):
        subparser = subparsers.add_parser(
            name, help=f"write {output_description}", description=f"Write {output_description}."
        )
        subparser.add_argument("config", metavar="CONFIG|SCRIPT", help="a YAML file, a recipe, or a script (.py)")
        subparser.add_argument(
            "overrides", nargs="*", default=[], metavar="key=value", help="override a configuration key in CONFIG"
        )
        subparser.add_argument("--nodes", type=int, metavar="N", help=f"number of {node_term}s (default: run.nodes)")
        per_node_group = subparser.add_mutually_exclusive_group()
        per_node_group.add_argument(
            "--gpus-per-node", type=int, metavar="G", help=f"GPUs per {node_term}; one worker runs on each GPU"
        )
        per_node_group.add_argument(
            "--workers-per-node", type=int, metavar="W", help=f"workers per {node_term}, for training on CPUs"
        )
        subparser.add_argument(
            "--elastic", action="store_true", help=f"let {node_term}s join and leave the running job"
        )
        subparser.add_argument(
            "--calibrate", metavar="FILE", help="instead of training, run gosgd calibrate, which writes this file"
        )
        add_options(subparser)
        _add_script_arguments(subparser)
        subparser.set_defaults(parser=subparser)


def _add_script_arguments(parser: ArgumentParser) -> None:
    group = parser.add_argument_group(
        "options for a training script, as in gosgd run (put the script's own arguments after --)"
    )
    add_option = group.add_argument
    add_option("-m", dest="is_module", action="store_true", help="run SCRIPT as a module, like python -m")
    add_option("--run-dir", dest="dir", metavar="DIR", help="run directory (default: runs/NAME)")
    add_script_options(group)
    add_option("--restarts", type=int, metavar="N", help="maximum consecutive restarts of a failed worker")
    add_option(
        "--max-workers", type=int, metavar="N", help="maximum number of workers, including those that join later"
    )
    add_option(
        "--grace",
        dest="grace_s",
        type=parse_duration,
        metavar="T",
        help="time that workers get to save a checkpoint after SIGTERM or Ctrl-C",
    )
    add_option(
        "--checkpoint-every",
        dest="checkpoint_every_s",
        type=parse_duration,
        metavar="T",
        help="time between checkpoints",
    )
    add_option("--log-every", type=int, metavar="N", help="logging interval for metrics, in steps")


def _add_slurm_arguments(parser: ArgumentParser) -> None:
    parser.epilog = (
        "examples:\n"
        "  gosgd launch slurm job.yaml --nodes 4 --gpus-per-node 8 --time 12:00:00 --partition gpu\n"
        "  gosgd launch slurm digits --nodes 1 --workers-per-node 16 --mem 32G --setup 'module load python' --submit\n"
        "\n"
        "The script goes to the run directory (run.dir, or runs/NAME), which every node must see under the same"
        " path.\n"
        "The job saves a checkpoint before its time limit and is requeued until the run is finished."
    )
    add_slurm_options(parser)
    parser.add_argument(
        "--port",
        type=int,
        metavar="P",
        help="rendezvous port on the first node (default: derived from the SLURM job ID)",
    )


def _add_kubernetes_arguments(parser: ArgumentParser) -> None:
    parser.epilog = (
        "examples:\n"
        "  gosgd launch kubernetes job.yaml --nodes 4 --gpus-per-node 8 --image registry.example/team/train:1 \\\n"
        "      --storage-claim training --memory 256Gi\n"
        "  gosgd launch kubernetes digits exchange='{method: persyn, tau: 10}' --nodes 2 --workers-per-node 4 \\\n"
        "      --image registry.example/team/train:1 --storage-claim training --kind pytorchjob\n"
        "\n"
        "The manifest goes to the run directory (run.dir, or runs/NAME). Nothing is submitted."
    )
    parser.add_argument(
        "--image", required=True, metavar="IMAGE", help="container image with gosgd and the job's dependencies"
    )
    parser.add_argument(
        "--kind",
        choices=["job", "trainjob", "pytorchjob", "statefulset"],
        help="workload type: job (an Indexed Job), trainjob (Kubeflow Trainer), pytorchjob (Kubeflow Training"
        " Operator) or statefulset (default: trainjob, unless the exchange method tolerates pod failures; then"
        " job on GPUs and statefulset on CPUs)",
    )
    parser.add_argument(
        "--namespace", metavar="NAME", help="Kubernetes namespace (default: kubectl's current namespace)"
    )
    parser.add_argument(
        "--memory", metavar="SIZE", help="memory per pod, including shared memory, such as 64Gi (default: estimated)"
    )
    parser.add_argument("--cpus", type=int, metavar="N", help="CPUs per pod (default: estimated)")
    parser.add_argument(
        "--storage-claim",
        metavar="NAME",
        help="ReadWriteMany persistent volume claim to mount at /storage, the working directory; required unless"
        " --pod-patch mounts a volume for the run directory",
    )
    parser.add_argument(
        "--secret",
        metavar="NAME",
        help="Kubernetes Secret whose key `secret` authenticates the pods to each other (default: JOB-secret)",
    )
    parser.add_argument("--shared-memory", metavar="SIZE", help="shared memory per pod (default: estimated)")
    parser.add_argument(
        "--pod-patch",
        action="append",
        default=[],
        metavar="FILE|YAML",
        help="cluster-specific settings to merge into the template of the training pods, such as RDMA resources, node"
        " selectors and tolerations; can be given several times",
    )


def run(args: Namespace) -> int:
    if args.target == "slurm":
        from gosgd.launch.cluster import slurm

        return slurm.run(args)
    from gosgd.launch.cluster import kubernetes

    return kubernetes.run(args)
