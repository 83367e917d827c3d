"""Real jobs with secrets among their options. Every file and all printed output is searched for the values."""

import json
import os
import shlex
import subprocess
from pathlib import Path

import pytest
import yaml
from support.commands import ROOT, main
from support.launching import under_torchrun
from support.optional_software import need_package

import gosgd

TOKEN, PASSWORD = "t0kenOfTheTest_4711", "pa55w0rdOfTheTest"
URL = f"https://me:{PASSWORD}@example.org/data"
LOOP = f"""
import torch

def main(worker, hf_token, url, pad_token, header=None, lr=0.1, fails=False, held_out="test"):
    assert (hf_token[::-1], url[::-1]) == ({TOKEN[::-1]!r}, {URL[::-1]!r})
    print("options:", hf_token, url, pad_token)
    if fails:
        raise RuntimeError(f"cannot open {{url}} with {{hf_token}}")
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr)
    model = worker.attach(model, optimizer, evaluate=lambda model: {{"loss": model.weight.square().sum()}})
    for _ in worker.steps():
        optimizer.zero_grad()
        model(torch.randn(4, 2)).square().mean().backward()
        optimizer.step()
"""
JOB = f"""
name: job
loop: {{name: "downloads:main", hf_token: {TOKEN}, pad_token: PADDING_1, header: "sent ${{loop.hf_token}}"}}
exchange: {{method: persyn, tau: 2}}
train: {{steps: 4}}
run: {{workers: 2, checkpoint_every: 2, log_every: 1}}
"""
SCRIPT = f"""
import sys
assert sys.argv[2][::-1] == {TOKEN[::-1]!r}
print(sys.argv)
"""
ARGUMENTS = ["--hf-token", TOKEN, f"--data={URL}", "--pad-token", "PADDING_1"]


@pytest.fixture(autouse=True)
def files(job):
    for name, text in {"downloads.py": LOOP, "job.yaml": JOB, "script.py": SCRIPT}.items():
        (job / name).write_text(text)


def assert_masked(printed, folder="runs"):
    """Check that only the files for their owner have the secrets."""
    assert not [secret for secret in (TOKEN, PASSWORD) if secret in "".join(printed)]
    stores = list(Path(folder).rglob("config.secrets.json"))
    assert {store.stat().st_mode & 0o777 for store in stores} == {0o600}
    for path in Path(folder).rglob("*"):
        content = bytes(path) + (path.read_bytes() if path.is_file() and path not in stores else b"")
        assert TOKEN.encode() not in content and PASSWORD.encode() not in content, path


@pytest.mark.slow
def test_a_run_shares_no_secret_and_resumes_with_its_secrets(capfd):
    assert main(["train", "job.yaml", f"loop.url={URL}"]) == 0
    stored = "runs/job/config.resolved.yaml"
    assert main(["train", stored, "train.steps=6", "--resume", "auto"]) == 0  # the loop checks its options
    assert main(["report", "runs/job"]) == main(["train", stored, "--print-config"]) == 0
    printed = capfd.readouterr()
    assert "options: <secret> https://me:<secret>@example.org/data PADDING_1" in printed.out
    assert_masked(printed)
    assert "PADDING_1" in Path("runs/job/report.html").read_text()
    assert any(b"PADDING_1" in file.read_bytes() for file in Path("runs/job/tb/consensus").iterdir())

    Path("runs/job/config.secrets.json").unlink()  # as in a shared copy
    assert gosgd.open_run("runs/job").config["loop"]["pad_token"] == "PADDING_1"
    assert main(["train", stored, "train.steps=8", "--resume", "auto"]) == 2
    assert "loop.hf_token: got a masked secret, expected its value" in capfd.readouterr().err


@pytest.mark.slow
def test_errors_show_no_secret(capfd):
    assert main(["train", "job.yaml", f"loop.url={URL}", "loop.fails=true", "run.workers=1", "run.restarts=0"]) == 1
    assert main(["train", "job.yaml", f"model={{name: mlp, hf_token: {TOKEN}"]) == 2
    assert main(["train", "job.yaml", "--hf-token", TOKEN]) == 2
    printed = capfd.readouterr()
    assert "cannot open https://me:<secret>@example.org/data with <secret>" in printed.err
    assert_masked(printed)


