"""If a run has no final model, loading it gives the weighted average of the workers' newest checkpoints."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from observed_saves import Network
from safetensors.torch import load_file
from support.commands import main
from support.single_worker import train
from support.small_checkpoints import ABOUT, path_of, state
from support.tiny_pretrained import TEXTS, make_model
from torch import nn

import gosgd
from gosgd.launch.experiments.report.page import render_html
from gosgd.launch.experiments.report.run_reader import read_all
from gosgd.trainers.checkpoints.file_format import to_tensor_file
from gosgd.trainers.checkpoints.selection import load_for_consensus
from gosgd.utils.errors import UserError

MODEL = "model={name: 'observed_saves:Network'}"
GOSSIP = "exchange={method: gosgd, rho: 0.6, blocks: 3}"
SIMULATED = "simulate={step_time: [1, 1.3, 1.7], latency: 2s}"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(Path(__file__).with_name("observed_saves.py"), tmp_path)


def remove_final_model():
    final = load_file(next(Path("run/final").glob("*model.safetensors")))
    shutil.rmtree("run/final")
    return final


def train_workers(*overrides):
    small = ["train={steps: 14}", "optimizer={name: sgd, lr: 0.1}", "run={workers: 3, dir: run, tensorboard: false}"]
    assert main(["train", "digits", MODEL, *small, *overrides]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        pytest.param(
            [SIMULATED, "model.dtype=bfloat16", "run.allow=low_precision_weights", "train.channels_last=true"],
            id="bf16",
        ),
        pytest.param(
            [SIMULATED, "model.head_dtype=float64", "run.allow=unexchanged_tensors", "train.channels_last=true"],
            id="mixed",
        ),
        pytest.param([SIMULATED, "regularizers=[{name: reve}]"], id="regularizer"),
        pytest.param(["train.shard=2", "run.workers=2"], id="sharded"),
    ],
)
@pytest.mark.in_ci("bf16", "mixed", "sharded")
def test_the_model_is_the_float64_mean_weighted_by_the_mass_of_each_block(overrides, caplog):
    train_workers(GOSSIP, *overrides)
    remove_final_model()
    seen = [torch.load(path) for path in sorted(Path().glob("seen-*"))]
    if SIMULATED in overrides:
        masses = torch.stack([one["masses"] for one in seen])
        assert (masses / masses.sum(0)).std(1).max() > 0.05
    for name, found in gosgd.open_run("run").load_model().state_dict().items():
        expected = seen[0]["weights"][name]
        if "running" in name and found.dtype != seen[0]["weights"]["head.bias"].dtype:
            pass  # buffers of another dtype are not exchanged
        elif found.is_floating_point():
            masses = torch.stack([one["masses"][one["labels"][name].long()] for one in seen])
            values = torch.stack([one["weights"][name].double() for one in seen])
            expected = (masses * values).sum(0) / masses.sum(0)
        one_rounding = torch.finfo(found.dtype).eps / 2 if found.is_floating_point() else 0
        torch.testing.assert_close(found.double(), expected.double(), rtol=1.001 * one_rounding, atol=1e-15)
    assert ", ".join(f"worker {rank} at step {one['step']}" for rank, one in enumerate(seen)) in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("method", ["persyn, tau: 5", "diloco, tau: 5, compress: int4", "downpour", "easgd", "none"])
@pytest.mark.in_ci("persyn*")
def test_the_model_equals_the_final_one_with_the_chosen_personal_layers(method):
    is_personal = method.startswith("persyn")
    train_workers(
        "model={name: mlp}", f"exchange={{method: {method}}}", *["exchange.local=['head.classifier.*']"] * is_personal
    )
    run, workers = gosgd.open_run("run"), [None, 2] if is_personal else [None]
    expected = [run.load_model(worker=worker).state_dict() for worker in workers]
    remove_final_model()
    torch.testing.assert_close([run.load_model(worker=worker).state_dict() for worker in workers], expected)


@pytest.mark.parametrize("freeze", ["[]", "[body]"])
def test_evaluate_and_init_from_use_the_checkpoints(freeze, caplog):
    loss = train("digits", MODEL, f"train.freeze={freeze}").summary["loss"]
    final = remove_final_model()
    run = gosgd.open_run(Path("run").rename("first"))
    assert run.evaluate()["loss"] == loss
    assert "checkpoints of worker 0 at step 3" in caplog.text
    torch.testing.assert_close(dict(run.load_model(model=Network()).state_dict()), final, rtol=0, atol=0)
    second = train("digits", MODEL, "seed=1", "train.init_from=first")
    assert second.metrics[0]["test_loss"] == loss


@pytest.mark.slow
def test_a_layer_that_was_unfrozen_is_averaged_and_extra_state_is_restored():
    train_workers("model={name: 'observed_saves:Unfreezing'}", "exchange={method: gosgd, rho: 0}", "train.stop=each")
    remove_final_model()
    model = gosgd.open_run("run").load_model()
    heads = torch.stack([torch.load(f"seen-{rank}.pt")["weights"]["head.weight"] for rank in range(3)])
    assert heads.std(0).max() > 0.001
    torch.testing.assert_close(model.head.weight, heads.mean(0))
    assert model.calls >= 14


def test_the_training_data_is_not_needed():
    Path("rows.csv").write_text("x,y\n" + "".join(f"{x},{3 * x + 100}\n" for x in range(50)))
    run = train("digits", "data={name: table, path: rows.csv}", "model={name: mlp}", "task={name: regression}")
    expected = run.load_model()(run.preprocess([{"x": 7}]))
    remove_final_model()
    Path("rows.csv").unlink()
    assert run.load_model()(run.preprocess([{"x": 7}])) == expected
    with pytest.raises(UserError, match="does not hold this model's weights"):
        run.load_model(model=nn.Linear(1, 1))


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("lora", ["null", "{rank: 2}"])
def test_a_pretrained_language_model_is_loaded(lora):
    make_model(Path("base"))
    Path("text.txt").write_text("\n\n".join(TEXTS * 5))
    job = (
        "gpt",
        "data={name: text, path: text.txt, context: 8}",
        f"model={{name: pretrained, path: base, lora: {lora}}}",
    )
    loss = train(*job).summary["loss"]
    remove_final_model()
    assert gosgd.open_run(Path("run").rename("first")).evaluate()["loss"] == pytest.approx(loss)
    assert train(*job, "train.init_from=first").metrics[0]["test_loss"] == pytest.approx(loss)


def test_changed_frozen_weights_are_rejected():
    torch.save(Network().state_dict(), "initial.pt")
    run = train("digits", MODEL, "seed=5", "train.init_from=initial.pt", "train.freeze=[body]")
    torch.testing.assert_close(remove_final_model(), dict(run.load_model().state_dict()), rtol=0, atol=0)
    torch.save(Network().state_dict(), "initial.pt")
    with pytest.raises(UserError, match="got checkpoints of another model"):
        run.load_model()


@pytest.mark.slow
def test_the_final_model_of_an_earlier_job_is_not_used(capsys):
    run = train("digits", "model={name: mlp}", "run.dir=run")
    shutil.copytree("run/final", "earlier")
    assert main(["train", "run/config.resolved.yaml", "train.steps=6", "--resume", "auto"]) == 0
    final = remove_final_model()
    Path("earlier").rename("run/final")
    assert main(["validate", "digits", "model={name: mlp}", "train.init_from=run", "train.keep_encoding=true"]) == 0
    assert "checkpoints of worker 0 at step 6" in capsys.readouterr().err
    torch.testing.assert_close(dict(run.load_model().state_dict()), final, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("method", "steps", "damaged", "expected"),
    [
        ("gosgd", [[90, 100], [90, 98], [20]], [], {0: 100, 1: 98}),
        ("gosgd", [[90, 100], [90, 98]], [(0, 100)], {0: 90, 1: 98}),
        ("gosgd", [[100], [20]], [(0, 100)], {1: 20}),
        ("gosgd", [[100]], [(0, 100)], {}),
        ("persyn", [[90, 100], [90, 100]], [], {0: 100, 1: 100}),
        ("persyn", [[90, 100], [90, 100]], [(1, 100)], {0: 90, 1: 90}),
        ("balanced_sync", [[99], [100]], [], {1: 100}),
    ],
)
def test_stale_and_damaged_checkpoints_are_left_out(tmp_path, method, steps, damaged, expected):
    for rank, step in [(rank, step) for rank, saved in enumerate(steps) for step in saved]:
        about, path = (
            replace(ABOUT, method=method, worker=rank, step=step, job_step=step),
            path_of(tmp_path, rank, step),
        )
        to_tensor_file(about, state() | {"exchange": {} if method == "persyn" else {"job_step": step}}).write(path)
        if (rank, step) in damaged:
            path.write_bytes(path.read_bytes()[:-1] + b"1")
    assert {about.worker: about.step for about, _ in load_for_consensus(tmp_path, 10)} == expected


@pytest.mark.parametrize(("grace_s", "warnings"), [(1e-6, 1), (1e6, 0)])
def test_a_job_warns_once_if_saving_takes_too_long(grace_s, warnings, caplog):
    train("digits", MODEL, f"run.grace_s={grace_s:f}", "run.checkpoint_every=1")
    assert caplog.text.count("may leave none within run.grace_s") == warnings


DYING = """\
import os, signal, time
from pathlib import Path
from observed_saves import Network as Observed
from gosgd.trainers.worker.shutdown import Shutdown

