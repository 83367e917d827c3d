"""`gosgd launch --elastic`: the generated scripts let nodes join and leave a job."""

import contextlib
import json
import os
import signal
import subprocess
import sys

import pytest
import yaml
from support.commands import ROOT
from support.hosts import why_no_nixl
from support.launching import environment, kill_all, processes, until
from support.ports import free_port
from test_launch_kubernetes import OBJECT, SCHEMAS, STATEFUL_SET, fits, what
from test_launch_slurm import SCONTROL, SRUN

from gosgd.launch.cli.main import main
from gosgd.launch.cli.parser import parse
from gosgd.launch.rendezvous.address import Address
from gosgd.launch.rendezvous.tcp_store import serve
from gosgd.launch.status.job_status import JobStatus

DEPLOYMENT = {name: STATEFUL_SET[name] for name in ("replicas", "selector", "template")} | {"strategy": {"type": str}}
NODES = ["--nodes", "1", "--workers-per-node", "1", "--elastic"]
# A fake `python` that answers `gosgd status` from a file. For other commands, it records the arguments and exits
# gracefully on a signal.
RECORDING_PYTHON = """\
#!/bin/bash
if [[ $3 = status ]]; then echo >> asked; exec cat status.json; fi
trap 'touch saved-$NODE; exit 0' USR2 TERM
printf '%s\\n' "${@:3}" > draft-$NODE && mv draft-$NODE started-$NODE
while :; do sleep; done
"""
REAL_PYTHON = f'#!/bin/bash\nPYTHONPATH={ROOT} exec {sys.executable} "$@"\n'


@pytest.fixture
def start(job):
    """Yield a function that starts a script on a node, with fakes for the SLURM commands, `sleep` and `python`."""
    (job / "bin").mkdir()
    commands = {"scontrol": SCONTROL, "srun": SRUN, "python": RECORDING_PYTHON}
    for name, text in (commands | {"sleep": "#!/bin/bash\ncommand -p sleep 0.1\n"}).items():
        (job / "bin" / name).write_text(text)
        (job / "bin" / name).chmod(0o755)
    with contextlib.ExitStack() as stack:

        def start(node, *command):
            own = {"NODE": str(node), "HOSTNAME": f"own-{node}", "PATH": f"{job / 'bin'}:{os.environ['PATH']}"}
            own |= {"SLURM_JOB_ID": str(node), "SLURM_JOB_NODELIST": "127.0.0.1"}
            own |= {"GOSGD_SECRET": "the secret of these pods", "UCX_TLS": "tcp"}
            return stack.enter_context(subprocess.Popen(command, env=environment() | own, cwd=job))

        yield start
        kill_all(processes(job))


def set_state(job, state):
    (job / "status.json").write_text(JobStatus(job="here", state=state).model_dump_json(indent=2))


def command_of(job, node):
    """Wait until a node has started gosgd, and return its parsed command line."""
    until((job / f"started-{node}").exists)
    return parse((job / f"started-{node}").read_text().splitlines())


def write_manifests(job, *overrides):
    pod = ["--image", "lab/train:1", "--storage-claim", "training"]
    assert main(["launch", "kubernetes", "own.yaml", *overrides, *NODES, *pod]) == 0
    documents = [*yaml.safe_load_all((job / "runs/own/kubernetes.yaml").read_text())]
    return {(document["kind"], document["metadata"]["name"]): document for document in documents}


def test_first_pod_starts_job_and_other_pods_join_once_it_is_training(job, start):
    found = write_manifests(job, "--pod-patch", "spec: {imagePullSecrets: [{name: lab}]}")
    assert found["Deployment", "own-address"]["spec"]["template"]["spec"]["imagePullSecrets"] == [{"name": "lab"}]
    for document in found.values():
        fits(document, SCHEMAS.get(what(document), OBJECT | {"spec": DEPLOYMENT}), document["kind"])
    selector = found["Service", "own-address"]["spec"]["selector"]
    assert selector == found["Deployment", "own-address"]["spec"]["template"]["metadata"]["labels"]
    assert selector != found["StatefulSet", "own"]["spec"]["template"]["metadata"]["labels"]

    set_state(job, "starting")
    pods = [start(number, "sh", "-c", found["ConfigMap", "own"]["data"]["node.sh"]) for number in (0, 3)]
    first = command_of(job, 0)
    assert (first.listen, first.workers, first.resume) == ("own-address:29500", 1, "auto")
    until(lambda: (job / "asked").exists() and len((job / "asked").read_text()) > 1)
    assert not (job / "started-3").exists()
    set_state(job, "running")
    further = command_of(job, 3)
    assert (further.join, further.config) == ("own-address:29500", "run.dir=runs/own/hosts/3")
    for pod in pods:
        pod.terminate()
        assert pod.wait() == 0


