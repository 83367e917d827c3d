"""`gosgd launch kubernetes`: the manifests are validated against the fields of the Kubernetes API.

The package kubeflow-trainer-api is generated from the OpenAPI schema of Kubeflow Trainer, which includes Kubernetes'
core/v1. It validates TrainJob, TrainingRuntime, ConfigMap, Service and every pod. It lacks the non-pod fields of a
StatefulSet (apps/v1) and of a PyTorchJob (github.com/kubeflow/trainer v1.9, pkg/apis/kubeflow.org/v1/pytorch_types.go
and common_types.go), so this file lists them. The environment variables that the controllers set are defined in
pkg/runtime/framework/plugins/torch/torch.go (PET_*) and pkg/controller.v1/pytorch/envvar.go (the pod's RANK,
MASTER_ADDR and MASTER_PORT).
"""

import re
import subprocess

import pytest
import yaml
from kubeflow_trainer_api import models
from support.commands import ROOT

from gosgd import configs
from gosgd.gossip.runtime.lifecycle.shared_memory_space import shared_memory
from gosgd.launch.cli.main import main
from gosgd.launch.cluster.kubernetes import kubernetes_name, parse_quantity
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.trainers.config import RunConfig
from gosgd.utils.atomic_files import write_atomically

METADATA = models.IoK8sApimachineryPkgApisMetaV1ObjectMeta
TEMPLATE = models.IoK8sApiCoreV1PodTemplateSpec
REPLICAS = {"replicas": int, "restartPolicy": str, "template": TEMPLATE}
STATEFUL_SET = {
    "serviceName": str,
    "replicas": int,
    "podManagementPolicy": str,
    "selector": models.IoK8sApimachineryPkgApisMetaV1LabelSelector,
    "template": TEMPLATE,
}
PYTORCH_JOB = {
    "nprocPerNode": str,
    "runPolicy": {"cleanPodPolicy": str, "backoffLimit": int},
    "pytorchReplicaSpecs": {"Master": REPLICAS, "Worker": REPLICAS},
}
OBJECT = {"apiVersion": str, "kind": str, "metadata": METADATA}
SCHEMAS = {
    ("v1", "ConfigMap"): models.IoK8sApiCoreV1ConfigMap,
    ("v1", "Service"): models.IoK8sApiCoreV1Service,
    ("trainer.kubeflow.org/v1alpha1", "TrainingRuntime"): models.TrainerV1alpha1TrainingRuntime,
    ("trainer.kubeflow.org/v1alpha1", "TrainJob"): models.TrainerV1alpha1TrainJob,
    ("batch/v1", "Job"): OBJECT | {"spec": models.IoK8sApiBatchV1JobSpec},
    ("apps/v1", "StatefulSet"): OBJECT | {"spec": STATEFUL_SET},
    ("kubeflow.org/v1", "PyTorchJob"): OBJECT | {"spec": PYTORCH_JOB},
}
KINDS = {
    "job": ["ConfigMap", "Service", "Job"],
    "statefulset": ["ConfigMap", "Service", "StatefulSet"],
    "trainjob": ["ConfigMap", "TrainingRuntime", "TrainJob"],
    "pytorchjob": ["ConfigMap", "PyTorchJob"],
}


def fits(value, schema, where):
    """Check field names and types against a schema: an API model class, a built-in type, or a dict of schemas."""
    if isinstance(schema, dict):
        assert value.keys() <= schema.keys(), where
        for name, inner in value.items():
            fits(inner, schema[name], f"{where}.{name}")
    elif schema in (str, int):
        assert type(value) is schema, f"{where}: {value!r}"
    else:  # an API model rejects wrong types and missing fields, drops unknown fields and adds defaults
        known = schema.from_dict(value).to_dict()
        assert not {*paths(value)} - {*paths(known)}, where


def paths(value, path=""):
    """Yield the paths of all nested fields, such as `.spec.ports.0.name`."""
    yield path
    if isinstance(value, dict | list):
        for name, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from paths(inner, f"{path}.{name}")


def write(job, *arguments):
    """Generate the manifests of a job, check their fields, and return them by kind."""
    options = [] if any("-per-node" in word for word in arguments) else ["--workers-per-node", "2"]
    nodes = [] if "--nodes" in arguments else ["--nodes", "3"]
    options += [] if "--storage-claim" in arguments else ["run.allow=no_volume"]
    assert main(["launch", "kubernetes", *arguments, *nodes, *options, "--image", "lab/train:1"]) == 0
    documents = [*yaml.safe_load_all((job / "runs" / "small" / "kubernetes.yaml").read_text())]
    for document in documents:
        fits(document, SCHEMAS[what(document)], document["kind"])
    return {document["kind"]: document for document in documents}


