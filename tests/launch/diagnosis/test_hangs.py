"""A stalled job reports the source line of each rank, and continues if the ranks recover."""

import json
import os
import re
import signal
import socket
import tempfile
import time
from pathlib import Path

import pytest
from support.commands import Command, environment, gosgd
from support.gpus import gosgd_with_forks
from support.interpreters import Fork
from support.ports import free_port
from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler
from troubled_jobs import launched, line, troubled

from gosgd.gossip.communication.membership.shm_directory import root
from gosgd.launch.diagnosis.rank_state import Activity, RankState
from gosgd.launch.diagnosis.stacks import SourceLocation
from gosgd.launch.diagnosis.text import describe_locations
from gosgd.launch.diagnosis.waits import Wait

IN_BACKWARD = f"rank 0 waits in the all-reduce of the gradients at {line('backward')}: scaler.scale(loss).backward()"

MODEL = """
import os
from torch import nn

class Hanging(nn.Linear):
    def __init__(self, shape, classes):
        super().__init__(64, classes)
        self.calls = 0

    def forward(self, x):
        self.calls += self.training
        if self.calls == 5 and self.training and os.environ.get("RANK") == "1":
            os.open("stuck", os.O_RDONLY)
        return super().forward(x.flatten(1))
"""


def status(folder, *options):
    with Command(folder, ["status", "run", "--over=0.1s", *options], environment()) as command:
        return command.communicate()[0]


@pytest.mark.slow
def test_each_hang_type_is_diagnosed_and_job_continues_afterwards(tmp_path):
    with troubled(tmp_path, "stuck_start stuck=3 holds_gil=6 stuck_loader=12 stopped=16 stuck_thread") as job:
        job.says(f"rank 1 (process *) stands still at {line('stuck_start')}: os.open(")
        job.says(f"rank 0 waits in barrier at {line('init')}: dist.init_process_group(")
        job.release("stuck_start")

        job.says(f"the job may hang:\n  rank 1 * stands still at {line('stuck')}: *\n  {IN_BACKWARD}*\n  whole stacks")
        assert f"line {line('stuck').split(':')[1]}, in <module>" in (job.run / "stacks/rank-1.txt").read_text()
        assert f"stands still at {line('stuck')}" in status(tmp_path)
        first, second = json.loads(status(tmp_path, "--json"))["ranks"]
        assert (first["operation"], first["place"]) == ("the all-reduce of the gradients", line("backward"))
        assert (second["activity"], second["place"]) == ("stands", line("stuck"))
        job.release("stuck")
        job.says("the job continues after")

        job.says(f"rank 1 * is in native code that holds the GIL at {line('holds_gil')}")
        job.release("holds_gil")  # this would block if the dump had interrupted the rank's system call

        job.says(f"rank 1 * waits for a batch from a DataLoader worker, which is at {line('stuck_loader')}")
        job.release("stuck_loader")

        job.says("rank 1 * is stopped by a signal or a debugger")
        os.kill(int(re.search(r"process (\d+)\) is stopped", job.output)[1]), signal.SIGCONT)

        job.says(f"rank 1 is working at {line('stuck_thread')}")
        job.release("stuck_thread")
        job.ends(0)
        assert "deadlock" not in job.output


@pytest.mark.slow
@pytest.mark.parametrize("parallelism", ["", "fsdp"])
@pytest.mark.in_ci("fsdp")
def test_long_evaluation_is_reported_once_and_not_as_deadlock(tmp_path, parallelism):
    with troubled(tmp_path, f"evaluation=3 stuck_after_loop {parallelism}") as job:
        job.says(
            f"no step for * s: rank 0 is working at {line('evaluation')} (called from {line('call_of_evaluation')})"
        )
        job.says(f"; rank 1 waits in * at {line('after_evaluation')}")
        for step in (3, 5):
            time.sleep(3.5)  # longer than it takes to confirm a deadlock
            (tmp_path / f"evaluation-{step}.go").touch()
        job.says(f"at {line('stuck_after_loop')}")
        job.release("stuck_after_loop")
        job.ends(0)
        assert job.output.count(line("call_of_evaluation")) == 1, job.output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "options", "wait"),
    [
        ("fully_sync", [], "in all_reduce"),
        ("balanced_sync", ["exchange.split=equal"], ""),
        ("gosgd", ["train.stop=each"], ""),
    ],
    ids=["fully_sync", "balanced_sync", "gosgd"],
)
@pytest.mark.in_ci("fully_sync", "gosgd")
def test_hung_worker_of_train_command_is_reported_with_source_line(tmp_path, method, options, wait):
    """The options stop worker 0 from taking over worker 1's share of the work before worker 1 hangs."""
    (tmp_path / "hanging.py").write_text(MODEL)
    os.mkfifo(tmp_path / "stuck")
    given = ["model={name: 'hanging:Hanging'}", f"exchange={{method: {method}}}", "train={steps: 30}", "run.dir=run"]
    with launched(tmp_path, "train", "digits", *given, *options, "run.tensorboard=false", "--workers=2") as job:
        job.says('rank 1 (process *) stands still at hanging.py:13: os.open("stuck", os.O_RDONLY)')
        job.says(f"rank 0 waits {wait}")
        job.release("stuck")
        job.ends(0)


