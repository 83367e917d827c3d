"""`gosgd run` with custom training loops that use gosgd's API."""

import json
import signal
import textwrap

import pytest
import torch
from support.commands import Command, environment
from support.interpreters import python
from support.ports import free_port
from support.remote_objects import until
from support.run_files import lines

from gosgd.launch.cli.main import main as command_line

LOOP = """
import os, signal, sys, time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import gosgd

RANK = int(os.environ["RANK"])


def die_once(name):
    if not Path(name).exists():
        Path(name).touch()
        os.kill(os.getpid(), signal.SIGKILL)


{before}
data = torch.arange(400.0)[:, None] / 400
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with gosgd.attach(model, optimizer, rho=0.5) as exchange:
    sampler = gosgd.JobSampler(data, exchange, 4)
    loader = DataLoader(data, batch_sampler=sampler)
    for epoch in range({epochs}):
        for x in loader:
            optimizer.zero_grad()
            (model(x) - 3 * x).square().mean().backward()
            optimizer.step()
{during}
{after}
torch.save((model.weight.item(), exchange.me.generation), f"worker-{{RANK}}.pt")
if exchange.holds_consensus:
    torch.save(model.weight.item(), "model.pt")
    print("saved by the script")
"""


def start(folder, *options, before="", during="", after="", epochs=2):
    during = textwrap.indent(textwrap.dedent(during), " " * 12)
    (folder / "train.py").write_text(LOOP.format(before=before, during=during, after=after, epochs=epochs))
    return Command(folder, ["run", "--workers", "2", "--log-every", "10", *options, "train.py"], environment())


def run(folder, *options, **parts):
    with start(folder, *options, **parts) as process:
        out, error = process.communicate()
    return process.returncode, out, error


APART = """
import torch

import gosgd

model = torch.nn.ParameterList([torch.zeros(1)])
with gosgd.build("gosgd", model, rho=0) as exchange:
    exchange.start()
    for step in range(6):
        exchange.snapshots.publish_regularly(step < 2)
        model[0].data += exchange.me.rank
        exchange.step()
"""


@pytest.mark.slow
def test_the_summary_has_the_consensus_error_of_the_last_weights(job):
    (job / "train.py").write_text(APART)
    with Command(job, ["run", "--workers", "2", "--run-dir", "run", "train.py"], environment()) as process:
        assert process.wait() == 0, process.output(1)
    assert json.loads((job / "run/final/summary.json").read_text())["consensus_error"] == pytest.approx(2 * 3**2)


KILLED_AT_THE_END = """
import os, signal, time
from pathlib import Path

import torch

import gosgd

model = torch.nn.ParameterList([torch.zeros(1)])
Path(f"pid-{os.environ['RANK']}").write_text(str(os.getpid()))
with gosgd.build("gosgd", model, rho=0) as exchange:
    exchange.start()
    exchange.step()
    if exchange.me.rank == 0:
        peer = exchange.view.newest(1)
        while not exchange.view.status(peer).finished:
            time.sleep(0.01)
        os.kill(int(Path("pid-1").read_text()), signal.SIGKILL)
        while not exchange.view.dead(peer):
            time.sleep(0.01)
if exchange.holds_consensus:
    torch.save(model.state_dict(), "model.pt")
"""


@pytest.mark.slow
def test_a_script_saves_a_model_that_lacks_a_finished_worker_and_the_job_fails(job):
    (job / "train.py").write_text(KILLED_AT_THE_END)
    words = ["run", "--workers", "2", "--restarts", "0", "--run-dir", "run", "train.py"]
    with Command(job, words, environment()) as process:
        assert process.wait() == 2, process.output(1)
        assert "incomplete_final_model" in process.output(1)
    assert (job / "model.pt").exists()
    assert json.loads((job / "run/final/summary.json").read_text())["missing_workers"] == [1]


