"""A mistake in a loop or its settings raises an error that suggests a fix, instead of a wrong result or a hang."""

from pathlib import Path

import pytest
from support.commands import main
from support.loop_jobs import SIMULATED, summary

from gosgd.configs import load
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import ConfigError

ALONE, PERSYN, GOSGD = ["run.workers=1"], ["exchange={method: persyn, tau: 3}"], ["exchange.method=gosgd", SIMULATED]
MISTAKES = {
    "bypass": ([], "call the module that `model = worker.attach(...)` returns"),
    "never_syncs": ([], "outside worker.no_sync()"),
    "unused": ([], "set exchange.find_unused_parameters=true"),
    "unfrozen": ([], "attach it unfrozen"),
    "local_rate": ([], "got different weights"),
    "scheduler": (ALONE, "remove scheduler.step()"),
    "second_optimizer": (ALONE, "(SGD) that was not attached"),
    "second_model": (ALONE, "(SGD) that was not attached"),
    "no_attach": (ALONE, "expected `model = worker.attach(model, optimizer)` before it ("),
    "no_steps": (ALONE, "has returned without training"),
    "own_group": (ALONE, "remove init_process_group"),
    "argparse": (ALONE, "remove parse_args()"),
    "scalar": (ALONE, "evaluate: got float, expected a dict"),
    "vector": (ALONE, "got the shape [8, 3] for 'loss'"),
    "local_ema": (PERSYN, "evaluate uses state['ema']"),
    "bfloat16": (ALONE, "add low_precision_weights to run.allow"),
    "same_data": ([], "got identical gradients from the workers"),
    "same_data-gosgd": (GOSGD, "got identical gradients from the workers"),
    "break": ([], "remove the `break`"),
    "break-gosgd": (GOSGD, "remove the `break`"),
    "continue": ([], "a backward pass with DDP on only one of the processes 0 and 1"),
    "collective": (PERSYN, "a collective of torch.distributed on only one of the processes 0 and 1"),
    "collective-ddp": ([], "on only one of the processes 0 and 1"),
    "collective-gosgd": (GOSGD, "only for several synchronous workers"),
    "collective_in_evaluate": (["run.eval_every=2"], "only one worker calls it"),
}


def run(mistake, *settings):
    return main(["train", "loop.yaml", "run.dir=run", f"loop={{name: 'loops:faulty', mistake: {mistake}}}", *settings])


@pytest.mark.slow
@pytest.mark.parametrize("case", MISTAKES)
def test_a_mistake_ends_the_job_with_its_fix(case, capfd):
    settings, fix = MISTAKES[case]
    code = run(case.partition("-")[0], *settings)
    error = capfd.readouterr().err
    assert (code, fix in error, "Traceback" in error) == (2, True, False), error


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "settings", "warning"),
    [
        ("local_teacher", PERSYN, None),
        ("own_scheduler", ALONE, None),
        ("collective_on_all", [], "sent bytes and simulated time do not count"),
        ("unused", ["exchange.find_unused_parameters=true"], None),
    ],
)
def test_a_doubtful_loop_trains_with_a_warning(mistake, settings, warning, capfd):
    assert run(mistake, *settings) == 0
    error = capfd.readouterr().err
    assert warning in error if warning else "warning" not in error


@pytest.mark.slow
@pytest.mark.parametrize("mistake", ["exception", "exception_at_end"])
def test_an_exception_of_the_loop_keeps_its_traceback(mistake, capfd):
    assert run(mistake, "run.restarts=0") == 1
    error = capfd.readouterr().err
    assert 'int("my own bug")' in error
    assert "ValueError: invalid literal" in error
    assert "AfterTrainingError" not in error
    assert mistake == "exception" or summary("run")["steps"] == 14


@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ("model={name: mlp}", "builds its own"),
        ("regularizers=[{name: shade}]", "builds its own"),
        ("train.clip=1", "clip the gradients in the loop"),
        ("train.freeze=[a]", "set requires_grad"),
        ("train.shard=2", "use train.replicate"),
        ("run.eval_samples=5", "in the function `evaluate`"),
        ("loop=loops:gan", "write loop: {name: 'loops:gan'}"),
        ("loop=null", "data: got nothing"),
    ],
)
def test_a_key_that_cannot_apply_is_rejected_with_its_reason(setting, reason):
    with pytest.raises(ConfigError) as error:
        load("loop.yaml", [setting], RunConfig)
    assert reason in str(error.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("validate loop.yaml loop.rate=1", "unexpected keyword argument 'rate'"),
        ("validate loop.yaml loop.name=loops:network", "def main(worker)"),
        ("preview loop.yaml", "exist only while it runs"),
        ("train loops.py", 'loop: {name: "loops:main"}'),
        ("sweep loops.py seed=0,1", 'loop: {name: "loops:main"}'),
    ],
)
def test_a_command_that_cannot_apply_is_rejected_before_anything_is_written(command, reason, capfd):
    assert main(command.split()) == 2
    assert reason in capfd.readouterr().err
    assert not Path("runs").exists()
