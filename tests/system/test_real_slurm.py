"""The generated scripts under real SLURM daemons, on two nodes in network namespaces.

On Debian, as root: .ci/install-programs munge slurm-client slurmctld slurmd
"""

import contextlib
import json
import os
import shutil
import subprocess
import time

import pytest
from support.launching import environment
from support.optional_software import need_several_hosts

from benchmarks.common.network_namespaces import network
from gosgd.launch.cli.main import main

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not all(map(shutil.which, ["munged", "sbatch", "slurmctld", "slurmd"])), reason="no SLURM"),
]

CONFIGURATION = """
ClusterName=test
SlurmctldHost=machine0(node0)
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmdParameters=config_overrides
MessageTimeout=60
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=node[0-1] CPUs=2 RealMemory=16000
PartitionName=low Nodes=ALL Default=YES PriorityTier=1 GraceTime=3600
PartitionName=high Nodes=ALL PriorityTier=2
"""
# As on many clusters, the hostname differs from the node name, so torchrun cannot guess the rendezvous host.
ON_NODE = """
hostname machine{node}
mount --bind {folder}/hosts /etc/hosts
mount --bind {folder}/nsswitch.conf /etc/nsswitch.conf
mount -t tmpfs tmpfs /dev/shm
"$@"
"""
ISOLATED = ["unshare", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"]


def wait_until(condition):
    """Poll once per second, because most conditions run a SLURM command. Only the test's timeout limits the wait."""
    while not condition():
        time.sleep(1)


@pytest.fixture(scope="module")
def slurm(tmp_path_factory):
    """Start the daemons, and yield a function that runs a command on the first node and returns its output."""
    need_several_hosts()
    folder = tmp_path_factory.mktemp("slurm")
    variables = environment() | {"SLURM_CONF": f"{folder}/slurm.conf", "GOSGD_SHM_DIR": "/dev/shm", "UCX_TLS": "tcp"}
    with network(2) as net, contextlib.ExitStack() as daemons:
        names = [f"{address} node{node}\n127.0.1.1 machine{node}\n" for node, address in enumerate(net.addresses)]
        (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *names]))
        (folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder))
        (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # unused, but cgroup v2 would need systemd
        (folder / "munge.key").write_bytes(os.urandom(128))

        def on(node, *command):
            return [
                *net.inside(node),
                *ISOLATED,
                "bash",
                "-ec",
                ON_NODE.format(node=node, folder=folder),
                "-",
                *command,
            ]

        def start(node, *command):
            log = daemons.enter_context((folder / f"{command[0]}-{node}.log").open("w"))
            daemon = daemons.enter_context(subprocess.Popen(on(node, *command), env=variables, stdout=log, stderr=log))
            daemons.callback(daemon.kill)  # also kills all processes in its PID namespace

        def run(*command):
            return subprocess.run(on(0, *command), env=variables, stdout=subprocess.PIPE, text=True, check=True).stdout

        files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "seed")]
        start(0, "munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
        wait_until((folder / "munge.socket").exists)
        start(0, "slurmctld", "-D")
        for node in range(2):
            start(node, "slurmd", "-D", "-N", f"node{node}")
        wait_until(lambda: run("sinfo", "--noheader", "--partition=low", "--format=%D %t").strip() == "2 idle")
        yield run


def preempt_and_finish(slurm, job, script, run):
    """Preempt a training job, and let it finish later. GraceTime is an hour, so the job must exit on the signal."""
    (job / "very_slowly").touch()
    number = slurm("sbatch", "--parsable", script).strip()
    metrics = run / "workers/0/metrics.jsonl"
    wait_until(lambda: (metrics.exists() and metrics.stat().st_size) or not slurm("squeue", "--noheader"))
    slurm("sbatch", "--partition=high", "--nodes=2", "--exclusive", "--wrap=rm very_slowly")
    wait_until(lambda: not (job / "very_slowly").exists())
    assert len(list(run.glob("checkpoints/worker-*/step-*"))) == 2
    slurm("scontrol", "update", f"JobId={number}", "StartTime=now")  # SLURM delays a requeued job by two minutes
    wait_until(lambda: not slurm("squeue", "--noheader"))
    assert {"JobState=COMPLETED", "Restarts=1"} < set(slurm("scontrol", "show", "job", number).split())
    assert json.loads((run / "final/summary.json").read_text())["interrupted"] is False


JOB = ["own.yaml", "train.steps=1000", "run.log_every=2", "run.checkpoint_every=0", "--sbatch", "comment=two words"]


@pytest.mark.parametrize("exchange", ["{method: persyn, tau: 5}", "{method: gosgd}"], ids=["persyn", "gosgd"])
def test_a_job_on_two_nodes_is_preempted_and_resumes(slurm, job, exchange):
    assert main(["launch", "slurm", *JOB, f"exchange={exchange}", "--nodes", "2", "--workers-per-node", "1"]) == 0
    preempt_and_finish(slurm, job, "runs/own/slurm.sh", job / "runs/own")


def test_an_array_task_saves_at_the_start_of_the_grace_time_and_resumes(slurm, job):
    assert main(["sweep", *JOB, "--out", "out", "--slurm"]) == 0
    (configuration,) = job.glob("out/jobs/*.yaml")
    preempt_and_finish(slurm, job, "out/slurm.sh", job / "out" / configuration.stem)