@pytest.mark.slow
def test_without_a_launcher_close_raises_if_the_consensus_lacks_a_finished_worker(job):
    (job / "train.py").write_text(KILLED_AT_THE_END)
    with free_port() as port:
        shared = environment() | {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        first, second = (
            Command(job, ["train.py"], shared | {"RANK": rank, "LOCAL_RANK": rank}, python) for rank in "01"
        )
        with first, second:
            assert "add incomplete_final_model to run.allow" in first.communicate()[1]
    assert first.returncode == 1
    assert not (job / "model.pt").exists()


@pytest.mark.usefixtures("few_plots")
def test_a_killed_first_worker_returns_and_all_end_with_the_saved_consensus(job):
    during = """
        if exchange.me == (0, 0) and exchange.steps == 5:
            die_once("killed")
        if exchange.me == (0, 1):
            Path("returned").touch()
        while exchange.me == (1, 0) and exchange.steps == 20 and not Path("returned").exists():
            exchange.answer()
            time.sleep(0.005)
    """
    code, out, error = run(job, during=during, epochs=6)
    assert code == 0, error
    assert "saved by the script" in out
    assert "worker 0 was killed by SIGKILL" in error
    saved = torch.load("model.pt")
    assert saved == pytest.approx(3, abs=0.3)
    assert [torch.load(f"worker-{rank}.pt") for rank in (0, 1)] == [(saved, 1), (saved, 0)]
    assert [event["event"] for event in lines(job / "runs/train/events.jsonl")] == ["failure", "restart"]
    assert json.loads((job / "runs/train/final/summary.json").read_text())["steps"] in (300, 301)
    assert lines(job / "runs/train/workers/1/metrics.jsonl")[-1]["exchange"]["sent"] > 0
    assert command_line(["report", "runs/train"]) == 0
    assert "script train.py" in (job / "runs/train/report.html").read_text()


@pytest.mark.slow
def test_the_model_is_saved_although_its_holder_dies_after_the_training(job):
    code, _, error = run(job, after="if exchange.holds_consensus:\n    die_once('killed')")
    assert code == 0, error
    assert torch.load("model.pt") == torch.load("worker-1.pt")[0]


@pytest.mark.slow
def test_a_signal_saves_the_consensus_and_a_resumed_job_continues_from_it(job):
    during = "Path(f'step-{RANK}').touch() if exchange.steps > 3 else None; time.sleep(0.005)"
    with start(job, during=during, epochs=10**6) as process:
        until(lambda: (job / "step-0").exists() and (job / "step-1").exists())
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 0, process.output(1)
    assert not (job / "model.pt").exists()
    stopped = json.loads((job / "runs/train/final/summary.json").read_text())
    assert stopped["interrupted"]

    during = "Path(f'first-{RANK}').exists() or Path(f'first-{RANK}').write_text(str(exchange.counter.job_step))"
    code, _, error = run(job, "--resume", "auto", during=during, epochs=stopped["steps"] // 50 + 2)
    assert code == 0, error
    assert min(int(path.read_text()) for path in job.glob("first-*")) >= stopped["steps"]


@pytest.mark.slow
def test_a_worker_joins_the_job_of_a_script(job):
    during = """
        Path(f"step-{RANK}").touch()
        while RANK < 2 and exchange.steps == 5 and not Path("step-2").exists():
            exchange.answer()
            time.sleep(0.005)
    """
    with start(job, during=during) as first:
        until(lambda: (job / "step-0").exists())
        with Command(job / "runs", ["run", "--join", "train"], environment()) as second:
            assert second.wait() == 0, second.output(1)
        assert first.wait() == 0, first.output(1)
    assert torch.load("worker-2.pt")[0] == torch.load("model.pt")


@pytest.mark.slow
def test_a_script_for_torchrun_finds_its_rank_and_its_barriers_wait(job):
    before = """
dist.init_process_group("nccl")
assert (dist.get_rank(), dist.get_world_size()) == (RANK, 2)
if RANK == 0:
    time.sleep(0.3)
    Path("downloaded").touch()
dist.barrier()
assert Path("downloaded").exists()
"""
    after = """
if dist.get_rank() == 0:
    assert exchange.holds_consensus
    time.sleep(0.3)
    Path("uploaded").touch()
dist.barrier()
assert Path("uploaded").exists()
dist.destroy_process_group()
"""
    code, _, error = run(job, before=before, after=after)
    assert code == 0, error


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "expected_code", "message"),
    [
        (
            {"before": "torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step(); sys.exit()"},
            2,
            "train.py, which never synchronizes its model; expected a model in DistributedDataParallel",
        ),
        ({"before": "raise KeyError('of the user')"}, 1, "the script has failed in every worker"),
        ({"after": "raise KeyError('of the user')"}, 1, "the script has failed after the training"),
        (
            {"before": "dist.init_process_group('gloo')", "during": "dist.broadcast(x, 0)"},
            2,
            "the loop calls torch.distributed.broadcast between its steps, but fast workers have taken more steps",
        ),
        (
            {"before": "gosgd.build('persyn', torch.nn.Linear(1, 1), tau=2)"},
            2,
            "persyn under gosgd run, expected async_diloco, gosgd or p2p",
        ),
    ],
)
def test_a_faulty_script_ends_with_one_message(job, parts, expected_code, message):
    code, _, error = run(job, **parts)
    assert (code, error.count(message)) == (expected_code, 1), error
    assert error.count("Traceback") == error.count("KeyError: 'of the user'") == (expected_code == 1)


