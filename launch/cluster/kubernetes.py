"""`gosgd launch kubernetes`: checks the options and writes a manifest for kubectl from the template kubernetes.yaml."""

import argparse
import contextlib
import json
import math
import posixpath
import re
import shlex
import signal
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any

import yaml

from gosgd.configs.secret_store import SECRETS_FILE, write_config
from gosgd.gossip.runtime.lifecycle.shared_memory_space import shared_memory
from gosgd.launch.cluster.control_characters import reject_control_characters
from gosgd.launch.cluster.elastic import ElasticCommands, print_elastic_notice
from gosgd.launch.cluster.job_of_command import job_from_args
from gosgd.launch.cluster.node_job import NodeJob
from gosgd.launch.cluster.pod_patch import apply_patch, read_patch
from gosgd.launch.cluster.yaml_job import MASTER_PORT, YamlJob
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.jobs.library_shared_memory import MIB, NCCL_BYTES_PER_RANK, format_shm_usage, library_shm_bytes
from gosgd.launch.jobs.resources import auto_loader_workers
from gosgd.launch.output import fill_template
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError
from gosgd.utils.secret_options import find_secrets

MANIFEST_FILE = "kubernetes.yaml"
_TEMPLATE_DIR = Path(__file__).parent
_CONFIG_PATH = "/etc/gosgd/launch.yaml"
_NCCL_SHM_MIB = 1024  # the /dev/shm size that NCCL's documentation recommends for a container
_FAILURES_PER_POD = 2
_RENDEZVOUS_POD_KEYS = ("imagePullSecrets", "tolerations", "securityContext")
"""Pod spec keys copied from the training pods to the rendezvous server's pod, since the cluster may require them."""
_SHM_GRANULARITY_MIB, _SPARE_SHM_MIB = 64, 64
_BYTES_PER_UNIT = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12} | {
    f"{unit}i": 1 << 10 * power for power, unit in enumerate("KMGT", start=1)
}
_QUANTITY_PATTERN = re.compile(r"(\d+(?:\.\d+)?)(k|[MGT]|[KMGT]i|)")
_DNS_LABEL_PATTERN = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_MAX_NAME_LENGTH = 40  # Kubernetes allows 63 characters, including the suffixes that it appends to a job name
_RENDEZVOUS_BY_KIND = {
    "job": ("{0}-0.{0}", str(MASTER_PORT), "$JOB_COMPLETION_INDEX"),
    "statefulset": ("{0}-0.{0}", str(MASTER_PORT), "${HOSTNAME##*-}"),
    "trainjob": ("$PET_MASTER_ADDR", "$PET_MASTER_PORT", "$PET_NODE_RANK"),
    "pytorchjob": ("$MASTER_ADDR", "$MASTER_PORT", "$RANK"),
}
"""(master address, master port, node rank) for each workload kind. Kubernetes controllers set the variables."""


def run(given: argparse.Namespace) -> int:
    """Validate the options, write the manifest, and print its path and the commands that start the job."""
    job = job_from_args(given)
    kind = given.kind or _default_kind(job)
    _check_args(given, job, kind)
    shm_bytes = (
        estimate_shm_bytes(job) if given.shared_memory is None else _parse_shared_memory(job, given.shared_memory)
    )
    if given.memory is not None and parse_quantity("--memory", given.memory) <= shm_bytes:
        raise UserError(
            f"--memory: got {given.memory}, expected more than the {math.ceil(shm_bytes / MIB)}Mi of shared memory that"
            " it includes"
        )
    path = job.local_run_dir() / MANIFEST_FILE
    reject_control_characters(job.setting("dir"), path.parent)
    manifest_yaml = render_manifest(job, kind, given, math.ceil(shm_bytes / MIB), path)
    job.prepare_directory()  # after rendering, so that an invalid --pod-patch creates no directory
    write_config(path, manifest_yaml)
    if getattr(given, "elastic", False):
        print_elastic_notice(job)
    if kind == "statefulset" and job.gpus:
        print_message(
            "warning: a StatefulSet keeps its GPUs until it is deleted, even after an error; use --kind job to release"
            " them"
        )
    print(path)
    print("\n".join(_setup_commands(job, given, path)))
    return DONE


def _default_kind(job: NodeJob) -> str:
    if not job.method_traits.survives_any_loss:
        return "trainjob"
    return "job" if job.gpus else "statefulset"  # a StatefulSet cannot fail or finish, and so never releases its GPUs


