"""Pods with GPUs: the device, failure handling, the rendezvous host and site settings."""

import os
import shutil
import subprocess
import sys

import pytest
import torch
import yaml
from support.stored_runs import STORED
from test_launch_kubernetes import KINDS, pods, write
from torch.distributed.run import config_from_args, parse_args

from gosgd.launch.cli.main import main
from gosgd.launch.cluster import finished_run, gpu_check

ON_GPUS = ["small.yaml", "--gpus-per-node", "8"]
CLAIM = ["--storage-claim", "training"]
PERSYN = "exchange={method: persyn, tau: 5}"
SITE = """
metadata:
  annotations: {k8s.v1.cni.cncf.io/networks: ib}
spec:
  automountServiceAccountToken: null
  nodeSelector: {pool: h100}
  tolerations: [{key: gpu, operator: Exists}]
  containers:
  - resources: {limits: {rdma/ib: 1}}
    env: [{name: NCCL_DEBUG, value: INFO}, {name: OMP_NUM_THREADS, value: "2"}]
    volumeMounts: [{name: storage, mountPath: /data, subPath: data}]
"""


def run_pod(job, script, python, **variables):
    """Run a pod's script with `python` replaced by the given shell code."""
    (job / "python").write_text(f"#!/bin/sh\n{python}\n")
    (job / "python").chmod(0o755)
    variables = {"PATH": f"{job}:{os.environ['PATH']}", "JOB_COMPLETION_INDEX": "0", **variables}
    return subprocess.run(["sh", "-c", script], env=variables, capture_output=True, text=True, check=False)


def script_of(manifests):
    return manifests["ConfigMap"]["data"]["node.sh"]


@pytest.mark.skipif(torch.accelerator.device_count() > 0, reason="needs a machine without GPUs")
def test_gpu_job_fails_instead_of_falling_back_to_cpu(job, capsys):
    (job / "inside.yaml").write_text(write(job, *ON_GPUS)["ConfigMap"]["data"]["launch.yaml"])
    assert main(["train", "inside.yaml", "--resume", "auto"]) == gpu_check.main() == 2
    assert capsys.readouterr().err.count("there is no usable GPU") == 2
    assert main(["launch", "slurm", *ON_GPUS, "--nodes", "1", "run.device=cpu", "run.dir=cpu"]) == 0
    assert "add run.device=cuda" in capsys.readouterr().err


def test_backoff_limit_counts_pod_failures_but_not_evictions(job):
    indexed = write(job, *ON_GPUS)
    assert pods(indexed)[0]["subdomain"] == indexed["Service"]["metadata"]["name"]
    (replicated,) = write(job, *ON_GPUS, PERSYN)["TrainingRuntime"]["spec"]["template"]["spec"]["replicatedJobs"]
    evicted = run_pod(job, script_of(indexed), "trap 'exit 0' TERM; kill $PPID; while sleep 0.01; do :; done")
    for spec in (indexed["Job"]["spec"], replicated["template"]["spec"]):
        assert (spec["completionMode"], spec["template"]["spec"]["restartPolicy"]) == ("Indexed", "Never")
        limits = {key: value for key, value in spec.items() if key.startswith("backoff")}
        assert limits == ({"backoffLimitPerIndex": 2} if spec is indexed["Job"]["spec"] else {"backoffLimit": 6})
        disrupted, deleted = spec["podFailurePolicy"]["rules"]
        assert disrupted["action"] == deleted["action"] == "Ignore"
        assert deleted["onExitCodes"]["values"] == [evicted.returncode]
    policy = write(job, *ON_GPUS, "--kind", "pytorchjob")["PyTorchJob"]["spec"]["runPolicy"]
    assert policy == {"backoffLimit": 6, "cleanPodPolicy": "Running"}


def test_pod_without_volume_stays_alive_on_success_and_exits_on_failure(job):
    script = script_of(write(job, *ON_GPUS))
    (job / "sleep").symlink_to(shutil.which("echo"))
    assert "infinity" in run_pod(job, script, "exit 0").stdout
    assert run_pod(job, script, "exit 3").returncode == 3


def test_a_pod_retries_only_while_the_job_makes_progress(job):
    script = script_of(write(job, *ON_GPUS, *CLAIM))
    assert run_pod(job, script, "exit 0").returncode == 0
    (job / "runs/small/checkpoints/worker-0").mkdir(parents=True)
    fails_at_step_90 = "echo attempt; touch runs/small/checkpoints/worker-0/step-000000080.safetensors; exit 3"
    done = run_pod(job, script, fails_at_step_90)
    assert (done.returncode, done.stdout.count("attempt"), done.stderr) == (3, 2, "")


