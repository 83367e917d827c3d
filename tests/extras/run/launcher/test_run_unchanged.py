"""Unmodified DDP scripts with gossip: signals, joining workers and hosts, errors, and unusual but valid code."""

import json
import os
import signal
import textwrap

import pytest
import torch
from safetensors.torch import load_file
from support.commands import Command, environment
from support.hosts import why_no_nixl
from support.interpreters import torchrun
from support.remote_objects import until

needs_nixl = pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
GOSSIP = ["--exchange", "method=gosgd"]

SCRIPT = """
import json, os, signal, sys, time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
rank = dist.get_rank()
shared = Path(sys.argv[1])


def note(**values):
    with open(shared / "notes", "a") as file:
        file.write(json.dumps({{"pid": os.getpid(), "rank": rank, **values}}) + "\\n")


def once(name):
    is_first = not (shared / name).exists()
    (shared / name).touch()
    return is_first


def wait_for(name):
    while not (shared / name).exists():
        time.sleep(0.005)


def step(epoch, rows):
    note(epoch=epoch, rows=rows.tolist(), rate=optimizer.param_groups[0]["lr"])
    x = rows[:, None] / 200
    optimizer.zero_grad()
    (model(x) - 3 * x).square().mean().backward()
    optimizer.step()
    scheduler.step()
{during}


model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
optimizer = torch.optim.SGD(model.parameters(), 0.3)
{before}
sampler = DistributedSampler(range(200))
loader = DataLoader(range(200), 4, sampler=sampler)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 4 * len(loader))
for epoch in range(4):
    sampler.set_epoch(epoch)
    for rows in loader:
        step(epoch, rows)
    ranks = torch.tensor([1, rank])
    dist.all_reduce(ranks)
    note(ended=epoch, sum=ranks.tolist(), weight=model.module.weight.item())
{after}
if rank == 0:
    torch.save(model.module.weight.item(), "model.pt")
dist.destroy_process_group()
"""


def write_script(folder, before="", during="", after=""):
    during = textwrap.indent(textwrap.dedent(during), "    ")
    (folder / "train.py").write_text(SCRIPT.format(before=before, during=during, after=after))


def start(job, *options):
    return Command(job, ["run", "--workers", "2", *GOSSIP, *options, "train.py", str(job)], environment())


def run(job, *options, code=0, **parts):
    write_script(job, **parts)
    with start(job, *options) as process:
        _, error = process.communicate()
    assert process.returncode == code, error
    return error


def notes(folder, key):
    lines = (folder / "notes").read_text().splitlines(keepends=True) if (folder / "notes").exists() else []
    return [note for note in (json.loads(line) for line in lines if line.endswith("\n")) if key in note]


def rows_of(folder, epoch):
    return [row for note in notes(folder, "rows") if note["epoch"] == epoch for row in note["rows"]]


def check_saved_consensus(folder, shared):
    weights = {note["weight"] for note in notes(shared, "ended") if note["ended"] == 3}
    assert weights == {torch.load(folder / "model.pt")}
    assert weights.pop() == pytest.approx(3, abs=0.2)


@pytest.mark.slow
def test_without_restarts_the_survivor_takes_all_samples_and_rank_0_saves_in_the_end(job):
    during = "if rank == 0 and epoch == 1 and once('killed'):\n    os.kill(os.getpid(), signal.SIGKILL)"
    error = run(job, "--restarts", "0", during=during)
    assert "so the other workers continue without it" in error
    assert "all_reduce in epoch 2 lacks the contribution of rank 0" in error
    assert set(rows_of(job, 2)) == set(rows_of(job, 3)) == set(range(200))
    # The survivor's contribution is doubled to make up for the missing rank.
    assert {tuple(note["sum"]) for note in notes(job, "ended") if note["ended"] == 3} == {(2, 2)}
    check_saved_consensus(job, job)


@pytest.mark.slow
def test_a_stopped_worker_is_left_behind_and_catches_up(job):
    write_script(
        job,
        during="if rank == 1 and epoch == 1 and once('stopped'):\n    os.kill(os.getpid(), signal.SIGSTOP)\n"
        "if rank == 0 and epoch == 3:\n    wait_for('continued')",
    )
    with start(job) as process:
        until(lambda: rows_of(job, 3))
        os.kill(next(note["pid"] for note in notes(job, "rows") if note["rank"] == 1), signal.SIGCONT)
        (job / "continued").touch()
        assert process.wait() == 0, process.output(1)
        assert "lacks the contribution of rank 1" in process.output(1)
    assert set(rows_of(job, 2)) == set(range(200))
    check_saved_consensus(job, job)