def _setup_commands(job: NodeJob, given: argparse.Namespace, path: Path) -> list[str]:
    """Return the shell commands that build the image, create the secret and start the job."""
    image = shlex.quote(given.image)
    namespace = f" --namespace {given.namespace}" if given.namespace else ""
    options_secret = [
        "# Create the secret with the values that the manifest masks; if it exists, delete it first:",
        f"kubectl create secret generic {kubernetes_name(job.name)}-options{namespace}"
        f" --from-file={shlex.quote(str(path.with_name(SECRETS_FILE)))}",
    ]
    return [
        "# Unless the image exists, build it with the Dockerfile in a clone of gosgd:",
        f"docker build -t {image} . && docker push {image}",
        "# Once, create the secret with which the nodes sign their messages:",
        f"openssl rand -hex 32 | tr -d '\\n' | kubectl create secret generic {_secret_name(job, given)}{namespace}"
        " --from-file=secret=/dev/stdin",
        *(options_secret if _has_secrets(job) else []),
        "# Start the job:",
        f"kubectl apply -f {shlex.quote(str(path))}",
    ]


def _has_secrets(job: NodeJob) -> bool:
    return bool(find_secrets(job.run.model_dump(mode="json")))


def _keeps_results(pod: dict[str, Any], folder: str) -> bool:
    """Return whether the run directory `folder` is on a volume that outlives the pod."""
    container = pod["spec"]["containers"][0]
    path = PurePosixPath(posixpath.normpath(posixpath.join(container.get("workingDir", "/"), folder)))
    volumes = {volume.get("name"): volume for volume in pod["spec"].get("volumes", [])}
    mounts = {PurePosixPath(mount.get("mountPath", "")): mount for mount in container.get("volumeMounts", [])}
    mount = next((mounts[parent] for parent in (path, *path.parents) if parent in mounts), None)
    return mount is not None and not volumes.get(mount.get("name"), {}).keys() & {"emptyDir", "ephemeral"}


def _requested_memory(job: NodeJob, given: argparse.Namespace, shared_mib: int) -> str:
    """Return a pod's memory request: the job's estimated memory use plus any explicit `--shared-memory` size."""
    extra_mib = 0 if given.shared_memory is None else shared_mib
    return f"{job.memory('--memory') // MIB + extra_mib}Mi"


def _secret_name(job: NodeJob, given: argparse.Namespace) -> str:
    return given.secret or f"{kubernetes_name(job.name)}-secret"


def render_manifest(job: NodeJob, kind: str, given: argparse.Namespace, shared_mib: int, path: Path) -> str:
    """Render the Kubernetes manifest for a workload `kind` (such as `job`), with usage instructions as comments."""
    name = kubernetes_name(job.name)
    address, port, rank = _RENDEZVOUS_BY_KIND[kind]
    torchrun_args = ["python", "-m", "torch.distributed.run", *job.arguments(name, address.format(name), port, "$rank")]
    command = ["-m", "gosgd", *job.command(_CONFIG_PATH, job.folder)]
    render = partial(
        fill_template,
        job=job,
        kind=kind,
        name=name,
        given=given,
        port=MASTER_PORT,
        labels={"app.kubernetes.io/name": "gosgd", "app.kubernetes.io/instance": name},
        elastic=ElasticCommands(job, _CONFIG_PATH, job.folder) if getattr(given, "elastic", False) else None,
        removed_code=128 + signal.SIGTERM,
    )
    torchrun_cmd = f"{' '.join(torchrun_args)} {shlex.join(command)}"
    pod_text = render(
        _TEMPLATE_DIR / "kubernetes_pod.yaml",
        shared_mib=shared_mib,
        secret=_secret_name(job, given),
        has_secrets=_has_secrets(job),
        memory=given.memory or _requested_memory(job, given, shared_mib),
        grace_s=math.ceil(job.limits.grace_s),
    )
    pod = yaml.safe_load(pod_text)
    for patch in getattr(given, "pod_patch", []):
        pod = apply_patch(pod, read_patch(patch))
    if not (keeps_results := _keeps_results(pod, job.folder)):
        fix = "choose a directory under /storage" if given.storage_claim else "name a volume with --storage-claim"
        Checks(job.run.run.allow).fail(
            "no_volume",
            f"{job.setting('dir')}: got {job.folder}, which is deleted with its pod, including the checkpoints and the"
            f" model; expected a directory on a persistent volume: {fix}",
        )
    script = render(
        _TEMPLATE_DIR / "kubernetes_node.sh",
        interpreter="python",
        rank=rank,
        torchrun=torchrun_cmd,
        file=_CONFIG_PATH,
        keeps_results=keeps_results,
    )
    manifest_yaml = render(
        _TEMPLATE_DIR / MANIFEST_FILE,
        pod=json.dumps(pod, ensure_ascii=False, default=str),
        admission={key: pod["spec"][key] for key in _RENDEZVOUS_POD_KEYS if key in pod["spec"]},
        script=script,
        keeps_results=keeps_results,
        path=str(path),
        first_commands=_setup_commands(job, given, path),
        failures_per_pod=_FAILURES_PER_POD,
        backoff_limit=_FAILURES_PER_POD * job.nodes,
        configuration=job.configuration(job.folder),
    )
    comments, documents = manifest_yaml.split("---\n", 1)
    resources = yaml.safe_load_all(documents)
    return comments + yaml.dump_all(
        resources, Dumper=_ManifestDumper, sort_keys=False, explicit_start=True, width=1 << 16
    )


