"""`srun` and the generated scripts under real SLURM daemons, on two nodes in network namespaces."""

import contextlib
import json
import os
import subprocess
import sys
import time

import pytest
from support.launching import environment
from support.optional_software import need_program, need_several_hosts

from benchmarks.common.network_namespaces import network
from gosgd.launch.calibration.cluster_file import ClusterFile
from gosgd.launch.cli.main import main

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

# The timeouts are long, so that a busy machine does not count as a failed node.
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
MessageTimeout=100
TCPTimeout=100
BatchStartTimeout=300
SchedulerParameters=batch_sched_delay=0,sched_interval=1
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
GresTypes=gpu
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=node[0-1] CPUs=16 RealMemory=256000 Gres=gpu:a100:2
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
# The daemons and all their jobs end with the test process, even if that is killed.
ISOLATED = ["setpriv", "--pdeathsig=KILL", "unshare", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"]
# SLURM accepts any device file as a GPU.
GPUS = "Name=gpu Type=a100 File=/dev/zero\nName=gpu Type=a100 File=/dev/full\n"


def wait_until(condition):
    """Poll slowly, because most conditions run a SLURM command. Only the test's timeout limits the wait."""
    while not condition():
        time.sleep(0.5)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Start the daemons, and yield a function that runs a command on the first node and returns its output."""
    need_several_hosts()
    for program in ("munged", "sbatch", "slurmctld", "slurmd"):
        need_program(program)
    folder = tmp_path_factory.mktemp("slurm")
    variables = environment() | {"SLURM_CONF": f"{folder}/slurm.conf", "GOSGD_SHM_DIR": "/dev/shm", "UCX_TLS": "tcp"}
    with network(2) as net, contextlib.ExitStack() as daemons:
        names = [f"{address} node{node}\n127.0.1.1 machine{node}\n" for node, address in enumerate(net.addresses)]
        (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *names]))
        (folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder))
        (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # unused, but cgroup v2 would need systemd
        (folder / "gres.conf").write_text(GPUS)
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

        def run(*command, check=True):
            streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
            return subprocess.run(on(0, *command), env=variables, text=True, check=check, **streams).stdout

        files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "seed")]
        start(0, "munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
        wait_until((folder / "munge.socket").exists)
        start(0, "slurmctld", "-D")
        for node in range(2):
            start(node, "slurmd", "-D", "-N", f"node{node}")
        states = "sinfo", "--noheader", "--partition=low", "--format=%D %t"
        wait_until(lambda: run(*states, check=False).strip() == "2 idle")
        yield run


@pytest.fixture
def slurm(cluster):
    """The function of `cluster`. Afterwards, cancel the jobs of a failed test, which would block the next one."""
    yield cluster
    cluster("scancel", "--user=root")


def summary(run):
    return json.loads((run / "final/summary.json").read_text())


TRAIN = ["-m", "gosgd", "train", "own.yaml", "train.steps=20"]
LAYOUTS = {
    "one node": ["--nodes=1", "--ntasks=3"],
    "two nodes": ["--nodes=2", "--ntasks=3", "--distribution=cyclic"],  # ranks 0 and 2 share a node
}


@pytest.mark.in_ci("two nodes-persyn")
@pytest.mark.parametrize("method", ["persyn", "gosgd", "downpour", "fully_sync"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_tasks_of_srun_train_as_one_job(slurm, job, layout, method):
    exchange = "exchange={method: persyn, tau: 5}" if method == "persyn" else f"exchange={{method: {method}}}"
    slurm("srun", *LAYOUTS[layout], sys.executable, *TRAIN, exchange)
    result = summary(job / "runs/own")
    assert (result["workers"], result["interrupted"]) == (3, False)
    assert sorted(folder.name for folder in job.glob("runs/own/workers/*")) == ["0", "1", "2"]


ATTACHED = """
import os, torch, gosgd
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with gosgd.attach(model, optimizer, method="persyn", tau=1) as exchange:
    (-3.0 * int(os.environ["SLURM_PROCID"]) ** 2 * model(torch.ones(1))).sum().backward()
    optimizer.step()
print(f"{exchange.job.rank}/{exchange.job.workers}={model.weight.item():.3f}")
"""


@pytest.mark.in_ci("one node")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_tasks_of_srun_average_the_weights_of_a_script(slurm, job, layout):
    printed = slurm("srun", *LAYOUTS[layout], sys.executable, "-c", ATTACHED)
    assert sorted(printed.split()) == ["0/3=5.000", "1/3=5.000", "2/3=5.000"]  # the mean of 0, 3 and 12


@pytest.mark.nightly
def test_tasks_with_different_arguments_are_rejected_unless_they_are_separate_jobs(slurm, job, capfd):
    command = f"{sys.executable} {' '.join(TRAIN)} run.workers=1 seed=$SLURM_PROCID run.dir=runs/$SLURM_PROCID"
    with pytest.raises(subprocess.CalledProcessError, match="exit status 2"):
        slurm("srun", "--nodes=1", "--ntasks=2", "bash", "-c", command)
    assert "got different arguments in the tasks of srun" in capfd.readouterr().err
    assert not (job / "runs").exists()
    slurm("srun", "--nodes=1", "--ntasks=2", "bash", "-c", f"WORLD_SIZE=1 {command}")
    assert [summary(job / "runs" / task)["workers"] for task in "01"] == [1, 1]


def test_only_the_tasks_of_a_step_count_as_workers(slurm, job):
    """Steps and batch scripts inherit the variables of the interactive shell that starts them."""
    count = "from gosgd.utils.launcher_variables import srun_tasks; print(srun_tasks())"
    (job / "count").write_text(f'#!/bin/bash\n{sys.executable} -c "{count}" >> "$1.txt"\n')
    (job / "shell").write_text(
        """#!/bin/bash -e
        [[ $SLURM_PROCID = 0 ]] || exit 0
        ./count shell
        srun --overlap --ntasks=2 ./count step_of_shell
        sbatch --ntasks=2 ./count batch_of_shell
        """
    )
    for script in ("count", "shell"):
        (job / script).chmod(0o700)
    slurm("sbatch", "--nodes=1", "--ntasks=3", "--wrap=./count batch; srun ./count step_of_batch")
    slurm("salloc", "--ntasks=3", "./count", "salloc")
    slurm(sys.executable, "-c", "import pty; pty.spawn('srun --nodes=1 --ntasks=2 --pty ./shell'.split())")
    wait_until(lambda: not slurm("squeue", "--noheader"))
    assert {file.stem: " ".join(file.read_text().split()) for file in job.glob("*.txt")} == {
        "batch": "1",
        "step_of_batch": "3 3 3",
        "salloc": "1",
        "shell": "1",
        "step_of_shell": "2 2",
        "batch_of_shell": "1",
    }


def test_slurm_grants_the_resources_of_sbatch_options(slurm, job):
    """The GPUs cannot train, so a script in place of Python records what each node gets."""
    record = 'echo "$SLURMD_NODENAME:$CUDA_VISIBLE_DEVICES:$SLURM_CPUS_ON_NODE" >> "$run/granted"'
    (job / "python").write_text(f"#!/bin/bash\n{record}\n")
    (job / "python").chmod(0o700)
    cases = [
        ["gres=gpu:a100:2", "cpus-per-gpu=3", "mem-per-cpu=1G"],
        ["gpus-per-task=2", "cpus-per-gpu=3", "mem-per-gpu=2G"],
        ["gpus-per-node=a100:2", "cpus-per-gpu=3", "mem=3G"],
    ]
    for index, options in enumerate(cases):
        launch = ["launch", "slurm", "own.yaml", f"run.dir={index}", "--nodes", "2", "--gpus-per-node", "2"]
        assert (
            main([*launch, "--setup", f"export PATH={job}:$PATH", *(f"--sbatch={option}" for option in options)]) == 0
        )
        slurm("sbatch", f"{index}/slurm.sh")
    wait_until(lambda: not slurm("squeue", "--noheader"))
    for index in range(len(cases)):
        logs = [log.read_text() for log in job.glob(f"{index}/logs/*")]
        granted = [line for file in job.glob(f"{index}/granted") for line in file.read_text().split()]
        assert sorted(granted) == ["node0:0,1:6", "node1:0,1:6"], logs


def preempt_and_finish(slurm, job, script, run):
    """Preempt a training job, and let it finish later. GraceTime is an hour, so the job must exit on the signal."""
    (job / "very_slowly").touch()
    number = slurm("sbatch", "--parsable", script).strip()
    metrics = run / "workers/0/metrics.jsonl"
    wait_until(lambda: (metrics.exists() and metrics.stat().st_size) or not slurm("squeue", "--noheader"))
    slurm("sbatch", "--partition=high", "--nodes=2", "--exclusive", "--wrap=rm very_slowly")
    wait_until(lambda: not (job / "very_slowly").exists())
    assert len(list(run.glob("checkpoints/worker-*/step-*"))) == 2
    # SLURM delays a requeued job by two minutes. In the very second of the requeue, slurmd would refuse to launch it.
    slurm("scontrol", "update", f"JobId={number}", "StartTime=now+2")
    wait_until(lambda: not slurm("squeue", "--noheader"))
    state = slurm("scontrol", "show", "job", number)
    logs = [f"{log.name}:\n{log.read_text()}" for log in sorted(job.glob("**/logs/*.log"))]
    assert {"JobState=COMPLETED", "Restarts=1"} < set(state.split()), "\n".join([state, *logs])
    assert summary(run)["interrupted"] is False


JOB = ["own.yaml", "train.steps=1000", "run.log_every=2", "run.checkpoint_every=0", "--sbatch", "comment=two words"]


@pytest.mark.in_ci("persyn")
@pytest.mark.parametrize(
    "exchange",
    ["{method: persyn, tau: 5}", "{method: gosgd}", "{method: downpour}"],
    ids=["persyn", "gosgd", "downpour"],
)
def test_a_job_on_two_nodes_is_preempted_and_resumes(slurm, job, exchange):
    assert main(["launch", "slurm", *JOB, f"exchange={exchange}", "--nodes", "2", "--workers-per-node", "1"]) == 0
    preempt_and_finish(slurm, job, "runs/own/slurm.sh", job / "runs/own")


@pytest.mark.nightly
def test_an_array_task_saves_at_the_start_of_the_grace_time_and_resumes(slurm, job):
    assert main(["sweep", *JOB, "--out", "out", "--slurm"]) == 0
    (configuration,) = job.glob("out/jobs/*.yaml")
    preempt_and_finish(slurm, job, "out/slurm.sh", job / "out" / configuration.stem)


@pytest.mark.nightly
def test_a_calibration_on_two_nodes_writes_its_file(slurm, job):
    layout = "--nodes", "2", "--workers-per-node", "1"
    assert main(["launch", "slurm", "own.yaml", "train.steps=12", "--calibrate", "cluster.yaml", *layout]) == 0
    slurm("sbatch", "calibrate-own/slurm.sh")
    wait_until(lambda: not slurm("squeue", "--noheader"))
    assert (job / "cluster.yaml").exists(), [log.read_text() for log in job.glob("calibrate-own/logs/*")]
    assert sorted(ClusterFile.read(job / "cluster.yaml").nodes) == ["machine0", "machine1"]
    assert not (job / "runs").exists()