@pytest.mark.slow
def test_a_job_continues_after_a_signal_where_it_was(job):
    write_script(job, during="if epoch == 2 and not (shared / 'again').exists():\n    time.sleep(0.2)")
    with start(job) as process:
        until(lambda: len(rows_of(job, 2)) > 24)
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 0, process.output(1)
        assert "needs the script to load" not in process.output(1)
    assert not (job / "model.pt").exists()
    (job / "notes").unlink()
    (job / "again").touch()
    with start(job, "--resume", "auto") as process:
        assert process.wait() == 0, process.output(1)
    assert len(rows_of(job, 0) + rows_of(job, 1)) <= 16  # one batch per rank and epoch, whose update is dropped
    assert len(rows_of(job, 2)) < 200
    assert sorted(rows_of(job, 3)) == list(range(200))
    assert notes(job, "ended")[0]["weight"] > 2  # training resumed from the checkpoint's weights
    assert min(note["rate"] for note in notes(job, "rows")) < 0.02
    check_saved_consensus(job, job)


GUEST = """
if os.environ.get("GUEST") and epoch == 1:
    once(f"guest-{len(list(shared.glob('guest-*')))}")
elif epoch == 1:
    once("begun")
    (shared / "guest-3").exists() or time.sleep(3)
"""


@pytest.mark.nightly
@pytest.mark.slow
def test_a_worker_that_joins_takes_samples_and_saves_nothing(job):
    write_script(job, during=GUEST)
    with start(job) as first:
        until(lambda: (job / "begun").exists())
        with Command(job / "runs", ["run", "--join", "train"], environment() | {"GUEST": "1"}) as second:
            assert second.wait() == 0, second.output(1)
        assert first.wait() == 0, first.output(1)
    assert (job / "guest-3").exists()
    assert set(rows_of(job, 1)) == set(range(200))
    assert len(rows_of(job, 1)) <= 204
    assert {tuple(note["sum"]) for note in notes(job, "ended")} == {(2, 1)}
    check_saved_consensus(job, job)


@pytest.mark.slow
@needs_nixl
def test_a_host_that_joins_takes_samples(tmp_path, host, address):
    a, b = host("a"), host("b")
    for one in (a, b):
        write_script(one.folder, before="os.environ['GUEST'] = 'yes' * (Path.cwd().name == 'b')", during=GUEST)
    a.start("run", "--listen", address, "--workers", "2", "train.py", str(tmp_path))
    a.wait_until(lambda: (tmp_path / "begun").exists())
    b.start("run", "--join", address)
    a.ends()
    b.ends()
    assert (tmp_path / "guest-3").exists()
    assert set(rows_of(tmp_path, 1)) == set(range(200))
    check_saved_consensus(a.folder, tmp_path)
    assert (b.folder / "runs/train/checkpoints/consensus.safetensors").exists()


@pytest.mark.slow
@needs_nixl
@pytest.mark.parametrize("victim", [None, 0])
@pytest.mark.in_ci("0")
def test_two_hosts_under_torchrun_share_samples_collectives_and_the_consensus(job, host, address, victim):
    write_script(job, during=f"if rank == {victim} and epoch == 1 and once('killed'):\n    os.kill(os.getpid(), 9)")

    def start_node(node):
        options = ["--nnodes=2", f"--node-rank={node}", "--master-addr=127.0.0.1", f"--master-port={address[10:]}"]
        variables = {"GOSGD_SHM_DIR": str(host(f"node-{node}").room), "UCX_TLS": "tcp"}
        words = [*options, "-m", "gosgd", "run", *GOSSIP, "train.py", str(job)]
        return Command(job, words, environment() | variables, torchrun)

    with start_node(0) as first, start_node(1) as second:
        assert [first.wait(), second.wait()] == [0, 0], first.output(1) + second.output(1)
    assert set(rows_of(job, 3)) == set(range(200))
    assert notes(job, "ended")[-1]["sum"] == [2, 1]
    check_saved_consensus(job, job)


@pytest.mark.slow
def test_the_run_directory_has_the_consensus_although_the_script_converts_and_exports_its_model(job):
    """With rho=1 and a low learning rate, a late message is more likely to carry weights that differ."""
    export = "torch.jit.script(model.module)\n" if hasattr(torch.jit, "script") else ""  # torch 2.16 has no TorchScript
    before, after = "optimizer.param_groups[0]['lr'] = 0.01", f"{export}model.module.double()"
    run(job, "--exchange", "rho=1", before=before, after=after)
    vector = load_file(job / "runs/train/checkpoints/consensus.safetensors")["vector"]
    assert vector[0].item() == torch.load("model.pt")