def what(document):
    """Return the API version and kind of a manifest."""
    return document["apiVersion"], document["kind"]


def pods(manifests):
    """Return the specs of all pods in the manifests."""
    if workload := manifests.get("StatefulSet") or manifests.get("Job"):
        return [workload["spec"]["template"]["spec"]]
    if "TrainingRuntime" in manifests:
        (replicated,) = manifests["TrainingRuntime"]["spec"]["template"]["spec"]["replicatedJobs"]
        return [replicated["template"]["spec"]["template"]["spec"]]
    return [role["template"]["spec"] for role in manifests["PyTorchJob"]["spec"]["pytorchReplicaSpecs"].values()]


@pytest.mark.parametrize("kind", KINDS)
def test_generated_manifests_share_name_and_namespace(job, capsys, kind):
    found = write(job, "small.yaml", "--kind", kind, "--namespace", "lab", "--storage-claim", "shared")
    path, image, secret, start = (line for line in capsys.readouterr().out.splitlines() if not line.startswith("#"))
    assert (path, start) == ("runs/small/kubernetes.yaml", "kubectl apply -f runs/small/kubernetes.yaml")
    assert image == "docker build -t lab/train:1 . && docker push lab/train:1"
    assert "kubectl create secret generic small-secret --namespace lab " in secret
    assert [*found] == KINDS[kind]
    assert {document["metadata"]["namespace"] for document in found.values()} == {"lab"}
    assert {document["metadata"]["name"] for document in found.values()} == {"small"}
    configuration = found["ConfigMap"]["data"]["launch.yaml"]
    write_atomically(job / "inside.yaml", lambda draft: draft.write_text(configuration))
    run = configs.load(job / "inside.yaml", [], RunConfig).config.run
    assert (run.workers, run.dir, run.checkpoint_every) == (6, "runs/small", "auto")
    for pod in pods(found):
        (container,) = pod["containers"]
        volumes = {volume["name"]: volume for volume in pod["volumes"]}
        mounts = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
        assert {*mounts.values()} == {*volumes}
        assert volumes[mounts["/dev/shm"]]["emptyDir"]["medium"] == "Memory"
        assert volumes[mounts["/etc/gosgd"]]["configMap"]["name"] == found["ConfigMap"]["metadata"]["name"]
        assert volumes[mounts["/storage"]]["persistentVolumeClaim"]["claimName"] == "shared"
        assert container["workingDir"] == "/storage"
        assert container["image"] == "lab/train:1"
        assert container["resources"]["limits"] == {"cpu": "2"}
        assert parse_quantity("", container["resources"]["requests"]["memory"]) >= 1 << 30
        assert pod["terminationGracePeriodSeconds"] > run.grace_s == 30
        env = {entry["name"]: entry for entry in container["env"]}
        assert env["GOSGD_SECRET"]["valueFrom"]["secretKeyRef"] == {"name": "small-secret", "key": "secret"}
        assert env["OMP_NUM_THREADS"]["value"] == "1"


def test_gossip_job_uses_statefulset_so_pods_restart_with_same_rank(job):
    found = write(job, "small.yaml")
    assert [*found] == KINDS["statefulset"]
    service, spec = found["Service"], found["StatefulSet"]["spec"]
    labels = spec["template"]["metadata"]["labels"]
    assert spec["selector"]["matchLabels"].items() <= labels.items()
    assert service["spec"]["selector"].items() <= labels.items()
    assert (service["spec"]["clusterIP"], service["metadata"]["name"]) == ("None", spec["serviceName"])
    assert (spec["podManagementPolicy"], spec["replicas"]) == ("Parallel", 3)
    assert spec["template"]["spec"]["restartPolicy"] == "Always"
    assert spec["template"]["spec"]["containers"][0]["command"] == ["sh", "/etc/gosgd/node.sh"]
    script = found["ConfigMap"]["data"]["node.sh"]
    assert subprocess.run(["sh", "-n"], input=script, text=True, check=False).returncode == 0
    for part in ("--nnodes=3", "--nproc-per-node=2", "--node-rank=$rank", "--master-addr=small-0.small"):
        assert f" {part} " in script
    assert "-m gosgd train /etc/gosgd/launch.yaml --resume auto\n" in script