@pytest.mark.slow
def test_the_report_of_an_earlier_release_is_masked():
    subprocess.run(["tar", "xf", ROOT / "tests/formats/stored/directory_12.tar.xz", "directory_12/gosgd"], check=True)
    run = Path("directory_12/gosgd")
    config = yaml.safe_load((run / "config.resolved.yaml").read_text())
    config["model"] |= {"hf_token": TOKEN, "pad_token": "PADDING_1"}
    (run / "config.resolved.yaml").write_text(yaml.dump(config))
    environment = json.loads((run / "env.json").read_text())
    environment |= {"command": ["gosgd", "train", f"data.url={URL}"], "error": f"got no access with {TOKEN}"}
    (run / "env.json").write_text(json.dumps(environment))
    assert main(["report", str(run)]) == 0
    report = (run / "report.html").read_text()
    assert (TOKEN in report, PASSWORD in report, "PADDING_1" in report) == (False, False, True)


@pytest.mark.slow
def test_the_arguments_of_a_script_are_masked(capfd):
    assert main(["run", "--workers", "1", "--run-dir", "runs/script", "script.py", *ARGUMENTS]) == 0
    printed = capfd.readouterr()
    assert "'--hf-token', '<secret>', '--data=https://me:<secret>@example.org/data'" in printed.out
    assert_masked(printed)


@pytest.mark.slow
def test_a_sweep_shares_no_secret_and_finds_its_runs_again(capfd):
    sweep = ["sweep", "job.yaml", f"loop.url={URL}", f"loop.header={URL}/1,none", "run.workers=1", "--out", "runs"]
    assert main(sweep) == main(sweep) == 0
    assert [json.loads(file.read_text())["job"] for file in Path("runs").glob("*/env.json")] == [0, 0]
    assert_masked(capfd.readouterr())


@pytest.mark.slow
@pytest.mark.nightly
def test_a_comparison_shares_no_secret_and_its_best_job_runs(capfd):
    cluster = "simulate={step_time: 1, bandwidth: 1Gbit/s}"
    assert main(["compare", "job.yaml", cluster, f"loop.url={URL}", "--methods=persyn", "--out=runs/compared"]) == 0
    assert main(["train", "runs/compared/best.yaml"]) == 0
    assert_masked(capfd.readouterr())


@pytest.mark.slow
@pytest.mark.nightly
def test_wandb_and_mlflow_get_no_secret(monkeypatch):
    """Under torchrun the workers have the overrides on their command line, which W&B records."""
    need_package("wandb")
    need_package("mlflow")
    store = {"MLFLOW_TRACKING_URI": str(Path("runs/mlflow").absolute()), "MLFLOW_ALLOW_FILE_STORE": "true"}
    offline = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "MLFLOW_DISABLE_TELEMETRY": "true"}
    os.environ.update(store | offline | {"HOME": str(Path.cwd())})
    assert_masked(under_torchrun("job.yaml", f"loop.url={URL}", "run.loggers=[wandb, mlflow]"))
    for pattern in ("job/wandb/*/*.wandb", "mlflow/*/*/params/loop.pad_token"):
        assert any(b"PADDING_1" in file.read_bytes() for file in Path("runs").glob(pattern))


@pytest.mark.slow
def test_cluster_scripts_have_placeholders_that_the_job_resolves(capfd):
    nodes = ["--nodes", "1", "--workers-per-node", "1"]
    pods = ["--image", "a", "--storage-claim", "a", "--shared-memory", "1Gi"]
    for _ in range(2):  # the same job may be written again while it is queued
        assert main(["launch", "slurm", "job.yaml", f"loop.url={URL}", *nodes]) == 0
    assert main(["launch", "slurm", "script.py", *nodes, "--", *ARGUMENTS]) == 0
    assert main(["launch", "kubernetes", "script.py", *nodes, *pods, "--run-dir", "runs/pods", "--", *ARGUMENTS]) == 0
    printed = capfd.readouterr()
    assert_masked(printed)
    assert main(["train", "runs/job/launch.yaml", "--resume", "auto"]) == 0

    assert "kubectl create secret generic script-options --from-file=runs/pods/config.secrets.json" in printed.out
    files, *_, workload = yaml.safe_load_all(Path("runs/pods/kubernetes.yaml").read_text())
    pod = workload["spec"]["template"]["spec"]
    assert {"name": "options", "secret": {"secretName": "script-options"}} in pod["volumes"]
    (container,) = pod["containers"]
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    assert {"name": "GOSGD_CONFIG_SECRETS", "value": f"{mounts['options']}/config.secrets.json"} in container["env"]
    for folder, script in (("pods", files["data"]["node.sh"]), ("script", Path("runs/script/slurm.sh").read_text())):
        os.environ["GOSGD_CONFIG_SECRETS"] = f"runs/{folder}/config.secrets.json"
        command = shlex.split(script.partition("-m gosgd run ")[2].partition("\n")[0])
        assert main(["run", "--workers", "1", *command]) == 0  # the script checks its arguments