@pytest.mark.parametrize(
    ("kind", "variable"), [("job", "JOB_COMPLETION_INDEX"), ("trainjob", "PET_NODE_RANK"), ("pytorchjob", "RANK")]
)
def test_the_first_pod_hosts_the_rendezvous(job, monkeypatch, kind, variable):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # normally set by torchrun
    script = script_of(write(job, *ON_GPUS, PERSYN, *CLAIM, "--kind", kind))
    prefix = "PET_" if kind == "trainjob" else ""
    first = {f"{prefix}MASTER_ADDR": "small-0.small", f"{prefix}MASTER_PORT": "29500"}
    for rank, is_host in (("0", "1"), ("2", "0")):
        words = run_pod(job, script, 'echo "$@"', **first, **{variable: rank}).stdout.split()
        config, *_ = config_from_args(parse_args(words[2:]))
        assert (config.rdzv_backend, config.rdzv_endpoint) == ("gosgd", "small-0.small:29500")
        assert (config.max_nodes, config.nproc_per_node, config.rdzv_configs["is_host"]) == (3, 8, is_host)


@pytest.mark.parametrize("kind", KINDS)
def test_pod_patches_are_merged_into_every_training_pod_spec(job, kind):
    (job / "site.yaml").write_text(SITE)
    patches = ["--pod-patch", "site.yaml", "--pod-patch", "spec: {tolerations: [{key: spot, operator: Exists}]}"]
    found = write(job, *ON_GPUS, "--kind", kind, *patches)
    assert yaml.dump(found).count("k8s.v1.cni.cncf.io/networks: ib") == len(pods(found))
    for pod in pods(found):
        (container,) = pod["containers"]
        assert container["resources"]["limits"] == {"cpu": "32", "nvidia.com/gpu": 8, "rdma/ib": 1}
        assert [entry.get("value") for entry in container["env"]] == ["2", "1", "30", None, "INFO"]
        assert [mount["mountPath"] for mount in container["volumeMounts"]][-2:] == ["/storage", "/data"]
        assert [entry["key"] for entry in pod["tolerations"]] == ["gpu", "spot"]
        assert pod["nodeSelector"] == {"pool": "h100"}
        assert "automountServiceAccountToken" not in pod


@pytest.mark.parametrize(
    ("state", "chosen", "used"), [("4: ACTIVE", "", "all"), ("4: ACTIVE", "eth1", "eth1"), ("1: DOWN", "", "")]
)
def test_elastic_pods_use_infiniband_if_a_port_is_active(job, state, chosen, used):
    assert main(["launch", "kubernetes", *ON_GPUS, *CLAIM, "--nodes", "2", "--image", "lab/train:1", "--elastic"]) == 0
    script = next(yaml.safe_load_all((job / "runs/small/kubernetes.yaml").read_text()))["data"]["node.sh"]
    (job / "infiniband/mlx5_0/ports/1").mkdir(parents=True)
    (job / "infiniband/mlx5_0/ports/1/state").write_text(state)
    done = run_pod(job, script.replace("/sys/class/", ""), 'echo "$UCX_NET_DEVICES"', UCX_NET_DEVICES=chosen)
    assert done.stdout.strip() == used


@pytest.mark.slow
def test_a_replacement_pod_ends_at_once_if_the_run_is_finished(job):
    script = script_of(write(job, *ON_GPUS, *CLAIM)).replace("/etc/gosgd/launch", "runs/small/config.resolved")
    shutil.copytree(STORED / "9dc2b88/gosgd", "runs/small", dirs_exist_ok=True)
    (job / "runs/small/final/summary.json").touch()
    without_peers = f'[ "$2" != torch.distributed.run ] && exec {sys.executable} "$@"'
    done = run_pod(job, script, without_peers, JOB_COMPLETION_INDEX="2")
    assert (done.returncode, done.stdout) == (0, "the run is finished\n"), done.stderr


@pytest.mark.parametrize("name", ["9dc2b88/gosgd", "825c959/script"])
def test_run_is_not_considered_finished_if_new_config_trains_longer(job, name):
    stored = STORED / name / "config.resolved.yaml"
    (job / "longer.yaml").write_text(stored.read_text().replace("12", "13"))
    assert finished_run.main(str(stored.parent), str(stored)) == 0
    assert finished_run.main(str(stored.parent), "longer.yaml") == 1


@pytest.mark.parametrize(("options", "cpus"), [([], 88), (["--cpus", "40"], 40), (["data.loader_workers=24"], 208)])
def test_image_folder_job_requests_cpus_for_dataloader_workers(job, capsys, options, cpus):
    images = ["small.yaml", "data={name: image_folder, root: photos}"]
    (pod,) = pods(write(job, *images, *options, "--gpus-per-node", "8", "--shared-memory", "8Gi"))
    assert pod["containers"][0]["resources"]["requests"]["cpu"] == str(cpus)
    assert ("10 DataLoader workers per GPU" in capsys.readouterr().err) == (not options)