@pytest.mark.slow
def test_weights_that_the_script_loads_between_epochs_stay(job):
    """The script loads weights 40 times, because a message with the old weights is only sometimes in flight."""
    after = """
optimizer.param_groups[0]["lr"] = 0.0
for weight in range(40):
    model.module.load_state_dict({"weight": torch.tensor([[float(weight)]])})
    for rows in loader:
        model(rows[:, None] / 200).sum().backward()
        optimizer.step()
    note(loaded=weight, found=model.module.weight.item())
"""
    run(job, "--exchange", "rho=1", after=after)
    assert [note for note in notes(job, "loaded") if abs(note["found"] - note["loaded"]) > 1e-4] == []


@pytest.mark.slow
def test_a_loop_without_an_optimizer_exchanges_too(job):
    before = """
for step in range(30):
    model.zero_grad()
    (model(torch.ones(1)) - 2 * rank).square().sum().backward()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter -= 0.01 * parameter.grad
note(output=model.module.state_dict()["weight"].item())
sys.exit()
"""
    run(job, before=before)
    assert len({note["output"] for note in notes(job, "output")}) == 1
    assert json.loads((job / "runs/train/final/summary.json").read_text())["steps"] >= 29


def test_a_script_that_does_not_train_runs_as_under_torchrun(job):
    run(job, before="dist.barrier()\nnote(evaluated=True)\nsys.exit()")
    assert len(notes(job, "evaluated")) == 2


@pytest.mark.slow
def test_an_error_of_one_rank_after_the_training_ends_the_job(job):
    error = run(job, code=1, after="assert rank == 1, 'cannot save'")
    assert error.count("AssertionError: cannot save") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "message"),
    [
        (
            {"before": "import torch.distributed.optim as o; o.ZeroRedundancyOptimizer(model.parameters(), None)"},
            "the script uses ZeroRedundancyOptimizer across workers",
        ),
        (
            {"before": "optimizer.register_step_pre_hook(lambda *_: dist.broadcast(model.module.weight.data, 0))"},
            "the optimizer SGD calls torch.distributed.broadcast in its step",
        ),
        ({"before": "dist.all_reduce(torch.ones(1)) if rank else dist.barrier()"}, "must call the same collective"),
        (
            {
                "during": "if rank == 0 and scheduler.last_epoch >= 17 and once('late'):\n    dist.broadcast(x, 0)\n"
                "if rank == 1:\n    once('first') or wait_for('late')"
            },
            "calls torch.distributed.broadcast between its steps, but fast workers have taken more steps",
        ),
    ],
    ids=["ZeRO", "distributed optimizer", "different operations", "late broadcast"],
)
def test_what_would_differ_from_ddp_ends_the_job(job, parts, message):
    assert message in run(job, code=2, **parts)
    assert not (job / "model.pt").exists()


def test_a_message_beside_a_progress_bar_reaches_the_terminal(job):
    before = "from tqdm import tqdm\nfor _ in tqdm(range(1)):\n    print('accuracy 0.9', file=sys.stderr)\nsys.exit()"
    assert run(job, before=before).splitlines() == ["accuracy 0.9"]


@pytest.mark.slow
def test_all_ranks_have_the_same_moving_average_after_an_epoch(job):
    before = "average = torch.optim.swa_utils.AveragedModel(model.module)"
    run(
        job,
        before=before,
        during="average.update_parameters(model.module)",
        after="note(mean=average.module.weight.item())",
    )
    (mean,) = {note["mean"] for note in notes(job, "mean")}
    assert 2 < mean < torch.load("model.pt")


@pytest.mark.slow
def test_a_restarted_script_can_repeat_its_links_and_copies_and_continues_its_log(job):
    before = "import shutil\nlog = open('log', 'w') if rank == 0 else None"
    during = """
        if rank == 0 and once(f"saved-{os.getpid()}-{epoch}"):
            print(epoch, file=log, flush=True)
            with open("table", "a") as table:
                print(epoch, file=table)
            Path("draft").write_text(str(os.getpid()))
            os.replace("draft", "last")
            Path("link").unlink(missing_ok=True)
            os.link("last", "link")
            shutil.copy2("link", f"copy-{epoch}")
        if rank == 0 and epoch == 2 and scheduler.last_epoch > 50 and once("killed"):
            os.kill(os.getpid(), signal.SIGKILL)
        if rank == 1 and epoch == 2:
            wait_for("killed")  # otherwise it may take the batches of rank 0
    """
    error = run(job, before=before, during=during)
    assert error.count("restart") == 1
    first, second = dict.fromkeys(str(note["pid"]) for note in notes(job, "rows") if note["rank"] == 0)
    assert [(job / f"copy-{epoch}").read_text() for epoch in (0, 1, 3)] == [first, first, second]
    for name in ("log", "table"):
        # Epoch 2 runs before and after the restart.
        assert (job / name).read_text().split() == ["0", "1", "2", "2", "3"]