@pytest.fixture
def node(tmp_path):
    """Yield a function that starts one of two nodes. Nodes with the same `machine` use the same shared memory."""

    def start(number, machine, *troubles):
        (folder := tmp_path / str(number)).mkdir()
        (room := Path(shared_memory, str(machine))).mkdir(exist_ok=True)
        nodes = ["--nnodes=2", f"--node-rank={number}", "--master-addr=127.0.0.1", f"--master-port={port}"]
        words = ["run", *nodes, "--run-dir=run", "--grace=1", "troubled.py", *troubles]
        return launched(folder, *words, program=with_forks_of_torchrun, GOSGD_SHM_DIR=str(room))

    with free_port() as port, tempfile.TemporaryDirectory(dir=root()) as shared_memory:
        yield start


@pytest.mark.slow
def test_unresponsive_host_is_reported_with_its_address(node):
    with node(0, 0, "fsdp", "stuck=3") as first, node(1, 1, "fsdp", "stuck=3") as second:
        first.says(f"stands still at {line('stuck')}")
        worker = int(re.search(rf"process (\d+)\) stands still at {line('stuck')}", first.output)[1])
        supervisor = int(Path(f"/proc/{worker}/stat").read_text().rpartition(")")[2].split()[1])
        os.kill(supervisor, signal.SIGSTOP)
        try:
            first.says(f"rank 1 on {socket.gethostname()} (127.0.0.1) does not answer")
        finally:
            os.kill(supervisor, signal.SIGCONT)
        second.release("stuck")
        first.ends(0)


@pytest.mark.slow
@pytest.mark.parametrize("machines", [1, 2])
@pytest.mark.in_ci("2")
def test_nodes_report_remote_ranks_and_all_stop_on_deadlock(node, machines):
    troubles = "stuck=3", "lone_reduce=6"
    with node(0, 0, *troubles) as first:
        first.says("it waits for the node with --node-rank 1 to connect to 127.0.0.1:")
        with node(1, machines - 1, *troubles) as second:
            host = f" on {socket.gethostname()} (127.0.0.1)" if machines > 1 else ""
            first.says(f"rank 1{host} (process *) stands still at {line('stuck')}")
            second.release("stuck")
            for job in (first, second):
                job.ends(1)
                job.says(f"rank 1 waits in all_reduce at {line('lone_reduce')}")
            assert "deadlock; the model is saved in" in first.output + second.output


def with_forks_of_torchrun(arguments):
    subprocess_handler.Popen = Fork
    return gosgd(arguments)


@pytest.mark.slow
@pytest.mark.gpu(devices=2, only="stand-in")
def test_gpu_wait_weight_drift_and_nan_loss_are_reported(tmp_path):
    troubles = "gpu read_from_busy_gpu=3 busy_gpu=6 drift=7 nan=12"
    with troubled(tmp_path, troubles, "--steps=equal", program=gosgd_with_forks) as job:
        job.says(f"rank 1 * waits for its GPU at {line('read_from_busy_gpu')}")
        job.says(f"rank 1 * waits for its GPU at {line('backward')}")
        job.ends(0)
        job.says("after 8 steps the weights of rank 1 differ")
        job.says("the loss of step 12 was nan on rank 1")


@pytest.mark.slow
@pytest.mark.gpu(devices=2, only="stand-in")
def test_rank_blocked_on_busy_gpu_during_load_balancing_is_reported_as_waiting_for_gpu(tmp_path):
    with troubled(tmp_path, "gpu busy_gpu=6", "--exchange=split=[3,1]", program=gosgd_with_forks) as job:
        job.says(f"rank 1 * waits for its GPU at {line('forward')}")
        job.ends(0)


def waiting(rank, number=20):
    place = SourceLocation(f"train.py:{number}", "loss.backward()")
    return RankState(rank=rank, activity=Activity.WAITS, place=place, wait=Wait("all_reduce"))


def test_hang_report_groups_ranks_by_source_line_with_outlier_first():
    odd = RankState(
        rank=17, pid=5, activity=Activity.STANDS, place=SourceLocation("data.py:3", "read()"), host="b (10.0.0.2)"
    )
    assert describe_locations([odd if rank == 17 else waiting(rank) for rank in range(64)]) == [
        "rank 17 on b (10.0.0.2) (process 5) stands still at data.py:3: read()",
        "ranks 0-16, 18-63 wait in all_reduce at train.py:20: loss.backward()",
    ]


def test_hang_report_for_64_ranks_is_truncated():
    lines = describe_locations([waiting(rank, rank) for rank in range(64)])
    assert (len(lines), lines[-1]) == (9, "56 more ranks are at other lines")


def test_invalid_hang_timeout_is_rejected(tmp_path):
    with troubled(tmp_path, "", GOSGD_HANG_S="soon") as job:
        job.ends(2)
        job.says("got GOSGD_HANG_S=soon, expected 1 or more seconds")
    assert not job.run.exists()