@pytest.mark.slow
def test_workers_with_the_same_samples_get_a_warning(job):
    code, _, error = run(job, before="DataLoader = lambda data, batch_sampler: data.split(40)")
    assert code == 0, error
    assert error.count("two workers begin with the same batch") == 1


@pytest.mark.parametrize(
    ("words", "message"),
    [(["absent.py"], "got the script absent.py"), (["-m", "absent"], "-m: got absent"), ([], "required: SCRIPT")],
)
def test_a_missing_program_is_refused_before_anything_is_written(job, words, message):
    with Command(job, ["run", *words], environment()) as process:
        assert process.wait() == 2
        assert message in process.output(1)
    assert not (job / "runs").exists()


EARLY_STOPPING = """
import time

import torch

import gosgd

data = torch.arange(400.0)[:, None] / 400
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
with gosgd.attach(model, optimizer, rho=0.5) as exchange:
    loader = torch.utils.data.DataLoader(data, batch_sampler=gosgd.JobSampler(data, exchange, 4))
    for epoch in range(30):
        for x in loader:
            optimizer.zero_grad()
            (model(x) - 3 * x).square().mean().backward()
            optimizer.step()
        print("worker", exchange.job.rank, "epoch", epoch, "rate", optimizer.param_groups[0]["lr"])
        while exchange.job.rank == 1 and epoch == 2 and not exchange.view.is_ending():
            time.sleep(0.005)  # until worker 0 has left
        if exchange.evaluates():
            print("evaluated by", exchange.job.rank)
            plateau.step(1.0)
            if epoch == 2:
                break
"""


@pytest.mark.slow
def test_the_worker_that_evaluates_sets_the_learning_rate_and_the_end_for_all(job):
    (job / "train.py").write_text(EARLY_STOPPING)
    with Command(job, ["run", "--workers", "2", "train.py"], environment()) as process:
        out, error = process.communicate()
    assert process.returncode == 0, error
    assert (out.count("evaluated by 0"), out.count("evaluated by 1")) == (3, 0)
    assert "worker 1 epoch 2 rate 0.05" in out
    assert "epoch 3" not in out


@pytest.mark.slow
def test_a_script_logs_how_long_it_waits_for_another_rank(job):
    during = """
        if exchange.steps == 5:
            if not torch.distributed.is_initialized():
                torch.distributed.init_process_group("gloo")
            torch.distributed.barrier()
    """
    code, _, error = run(job, during=during)
    assert code == 0, error
    logs = [lines(job / f"runs/train/workers/{rank}/metrics.jsonl") for rank in (0, 1)]
    assert any(log[-1]["exchange"]["waited_s"] > 0 for log in logs)