@pytest.mark.slow
def test_a_rank_that_leaves_its_loop_early_warns_if_the_user_has_insisted(job):
    before = """
for rows in DataLoader(range(200), 4, sampler=DistributedSampler(range(200), shuffle=False)):
    model(rows[:, None] / 200).sum().backward()
    optimizer.step()
    if rows[0] > 30:
        break
dist.barrier()
sys.exit()
"""
    assert "has left its training loop before the end of epoch 0" in run(job, "--steps", "by-speed", before=before)


@pytest.mark.slow
def test_a_script_that_resumes_after_its_last_epoch_saves_the_model_of_the_job(job):
    before = """
if Path("snapshot.pt").exists():
    model.load_state_dict(torch.load("snapshot.pt"))
    torch.save(model.module.weight.item(), "model.pt")
    sys.exit()
"""
    after = "if rank == 0:\n    torch.save(model.state_dict(), 'snapshot.pt')\n    os.kill(os.getpid(), signal.SIGKILL)"
    run(job, before=before, after=after)
    check_saved_consensus(job, job)
    assert json.loads((job / "runs/train/final/summary.json").read_text())["steps"] == 100


@pytest.mark.slow
def test_a_model_that_is_added_to_a_running_training_is_exchanged(job):
    after = """
first = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD([*first.parameters(), *model.parameters()], 0.001)
for rows in loader:
    optimizer.zero_grad()
    (model(first(rows[:, None] / 200)) - rank).square().mean().backward()
    optimizer.step()
note(added=first.module.weight.item())
"""
    run(job, after=after)
    assert len({note["added"] for note in notes(job, "added")}) == 1


@pytest.mark.slow
def test_the_error_of_a_worker_that_is_restarted_reaches_the_terminal(job):
    error = run(job, during="if rank == 1 and epoch == 1 and once('raised'):\n    raise KeyError('of the user')")
    assert error.count("KeyError: 'of the user'") == error.count("restart 1 of") == 1
    assert "mass" not in error and "samples/s" not in error  # the job has no values for these metrics


@pytest.mark.slow
def test_a_restarted_script_returns_to_the_folder_that_it_has_named_by_its_start(job):
    before = "folder = Path(f'outputs/{rank}-{os.getpid()}')\nfolder.mkdir(parents=True)\nos.chdir(folder)"
    during = "Path('first').touch() if epoch == 0 else None\n"
    during += "if rank == 0 and epoch == 2 and once('killed'):\n    os.kill(os.getpid(), signal.SIGKILL)"
    run(job, before=before, during=during)
    first = next(note["pid"] for note in notes(job, "rows") if note["rank"] == 0)
    assert list(job.glob("outputs/*/model.pt")) == [job / f"outputs/0-{first}/model.pt"]


@pytest.mark.slow
def test_a_worker_that_is_refused_for_another_model_overwrites_no_file(job):
    before = """
if os.environ.get("GUEST"):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
torch.save(bool(os.environ.get("GUEST")), "written.pt")
"""
    write_script(job, before=before, during="if epoch == 1:\n    once('begun')\n    wait_for('refused')")
    with start(job, "--workers", "1") as first:
        until(lambda: (job / "begun").exists())
        with Command(job, ["run", "--join", "runs/train"], environment() | {"GUEST": "1"}) as second:
            code = second.wait()
        (job / "refused").touch()
        assert first.wait() == 0, first.output(1)
    assert code == 2
    assert torch.load(job / "written.pt") is False


@pytest.mark.slow
def test_a_signal_ends_a_job_in_order_although_its_steps_gather(job):
    during = "dist.all_gather([x.clone(), x.clone()], x)\ntime.sleep(0.02 * (1 + rank))"
    write_script(job, during=during + "\nif epoch == 3:\n    time.sleep(1)")
    with start(job) as process:
        until(lambda: rows_of(job, 1))
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 0, process.output(1)
        assert "--resume auto needs the script to load a checkpoint of its own" in process.output(1)
    assert json.loads((job / "runs/train/final/summary.json").read_text())["interrupted"]
    with start(job, "--resume", "auto") as process:
        assert process.wait() == 2
        assert "training would restart from step 0" in process.output(1)
