"""`gosgd.train` from a script. tests/launch/python_api/test_notebook.py calls it from a Jupyter kernel."""

import contextlib
import signal
import subprocess
import sys

import pytest
import torch
import yaml
from support.commands import environment, main
from support.launching import CONFIG, block_batches, job_directories, kill_all, processes, steps_made
from support.remote_objects import until

import gosgd

SCHEDULE = """
def uneven(step, workers):
    return [[0.75, 0.25], [0.25, 0.75]] if step % 2 else None
"""


@pytest.fixture
def script(job):
    """Yield a function that starts a script without an `if __name__ == "__main__"` guard."""
    started = []

    def start(text):
        (job / "script.py").write_text(f"import gosgd\n{text}")
        (job / "tmp").mkdir()
        variables = environment() | {"TMPDIR": str(job / "tmp")}
        started.append(subprocess.Popen([sys.executable, "script.py"], env=variables))
        return started[0]

    yield start
    kill_all(processes(job))
    started[0].wait()


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"config": 3}, "config: got 3"),
        ({"workers": 2.5}, "workers: got 2.5"),
        ({"resume": True}, "resume: got True"),
        ({"overrides": [("seed", 1)]}, "expected KEY=VALUE strings"),
    ],
)
def test_arguments_of_a_wrong_type_are_rejected(job, arguments, said):
    with pytest.raises(ValueError, match=said):
        gosgd.train(**{"config": "digits"} | arguments)


@pytest.mark.slow
@pytest.mark.nightly
def test_function_defined_in_script_matches_imported_one_and_resumes_from_cli(job, script):
    (job / "schedules.py").write_text(SCHEDULE)
    call = "gosgd.train('small.yaml', {'exchange': {'method': 'matrix', 'schedule': uneven}})"
    assert script(SCHEDULE + call).wait() == 0
    assert main(["train", "runs/small/config.resolved.yaml", "train.steps=80", "--resume", "auto"]) == 0
    exchange = "exchange={method: matrix, schedule: 'schedules:uneven'}"
    for steps in (60, 80):
        assert main(["train", "small.yaml", exchange, f"train.steps={steps}", "run.dir=plain", "--resume=auto"]) == 0
    ours, plain = (gosgd.open_run(path).load_model().state_dict() for path in ("runs/small", "plain"))
    torch.testing.assert_close(ours, plain, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.nightly
def test_train_accepts_python_objects_and_rejects_resuming_finished_run_with_new_seed(job):
    points = torch.randn(64, 4)
    samples = torch.utils.data.TensorDataset(points, (points.sum(1) > 0).long())
    model = torch.nn.Linear(4, 2)
    config = yaml.safe_load(CONFIG) | {"data": {"name": (samples, samples), "batch_size": 8}, "model": lambda: model}
    run = gosgd.train(config)
    assert run.evaluate()["loss"] == pytest.approx(run.summary["loss"])
    assert run.load_model() is not run.load_model()
    assert gosgd.train(run.config, resume="auto").summary["job"] == 0
    with pytest.raises(ValueError, match=r"has finished with different settings \(seed changes from 3 to 4"):
        gosgd.train(config, ["seed=4"], resume="auto")


@pytest.mark.slow
@pytest.mark.nightly
def test_invalid_config_and_worker_failure_raise_exceptions(job):
    with pytest.raises(ValueError, match=r"^config: seed"):
        gosgd.train(yaml.safe_load(CONFIG) | {"seed": -1})
    with pytest.raises(gosgd.RunFailedError, match="failed with exit code 7"):
        gosgd.train("own.yaml", ["model.name=parts:Failing", "run.restarts=0"])
    (job / "unguarded.py").write_text("import gosgd\ngosgd.train('small.yaml')")
    with pytest.raises(ValueError, match="when the job's processes imported your module"):
        gosgd.train("own.yaml", ["model.name=unguarded:model"])


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("end", ["interrupt at the start", "interrupts of stuck workers", "kill"])
def test_early_script_exit_leaves_no_shared_memory_or_temp_files(job, script, end):
    process = script("gosgd.train('own.yaml', ['train.steps=10000000', 'run.grace_s=1000'])")
    if end == "interrupt at the start":
        until(lambda: len(processes(job)) > 2)
        process.send_signal(signal.SIGINT)
    elif end == "kill":
        until(lambda: steps_made(0) and steps_made(1))
        process.kill()
    else:
        until(lambda: steps_made(0) and steps_made(1))
        block_batches(job)
        while process.poll() is None:
            process.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(3)
    assert process.wait() < 0
    until(lambda: not processes(job))
    assert job_directories() == list(job.glob("tmp/gosgd_train_*")) == []
    assert any(job.glob("runs/own/checkpoints/*/*")) == (end == "kill")