def Network(unreadable):
    if os.environ.get("RANK") == "2":
        def die(self, *arguments):
            view = self._exchange.view
            while not all(view.status(one).finished for one in view.members() if one.rank < 2):
                time.sleep(0.01)
            for rank in unreadable:
                next(Path(f"run/checkpoints/worker-{rank}").glob("step-*14.*")).unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        Shutdown.leave = die
    return Observed()
"""


@pytest.mark.slow
@pytest.mark.parametrize("unreadable", [[], [1], [2]], ids=["all", "only_its_own", "only_an_older_one"])
def test_a_final_model_without_a_worker_is_repaired_or_marked(unreadable):
    Path("dying.py").write_text(DYING)
    model = f"model={{name: 'dying:Network', unreadable: {unreadable}}}"
    train_workers(model, "exchange={method: gosgd, rho: 0}", "train.stop=each", "run.checkpoint_every=5")
    ranks, key = ([0, 1], "missing_workers") if 2 in unreadable else ([0, 1, 2], "repaired_workers")
    expected = torch.stack([torch.load(f"seen-{rank}.pt")["weights"]["head.weight"] for rank in ranks]).mean(0)
    torch.testing.assert_close(load_file("run/final/model.safetensors")["head.weight"], expected)
    assert json.loads(Path("run/final/summary.json").read_text())[key] == [2]
    note = "lacks the last weights of workers [2]" if 2 in unreadable else "workers [2] from their checkpoints"
    assert note in render_html(read_all([Path("run")]), [])


UNHEARD = """\
import os, signal, time
from pathlib import Path
from observed_saves import Network as Observed
from gosgd.gossip.methods.gosgd import GoSGD