class _ManifestDumper(yaml.SafeDumper):
    """YAML dumper that writes multi-line strings in block style."""

    def text(self, value: str) -> yaml.ScalarNode:
        return self.represent_scalar("tag:yaml.org,2002:str", value, style="|" if "\n" in value else None)


_ManifestDumper.add_representer(str, _ManifestDumper.text)


def kubernetes_name(run: str) -> str:
    """Convert a run's name to a valid Kubernetes name: lower-case letters, digits and hyphens, a letter first."""
    name = re.sub(r"[^a-z0-9]+", "-", run.lower()).strip("-")[:_MAX_NAME_LENGTH]
    return (name if name[:1].isalpha() else f"job-{name}").strip("-")


def parse_quantity(option: str, given: str) -> int:
    """Convert a Kubernetes quantity such as 64Gi to bytes."""
    match = _QUANTITY_PATTERN.fullmatch(given)
    if match is None or not (num_bytes := float(match[1]) * _BYTES_PER_UNIT[match[2]]):
        raise UserError(f"{option}: got {given!r}, expected a size such as 512Mi or 64Gi")
    return math.ceil(num_bytes)


def estimate_shm_bytes(job: NodeJob) -> int:
    """Estimate a pod's /dev/shm bytes: message buffers and `DataLoader` batches with a 50% margin, plus room for NCCL.

    Raises:
        UserError: the data or the model cannot be built on this machine, or the job runs a user script.
    """
    if not isinstance(job, YamlJob) or job.run.loop is not None:
        raise UserError(
            "cannot estimate the shared memory that a script needs; pass --shared-memory, such as 8Gi (about 10 copies"
            " of the trained weights for each worker of a pod)"
        )
    run = job.run
    try:
        weights = job.components.flat.vector
    except UserError as error:
        raise UserError(
            f"{error}; if the cause is a file or package that only exists in the pods, pass --shared-memory to skip the"
            " shared memory estimate, which builds the job locally"
        ) from error
    slots = job.exchange.message_slots(len(weights))
    # The parameter server's pod needs a buffer for every worker in the job, and all pods get the same size.
    workers = job.method_traits.members_on_first_host(job.workers_per_node, job.workers_per_node * job.nodes)
    blocks = job.exchange.blocks_of(len(weights))
    servers = job.method_traits.servers
    nbytes = shared_memory(workers, run.run.capacity, weights.nbytes, slots, servers, blocks, job.exchange.publishes)
    nbytes += sum(_library_shm_bytes(job).values())
    spare_mib = _NCCL_SHM_MIB if job.gpus else _SPARE_SHM_MIB
    return math.ceil((1.5 * nbytes / MIB + spare_mib) / _SHM_GRANULARITY_MIB) * _SHM_GRANULARITY_MIB * MIB


def _library_shm_bytes(job: YamlJob) -> dict[str, int]:
    data, workers = job.components.data, job.workers_per_node
    gpus = job.processes_per_node if job.gpus else 0
    return library_shm_bytes(job.run, data, workers, gpus, auto_loader_workers(job.run, data, workers, job.cpus))


def _parse_shared_memory(job: NodeJob, given: str) -> int:
    """Parse `--shared-memory` into bytes, rejecting a size below the estimate for NCCL and the `DataLoader`s."""
    shm_bytes = parse_quantity("--shared-memory", given)
    shm_usage = (
        {"NCCL": NCCL_BYTES_PER_RANK * job.processes_per_node} if job.gpus and job.method_traits.steps_together else {}
    )
    if isinstance(job, YamlJob):
        with contextlib.suppress(Exception):  # the user's code may need files or GPUs that only the pods have
            shm_usage = _library_shm_bytes(job)
    if shm_bytes < sum(shm_usage.values()):
        raise UserError(f"--shared-memory: got {given}, expected more than {format_shm_usage(shm_usage)}")
    return shm_bytes


def _check_args(given: argparse.Namespace, job: NodeJob, kind: str) -> None:
    if kind == "statefulset" and not job.method_traits.survives_any_loss:
        raise UserError(
            f"--kind: got statefulset with exchange.method {job.method_traits.method}, expected job, trainjob or"
            " pytorchjob: this method cannot restart a single worker"
        )
    if kind not in ("job", "statefulset") and getattr(given, "elastic", False):
        raise UserError(f"--kind: got {kind} with --elastic, expected job or statefulset")
    if given.cpus is not None and given.cpus < 1:
        raise UserError(f"--cpus: got {given.cpus}, expected 1 or more")
    for option in ("namespace", "storage_claim", "secret"):
        value = getattr(given, option)
        if value is not None and not _DNS_LABEL_PATTERN.fullmatch(value):
            raise UserError(f"--{option.replace('_', '-')}: got {value!r}, expected lowercase letters, digits, hyphens")
    if not re.fullmatch(r"[!-~]+", given.image):
        raise UserError(f"--image: got {given.image!r}, expected the name of an image")