@pytest.mark.parametrize(("code", "kept"), [(0, True), (3, False)])
def test_pod_stays_alive_on_success_and_exits_on_failure(job, monkeypatch, code, kept):
    script = write(job, "small.yaml")["ConfigMap"]["data"]["node.sh"]
    (job / "bin").mkdir()
    (job / "bin" / "python").write_text(f'#!/bin/sh\necho "$@" > {job}/started\nexit {code}\n')
    (job / "bin" / "python").chmod(0o755)
    monkeypatch.setenv("PATH", str(job / "bin"), prepend=":")
    monkeypatch.setenv("HOSTNAME", "small-2")
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, text=True, start_new_session=True) as node:
        said = node.stdout.readline()
        assert "--node-rank=2 " in (job / "started").read_text()
        assert (said == "done; the pods can be deleted\n") is kept
        if kept:
            with pytest.raises(subprocess.TimeoutExpired):
                node.wait(0.2)
            node.terminate()
        assert node.wait() == code


def test_trainjob_references_generated_training_runtime(job):
    found = write(job, "small.yaml", "exchange={method: persyn, tau: 5}", "--gpus-per-node", "8")
    assert [*found] == KINDS["trainjob"]
    runtime, spec = found["TrainingRuntime"], found["TrainJob"]["spec"]
    assert (spec["runtimeRef"]["kind"], spec["runtimeRef"]["name"]) == (runtime["kind"], runtime["metadata"]["name"])
    assert f"{spec['runtimeRef']['apiGroup']}/v1alpha1" == runtime["apiVersion"]
    assert runtime["spec"]["mlPolicy"] == {"numNodes": 3, "torch": {}}
    assert spec["trainer"] == {"numNodes": 3, "numProcPerNode": 8}
    (replicated,) = runtime["spec"]["template"]["spec"]["replicatedJobs"]
    # The Kubeflow controller requires this label and a container named "node".
    assert replicated["template"]["metadata"]["labels"] == {"trainer.kubeflow.org/trainjob-ancestor-step": "trainer"}
    (pod,) = pods(found)
    (container,) = pod["containers"]
    assert (replicated["name"], container["name"]) == ("node", "node")
    assert container["resources"]["limits"] == {"cpu": "32", "nvidia.com/gpu": 8}
    assert not any(entry["name"].startswith("PET_") for entry in container["env"])  # reserved by the controller


def test_pytorchjob_has_one_master_and_remaining_nodes_as_workers(job):
    found = write(job, "small.yaml", "--kind", "pytorchjob")
    spec = found["PyTorchJob"]["spec"]
    replicas = spec["pytorchReplicaSpecs"]
    assert {role: replica["replicas"] for role, replica in replicas.items()} == {"Master": 1, "Worker": 2}
    assert spec["nprocPerNode"] == "2"
    for pod in pods(found):
        (container,) = pod["containers"]
        assert container["name"] == "pytorch"
        assert container["ports"] == [{"name": "pytorchjob-port", "containerPort": 29500}]
    alone = write(job, "small.yaml", "--kind", "pytorchjob", "--nodes", "1")
    assert [*alone["PyTorchJob"]["spec"]["pytorchReplicaSpecs"]] == ["Master"]