def test_elastic_balanced_sync_launch_reports_global_batch_size(job, capsys):
    assert main(["launch", "slurm", "own.yaml", "exchange={method: balanced_sync}", *NODES, "--nodes", "2"]) == 0
    assert "global batch size is that of a single node" in capsys.readouterr().err
    assert (job / "runs/own/join.sh").is_file()


def test_additional_slurm_allocation_joins_only_while_job_is_running(job, start):
    assert main(["launch", "slurm", "own.yaml", *NODES, "--setup", "true"]) == 0
    assert start(1, "bash", "runs/own/join.sh").wait() == 2
    set_state(job, "running")
    first = start(2, "bash", "runs/own/slurm.sh")
    assert command_of(job, 2).listen == "127.0.0.1:20002"
    further = start(3, "bash", "runs/own/join.sh")
    given = command_of(job, 3)
    assert (given.join, given.config) == ("127.0.0.1:20002", f"run.dir={job}/runs/own/hosts/3-0")
    first.send_signal(signal.SIGUSR2)
    first.wait()
    further.wait()
    assert {path.name for path in job.glob("saved-*")} == {"saved-2", "saved-3"}
    assert (job / "requeued").read_text() == "2\n"


def test_elastic_script_job_starts_and_joins_with_gosgd_run(job, start):
    options = [*NODES, "--setup", "true", "--run-dir", "my run", "--grace", "1m"]
    options += ["--steps", "equal", "--exchange", "method=balanced_sync"]
    assert main(["launch", "slurm", "parts.py", *options, "--", "--lr", "a b"]) == 0
    set_state(job, "running")
    first = start(2, "bash", "my run/slurm.sh")
    given = command_of(job, 2)
    assert (given.command, given.listen, given.script) == ("run", "127.0.0.1:20002", ["--", "parts.py", "--lr", "a b"])
    assert (given.steps, given.exchange) == ("equal", ['method="balanced_sync"'])
    further = start(3, "bash", "my run/join.sh")
    given = command_of(job, 3)
    assert (given.join, given.run_dir, given.grace) == ("127.0.0.1:20002", f"{job}/my run/hosts/3-0", 60)
    assert (given.steps, given.exchange) == (None, None), "--join refuses them"
    further.send_signal(signal.SIGUSR2)
    further.wait()
    assert [path.name for path in job.glob("saved-*")] == ["saved-3"]
    first.send_signal(signal.SIGUSR2)
    first.wait()


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["slurm", "own.yaml", "exchange={method: fully_sync}"], "expected async_diloco, balanced_sync, gosgd or p2p"),
        (["kubernetes", "own.yaml", "--image", "a", "--kind", "trainjob"], "--kind: got trainjob with --elastic"),
    ],
)
def test_elastic_flag_rejects_jobs_that_need_fixed_membership(job, capsys, arguments, said):
    assert main(["launch", *arguments, *NODES]) == 2
    assert said in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
@pytest.mark.nightly
def test_pod_processes_join_and_leave_during_training(job, start):
    (job / "bin/python").write_text(REAL_PYTHON)
    (job / "bin/sleep").unlink()  # real pauses between `gosgd status` polls, as each starts an interpreter
    (job / "slowly").touch()
    data = write_manifests(job, "train.steps=1000000")["ConfigMap", "own"]["data"]
    (job / "inside.yaml").write_text(data["launch.yaml"])

    def has_received(rank, folder):
        path = job / folder / f"workers/{rank}/metrics.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return bool(lines) and json.loads(lines[-1])["exchange"]["received"] > 1

    with free_port() as port, serve(Address("127.0.0.1", port)):
        script = data["node.sh"].replace("own-address:29500", f"127.0.0.1:{port}")
        script = script.replace("/etc/gosgd/launch.yaml", "inside.yaml")
        first, further = (start(number, "sh", "-c", script) for number in (0, 1))
        while not (has_received(0, "runs/own") and has_received(1, "runs/own/hosts/1")):
            with pytest.raises(subprocess.TimeoutExpired):
                further.wait(0.5)
            assert first.poll() is None
        further.terminate()
        assert further.wait() == 0
        assert first.poll() is None
        first.terminate()
        assert first.wait() == 0