def die(self, timeout_s):
    Path("run/checkpoints/worker-2").rename("other_host")
    os.kill(os.getpid(), signal.SIGKILL)

def outlive(self, timeout_s, leave=GoSGD._leave):
    # Otherwise both could hand their weights to worker 2 first, which would be restarted to write the final model.
    while not Path("other_host").exists():
        time.sleep(0.01)
    return leave(self, timeout_s)

def Network():
    if "RANK" in os.environ and not Path("other_host").exists():
        GoSGD._leave = die if os.environ["RANK"] == "2" else outlive
    return Observed()
"""


@pytest.mark.slow
def test_a_final_model_without_a_finished_worker_fails_the_job_and_a_resume_completes_it(capfd):
    Path("unheard.py").write_text(UNHEARD)
    job = ["train", "digits", "model={name: 'unheard:Network'}", "exchange={method: gosgd, rho: 0}"]
    job += ["train={steps: 14, stop: each}", "run={workers: 3, dir: run, tensorboard: false}"]
    assert main(job) == 2
    assert "workers [2] have finished training, but their last weights have not arrived" in capfd.readouterr().err
    assert json.loads(Path("run/final/summary.json").read_text())["missing_workers"] == [2]

    expected = torch.stack([torch.load(f"seen-{rank}.pt")["weights"]["head.weight"] for rank in range(3)]).mean(0)
    shutil.copytree("other_host", "run/checkpoints/worker-2", dirs_exist_ok=True)
    shutil.rmtree("run/final")
    assert main([*job, "--resume", "auto"]) == 0
    torch.testing.assert_close(load_file("run/final/model.safetensors")["head.weight"], expected)