def test_shared_memory_size_scales_with_model_and_includes_headroom(job):
    def shared(*arguments):
        (pod,) = pods(write(job, "small.yaml", *arguments))
        return parse_quantity("", pod["volumes"][0]["emptyDir"]["sizeLimit"])

    small = shared()
    assert shared_memory(2, 64, 1216 * 4, slots=4) < small <= 128 << 20
    # 64·2000 + 2000 + 2000·2000 + 2000 + 2000·10 + 10 weights, each tensor padded to 64 bytes
    large = 4 * (128_000 + 2_000 + 4_000_000 + 2_000 + 20_000 + 16)
    needed = shared_memory(8, 64, large, slots=4, blocks=3)
    assert 1.5 * needed < shared("model={name: mlp, hidden: [2000, 2000]}", "--workers-per-node", "8") < 2 * needed
    assert shared("--shared-memory", "3Gi") == 3 << 30


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["exchange.roh=0.1"], r"exchange\.roh: got an unknown key"),
        (["--nodes", "0"], "got 0 nodes, expected 1 or more"),
        (
            ["exchange={method: fully_sync}", "--kind", "statefulset"],
            "expected job, trainjob or",
        ),
        (["--memory", "lots"], "--memory: got 'lots', expected a size such as"),
        (["--memory", "64Mi"], r"--memory: got 64Mi, expected more than the \d+Mi of shared memory"),
        (["--shared-memory", "0"], "--shared-memory: got '0', expected a size"),
        (["--cpus", "0"], "--cpus: got 0, expected 1 or more"),
        (["--namespace", "My_Lab"], "--namespace: got 'My_Lab', expected lowercase letters"),
        (["--storage-claim", "a b"], "--storage-claim: got 'a b', expected lowercase letters"),
        (["--image", ""], "--image: got '', expected the name of an image"),
        (
            ["data={name: mnist, root: nowhere}"],
            r"override 'data=\{.*\}': data: .* exists in the pods, pass --shared-memory.*",
        ),
        (["--kind", "pod"], "--kind: got 'pod', expected one of"),
        (["--pod-patch", "missing.yaml"], "got 'missing.yaml', expected an existing YAML file"),
        (["--pod-patch", "{spec: ["], "expected valid YAML"),
        (["--pod-patch", "nodeSelector: {a: b}"], "got nodeSelector: .* expected the mappings metadata and spec"),
        (["--pod-patch", "spec: {containers: {env: []}}"], "spec.containers: got .* expected a list"),
        (["--pod-patch", "spec: {containers: [{env: [A=1]}]}"], "env: got the entry 'A=1', expected a mapping"),
        (["--pod-patch", "spec: {containers: [{name: main}]}"], "container main has no image"),
    ],
)
def test_invalid_options_are_rejected_with_one_line_message_and_nothing_is_written(job, capsys, options, said):
    before = sorted(job.rglob("*"))
    fill = [("--nodes", "2"), ("--image", "lab/train:1")]
    more = [word for pair in fill if pair[0] not in options for word in pair]
    try:
        code = main(["launch", "kubernetes", "small.yaml", "--workers-per-node", "2", *options, *more])
    except SystemExit as stop:
        code = stop.code
    err = capsys.readouterr().err
    assert code == 2
    assert re.search(said, err), err
    assert err.count("\n") == 1
    assert sorted(path for path in job.rglob("*") if "__pycache__" not in path.parts) == before


SMALL = ["launch", "kubernetes", "small.yaml", "--nodes", "2", "--workers-per-node", "2", "--image", "lab/train:1"]
NFS = "spec: {volumes: [{name: storage, emptyDir: null, nfs: {server: files, path: /runs}}]}"


@pytest.mark.parametrize(
    ("options", "fix"),
    [
        *((["--kind", kind], "name a volume with --storage-claim") for kind in KINDS),
        (["run.dir={job}/runs/small", "--storage-claim", "training"], "choose a directory under /storage"),
        (["run.dir=../{job.name}/runs/small", "--storage-claim", "training"], "choose a directory under /storage"),
    ],
)
def test_a_run_directory_that_ends_with_its_pod_is_rejected(job, capsys, options, fix):
    assert main([*SMALL, *(option.format(job=job) for option in options)]) == 2
    assert f"on a persistent volume: {fix}\nIf you mean it, add no_volume to run.allow" in capsys.readouterr().err
    assert not (job / "runs").exists()


def test_a_pod_patch_can_provide_the_volume(job):
    assert main([*SMALL, "--kind", "job", "--pod-patch", NFS]) == 0
    assert "sleep infinity" not in (job / "runs/small/kubernetes.yaml").read_text()


def test_a_script_can_do_without_a_volume(job):
    script = [*SMALL[:2], "parts.py", *SMALL[3:], "--shared-memory", "1Gi"]
    assert (main(script), main([*script, "--allow", "no_volume"])) == (2, 0)
    assert " --allow no_volume " in (job / "runs/parts/kubernetes.yaml").read_text()


def test_docker_build_context_includes_all_package_directories():
    included = {line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")}
    assert {path.resolve().name for path in (ROOT / "gosgd").iterdir() if path.is_symlink()} < included
    assert all((ROOT / name).exists() for name in included)


def test_names_are_converted_to_valid_kubernetes_names():
    assert kubernetes_name("My_run.v2") == "my-run-v2"
    assert kubernetes_name("2fast") == "job-2fast"
    assert kubernetes_name("...") == "job"
    assert len(kubernetes_name("x" * 90)) == 40


def test_a_host_needs_shared_memory_for_its_own_workers_only(job):
    def needed(workers: int, local_world_size: int) -> int:
        return make_plan(
            configs.load("small.yaml", [f"run.workers={workers}"], RunConfig),
            "never",
            local_world_size=local_world_size,
        ).shared_memory

    assert needed(8, local_world_size=2) == needed(2, local_world_size=2) < needed(8, local_world_size=8)


def test_balanced_sync_uses_statefulset_with_minimal_shared_memory(job):
    found = write(job, "small.yaml", "exchange={method: balanced_sync}", "model.hidden=[4096, 4096]")
    assert [*found] == KINDS["statefulset"]
    assert "sizeLimit: 128Mi" in yaml.dump(found["StatefulSet"])
