"""`gosgd launch slurm`: the generated script runs against fake SLURM commands that start real processes."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.commands import ROOT
from support.launching import environment, job_directories, processes, steps_made, until

from gosgd import configs
from gosgd.launch.cli.main import main
from gosgd.launch.cluster.slurm import parse_time_limit
from gosgd.launch.cluster.yaml_job import load_yaml_job
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory

SBATCH = """\
#!/bin/bash
echo "Submitted batch job 7"
echo "$@" > submitted
"""
SCONTROL = """\
#!/bin/bash
case $1 in
    show) [[ $2 = job ]] && cat preempted 2> /dev/null || tr , '\\n' <<< "$3" ;;
    requeue) echo "$2" >> requeued ;;
esac
"""
# A fake srun: runs the command once per node, each with its own log, and forwards signals to those processes only.
SRUN = """\
#!/bin/bash
while [[ $1 == --* ]]; do
    [[ $1 == --output=* ]] && log=${1#--output=}
    shift
done
nodes=0
for _ in ${SLURM_JOB_NODELIST//,/ }; do
    node_log=${log//%j/$SLURM_JOB_ID}
    SLURM_NODEID=$nodes "$@" >> "${node_log//%n/$nodes}" 2>&1 &
    tasks+=($!)
    nodes=$((nodes + 1))
done
trap 'kill -USR2 "${tasks[@]}"' USR2
code=0
for task in "${tasks[@]}"; do
    while kill -0 "$task" 2> /dev/null; do sleep 0.1; done
    wait "$task"
    ended=$?
    [[ $ended -gt $code ]] && code=$ended
done
exit "$code"
"""
# A fake `python` for `python -m torch.distributed.run`, whose workers are forked so that they skip the imports.
PYTHON = f"""\
#!{sys.executable}
import sys
sys.path[:0] = {[str(ROOT), str(ROOT / "tests")]}
import torch._dynamo
import gosgd.launch.workers.yaml_worker
from support.interpreters import torchrun
sys.exit(torchrun(sys.argv[3:]))
"""
SLEEP = """\
#!/bin/bash
command -p sleep "${1/#5/1}"  # 1 s in place of 5 s between two signals, which outlive the job
"""
# A fake srun for simulating a failed batch host. The second node's task has its own process group and outlives srun.
SRUN_OF_SECOND_NODE = """\
#!/bin/bash
while [[ $1 == --* ]]; do shift; done
SLURM_NODEID=1 setsid "$@" &
wait
"""
# A fake squeue: lists the job's nodes if it is in the requested state. Without a state file, it fails like squeue
# without a controller.
SQUEUE = """\
#!/bin/bash
echo >> asked
read -r state nodes < state || exit 1
if [[ $* != *--states=* || $* == *--states=$state* ]]; then echo "$nodes"; fi
"""
TORCHRUN_WITH_ONE_WORKER = f"""\
#!{sys.executable}
import os, pathlib, signal
if os.fork():
    os.wait()
else:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
    signal.signal(signal.SIGUSR2, signal.SIG_DFL)
    pathlib.Path("training").touch()
    signal.sigwait([signal.SIGUSR2])
    pathlib.Path("saved").touch()
"""


@pytest.fixture
def slurm(job, monkeypatch):
    """Return a working directory with a small job, and put the fake SLURM commands on PATH."""
    folder = job / "bin"
    folder.mkdir()
    commands = {"sbatch": SBATCH, "scontrol": SCONTROL, "srun": SRUN, "python": PYTHON, "sleep": SLEEP}
    for name, text in commands.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}{os.pathsep}{os.environ['PATH']}")
    return job


def directives(script: Path) -> list[str]:
    """Return the #SBATCH options of a script."""
    return re.findall(r"^#SBATCH (.*)$", script.read_text(), re.MULTILINE)


@pytest.mark.slow
def test_job_checkpoints_before_time_limit_requeues_and_completes(slurm, capsys):
    def batch_job() -> subprocess.Popen[str]:
        started = {"SLURM_JOB_ID": "4711", "SLURM_JOB_NODELIST": "localhost"}
        return subprocess.Popen(
            ["bash", "runs/own/slurm.sh"], env=environment() | started, stdout=subprocess.PIPE, text=True
        )

    (slurm / "slowly").touch()
    given = ["own.yaml", "train.steps=400", "run.checkpoint_every=0", "--nodes", "1", "--workers-per-node", "2"]
    # With --setup, the script runs the `python` on PATH instead of this interpreter.
    assert main(["launch", "slurm", *given, "--setup", "true"]) == 0
    assert capsys.readouterr().out == "runs/own/slurm.sh\n"
    checkpoints = slurm / "runs" / "own" / "checkpoints"
    with batch_job() as first:
        try:
            until(lambda: steps_made(0) > 10 and steps_made(1) > 10)
            first.send_signal(signal.SIGUSR2)
            out, _ = first.communicate()
        finally:
            first.kill()
    log = (slurm / "runs" / "own" / "logs" / "slurm-4711-node-0.log").read_text()
    assert (first.returncode, out) == (0, "job 4711: time is up; back to the queue\n"), log
    assert (slurm / "requeued").read_text() == "4711\n"
    assert all(len([*(checkpoints / f"worker-{rank}").iterdir()]) == 1 for rank in range(2))
    assert job_directories() == []
    until(lambda: not processes(slurm))

    (slurm / "slowly").unlink()
    with batch_job() as second:
        try:
            out, _ = second.communicate()
        finally:
            second.kill()
    log = (slurm / "runs" / "own" / "logs" / "slurm-4711-node-0.log").read_text()
    assert (second.returncode, out) == (0, "job 4711: the run is finished\n"), log
    assert len(re.findall(r"worker \d: resumes from step \d+", log)) == 2
    assert "consensus model on test data" in log
    assert (slurm / "requeued").read_text() == "4711\n"
    assert job_directories() == []

    capsys.readouterr()
    again = ["launch", "slurm", "own.yaml", "--nodes", "1", "--workers-per-node", "2"]
    assert main([*again, "train.steps=400"]) == 2
    assert "got runs/own, whose run is finished; expected a new directory, or more" in capsys.readouterr().err
    assert main([*again, "train.steps=500"]) == 0
    assert capsys.readouterr().err == "gosgd: the job will resume the existing run in runs/own\n"
    longer = RunDirectory("runs/own")
    longer.prepare(read_run_config("runs/own/launch.yaml", []), 2)
    longer.release()  # as if the extended job had started and then failed
    assert main([*again, "train.steps=500"]) == 0


@pytest.mark.parametrize("preempted", [False, True])
def test_preempted_job_is_requeued_but_failed_job_is_not(slurm, preempted):
    (slurm / "preempted").write_text(
        "PreemptEligibleTime=None PreemptTime=" + ("2026-12-01T10:00:00" if preempted else "None")
    )
    assert main(["launch", "slurm", "small.yaml", "--nodes", "1", "--workers-per-node", "2", "--setup", "true"]) == 0
    (slurm / "bin" / "python").write_text("#!/bin/bash\nexit 3\n")
    (slurm / "bin" / "python").chmod(0o755)
    done = subprocess.run(
        ["bash", "runs/small/slurm.sh"],
        env=environment() | {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "localhost"},
        check=False,
    )
    assert done.returncode == 3
    assert (slurm / "requeued").exists() == preempted


@pytest.mark.parametrize("finished", [False, True])
def test_surviving_nodes_checkpoint_and_release_allocation_if_batch_host_fails(slurm, finished):
    """With --no-kill, SLURM removes a failed node from the job and keeps it running, even if that is the batch host.

    See `_foreach_kill_running_job_by_node` and `excise_node_from_job` in src/slurmctld/job_mgr.c of SLURM 26. The node
    list also shrinks while a cancelled job is COMPLETING: see %N in the squeue manual.
    """
    commands = {
        "srun": SRUN_OF_SECOND_NODE,
        "squeue": SQUEUE,
        "scancel": '#!/bin/bash\necho "$1" >> cancelled\n',
        "python": TORCHRUN_WITH_ONE_WORKER,
        "sleep": "#!/bin/bash\ncommand -p sleep 0.05\n",
    }
    for name, text in commands.items():
        (slurm / "bin" / name).write_text(text)
        (slurm / "bin" / name).chmod(0o755)

    def set_state(state):
        (slurm / "next").write_text(state)
        (slurm / "next").replace(slurm / "state")
        (slurm / "asked").write_text("")

    assert main(["launch", "slurm", "small.yaml", "--nodes", "2", "--workers-per-node", "1", "--setup", "true"]) == 0
    set_state("RUNNING node1,node10\n")
    variables = environment() | {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "node1,node10", "SLURMD_NODENAME": "node1"}
    try:
        with subprocess.Popen(["bash", "runs/small/slurm.sh"], env=variables, start_new_session=True) as batch:
            try:
                until((slurm / "training").exists)
            finally:
                os.killpg(batch.pid, signal.SIGKILL)
        for no_failure in ("RUNNING node1,node10\n", "COMPLETING node10\n", ""):
            set_state(no_failure)
            until(lambda: len((slurm / "asked").read_text()) >= 3 or (slurm / "saved").exists())
            assert not (slurm / "saved").exists(), no_failure
        if finished:
            (slurm / "runs/small/final").mkdir()
            (slurm / "runs/small/final/summary.json").write_text('{"interrupted": false}')
        set_state("RUNNING node10\n")
        until(lambda: not processes(slurm))
    finally:
        for pid in processes(slurm):
            os.kill(pid, signal.SIGKILL)
    assert (slurm / "saved").exists()
    actions = {name: (slurm / name).read_text() for name in ("requeued", "cancelled") if (slurm / name).exists()}
    assert actions == {"cancelled" if finished else "requeued": "7\n"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("{method: gosgd}", ["--node-rank=$SLURM_NODEID", "--no-kill", "install '.[cluster]'", "UCX_NET_DEVICES"]),
        (
            "{method: balanced_sync}",
            ["--node-rank=$SLURM_NODEID", "--no-kill", "UCX_NET_DEVICES", "NCCL_SOCKET_IFNAME"],
        ),
        ("{method: persyn, tau: 5}", ["--rdzv-backend=gosgd", "--kill-on-bad-exit=1", "NCCL_SOCKET_IFNAME"]),
    ],
)
def test_sbatch_script_is_valid_bash_and_has_requested_directives(slurm, method, expected):
    (slurm / "environment.sh").write_text("module load python\n")
    options = ["--time", "1-12", "--partition", "gpu", "--account", "lab", "--mem", "64G", "--port", "31000"]
    options += ["--signal-before", "5m", "--setup", "environment.sh", "--setup", "conda activate 'my env'"]
    where = f"run.dir={slurm}/my run"
    arguments = ["small.yaml", f"exchange={method}", where, "--nodes", "4", "--gpus-per-node", "8", *options]
    assert main(["launch", "slurm", *arguments]) == 0
    script = slurm / "my run" / "slurm.sh"
    assert subprocess.run(["bash", "-n", script], check=False).returncode == 0
    beside = Path(sys.executable).with_name("shellcheck")
    if shellcheck := shutil.which("shellcheck") or shutil.which(beside):
        assert subprocess.run([shellcheck, "--severity=warning", script], check=False).returncode == 0
    found = directives(script)
    assert {"--nodes=4", "--ntasks-per-node=1", "--gpus-per-node=8", "--cpus-per-task=32", "--time=1-12"} < {*found}
    assert {"--signal=B:USR2@300", "--requeue", "--mem=64G", "--partition=gpu", "--account=lab"} < {*found}
    assert f"--output='{slurm}/my run/logs/slurm-%j.log'" in found
    text = script.read_text()
    assert all(
        part in text for part in [*expected, f"source {slurm}/environment.sh\nconda activate 'my env'\n", "port=31000"]
    )
    loaded = configs.load(slurm / "my run" / "launch.yaml", [], RunConfig).config
    assert (loaded.run.workers, loaded.run.dir) == (32, f"{slurm}/my run")
    assert loaded.run.grace_s == 300 and "SHUTDOWN_TIMEOUT=300\n" in text
    assert (slurm / "my run" / "secret").stat().st_mode & 0o777 == 0o600
    secret = (slurm / "my run" / "secret").read_text()
    assert re.fullmatch(r"[0-9a-f]{64}\n", secret)
    assert secret.strip() not in text
    assert main(["launch", "slurm", *arguments]) == 0  # launching the same run again keeps its secret
    assert (slurm / "my run" / "secret").read_text() == secret


def test_sharded_workers_get_one_gpu_per_process(slurm, capsys):
    job = ["launch", "slurm", "small.yaml", f"run.dir={slurm}/run", "train.shard=4", "--nodes", "2", "--gpus-per-node"]
    assert main([*job, "8"]) == 0
    script = slurm / "run" / "slurm.sh"
    assert "--gpus-per-node=8" in directives(script) and "--nproc-per-node=2" in script.read_text()
    assert main([*job, "6"]) == 2
    assert "got 6 GPUs on a node, expected a multiple of train.shard = 4" in capsys.readouterr().err


def requested_gib(script):
    (option,) = (option for option in directives(Path(script)) if option.startswith("--mem="))
    return int(option.removeprefix("--mem=").removesuffix("G"))


@pytest.mark.parametrize(
    ("settings", "least_gib"),
    [
        # Weights, gradients and two Adam moments of 4 GiB each.
        (["model.hidden=[32768, 32768]", "optimizer={name: adamw, lr: 0.1}"], 4 * 4),
        (["model.hidden=[1048576]", "data.batch_size=1024"], 2 * 4),  # activations before and after the ReLU
    ],
)
def test_memory_request_covers_state_and_activations_of_all_workers(slurm, settings, least_gib):
    launch = ["launch", "slurm", "small.yaml", "exchange.method=none", "--nodes", "1", "--workers-per-node", "4"]
    assert main([*launch, "run.dir=small"]) == main([*launch, "run.dir=large", *settings]) == 0
    assert 4 * least_gib < requested_gib("large/slurm.sh") - requested_gib("small/slurm.sh") < 5 * 4 * least_gib


def test_memory_request_covers_language_model_logits(slurm):
    (slurm / "text.txt").write_text("It was a dark and stormy night. " * 9000)
    settings = ["data.path=text.txt", "data.context=256", "data.batch_size=512", "model.layers=1"]
    assert main(["launch", "slurm", "gpt", *settings, "--nodes", "1", "--workers-per-node", "64"]) == 0
    assert requested_gib("runs/gpt/slurm.sh") << 30 > 64 * 4 * (512 * 256 * 256 * 4)


@pytest.mark.parametrize(("setting", "cpus"), [("in_memory: true", 32), ("", 48), ("loader_workers: 8", 80)])
def test_cpu_request_includes_one_cpu_per_dataloader_worker(job, setting, cpus):
    assert (
        load_yaml_job("small.yaml", [f"data={{name: image_folder, root: photos, {setting}}}"], 1, None, 8).cpus == cpus
    )


def test_missing_dataset_falls_back_to_default_memory_request_with_notice(slurm, capsys):
    assert main(["launch", "slurm", "mnist", "data.root=nowhere", "--nodes", "1", "--gpus-per-node", "2"]) == 0
    assert requested_gib("runs/mnist/slurm.sh") == 32
    assert re.search(r"32 GiB per node.*unknown.*--mem", capsys.readouterr().err)


def test_job_is_submitted_only_with_submit_flag(slurm, capsys, monkeypatch):
    arguments = ["launch", "slurm", "small.yaml", "--nodes", "1", "--workers-per-node", "2"]
    assert main(arguments) == 0
    assert not (slurm / "submitted").exists()
    assert main([*arguments, "--submit"]) == 0
    assert capsys.readouterr().out.endswith("runs/small/slurm.sh\nSubmitted batch job 7\n")
    assert (slurm / "submitted").read_text() == f"{slurm}/runs/small/slurm.sh\n"
    (slurm / "bin" / "sbatch").write_text("#!/bin/bash\necho 'invalid partition' >&2\nexit 1\n")
    assert main([*arguments, "--submit"]) == 1
    assert capsys.readouterr().err == "gosgd: sbatch ended with 1: invalid partition\n"
    monkeypatch.setenv("PATH", str(slurm))
    assert main([*arguments, "run.dir=other", "--submit"]) == 2
    assert "--submit: sbatch is not in PATH; run this command on a login node" in capsys.readouterr().err
    assert not (slurm / "other").exists()


def test_run_directory_owned_by_another_user_is_rejected(job, monkeypatch):
    """The directory's owner could replace the script before sbatch reads it."""
    (job / "theirs").mkdir()
    owner = os.getuid() or 1000
    os.chown(job / "theirs", owner, -1)  # not root, whose directories are accepted
    checked = load_yaml_job("small.yaml", ["run.dir=theirs"], 1, 2)
    with monkeypatch.context() as patch, pytest.raises(ValueError, match=f"theirs, which belongs to user {owner}"):
        patch.setattr(os, "getuid", lambda: owner + 1)
        patch.setattr(os, "fstat", lambda descriptor: SimpleNamespace(st_uid=owner + 1))
        checked.prepare_directory()
    assert not [*(job / "theirs").iterdir()]


def test_launch_does_not_overwrite_config_of_queued_job(slurm, capsys):
    arguments = ["launch", "slurm", "small.yaml", "--nodes", "1", "--workers-per-node", "2"]
    assert main(arguments) == 0
    waiting = (slurm / "runs" / "small" / "launch.yaml").read_text()
    assert main([*arguments, "--mem", "8G"]) == 0
    assert main([*arguments, "exchange.rho=0.1"]) == 2
    assert "launch.yaml belongs to another job that has not started" in capsys.readouterr().err
    assert (slurm / "runs" / "small" / "launch.yaml").read_text() == waiting


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--nodes", "0"], "got 0 nodes, expected 1 or more"),
        (["--nodes", "600"], "got 1200 workers, expected 1 to 1024"),
        (["exchange.roh=0.1"], r"exchange\.roh: got an unknown key"),
        (["exchange={method: easgd, beta: 3}"], r"override 'exchange=\{.*\}': exchange: "),
        (["--time", "soon"], "--time: got 'soon', expected minutes"),
        (["--tme", "10"], r"gosgd launch slurm: got --tme, which is unknown; did you mean '--time'\?"),
        (["--time", "2"], r"--time: got 2, expected more than --signal-before \(120 s\)"),
        (["--signal-before", "10"], r"--signal-before: got 10, expected at least run\.grace_s = 30"),
        (["--signal-before", "soon"], r"--signal-before: got 'soon', expected a time such as 30s, 10m or 1\.5h"),
        (["--partition", "a b"], "--partition: got 'a b', expected one word"),
        (["--mem", ""], "--mem: got '', expected one word"),
        (["--port", "80"], "--port: got 80, expected 1024 to 65535"),
        (["--cpus-per-task", "0"], "--cpus-per-task: got 0, expected 1 or more"),
        (["--setup", "no/such.sh"], r"--setup: got no/such\.sh, which does not exist"),
        (["--setup", "activate it's"], "--setup: .* is not a valid shell command: no closing quotation"),
        (["run.dir=small.yaml"], r"run\.dir: got small\.yaml, which is a file"),
        (["--gpus-per-node", "2"], "not allowed with argument --workers-per-node"),
    ],
)
def test_invalid_options_are_rejected_with_one_line_message_and_nothing_is_written(slurm, capsys, options, said):
    before = sorted(slurm.rglob("*"))
    nodes = [] if "--nodes" in options else ["--nodes", "1"]
    try:
        code = main(["launch", "slurm", "small.yaml", "--workers-per-node", "2", *nodes, *options])
    except SystemExit as stop:
        code = stop.code
    err = capsys.readouterr().err
    assert code == 2
    assert re.search(said, err), err
    assert err.count("\n") == 1
    assert sorted(slurm.rglob("*")) == before


def test_time_limits_are_parsed_like_sbatch():
    given = {"90": 5400, "90:30": 5430, "1:00:30": 3630, "2-3": 183600, "2-3:04": 183840, "2-3:04:05": 183845}
    assert {text: parse_time_limit(text) for text in given} == given
    assert parse_time_limit("1:2:3:4") is parse_time_limit("1h") is None


def test_sbatch_options_become_script_directives(slurm, capsys):
    launch = ["launch", "slurm", "small.yaml", "--nodes", "1", "--workers-per-node", "1", "--mem", "1G"]
    for wrong in ("nodes=3", "qos high", "qos=a\nb"):
        assert main([*launch, "--sbatch", wrong]) == 2
        assert capsys.readouterr().err.startswith("gosgd: --sbatch: got ")
    assert not (slurm / "runs").exists()
    assert main([*launch, "--sbatch", "constraint=a100|h100", "--sbatch=--exclusive", "--setup", "true"]) == 0
    assert directives(slurm / "runs/small/slurm.sh")[-2:] == ["--constraint='a100|h100'", "--exclusive"]


@pytest.mark.parametrize(
    ("option", "replaced"),
    [
        *((option, "mem") for option in ("mem-per-cpu=2G", "mem-per-gpu=8G")),
        *((option, "cpus-per-task") for option in ("cpus-per-gpu=4", "tres-per-task=cpu=8")),
        *((option, "gpus-per-node") for option in ("gpus-per-task=2", "gpus=a100:2", "gres=tmp:1G,gpu:a100:2")),
        *((option, None) for option in ("gres=gpu_mem:16G", "gpu-bind=none", "mem-bind=local")),
    ],
)
def test_sbatch_option_replaces_our_request_for_the_same_resource(slurm, option, replaced):
    assert main(["launch", "slurm", "own.yaml", "--nodes", "1", "--gpus-per-node", "2", "--sbatch", option]) == 0
    script = (slurm / "runs/own/slurm.sh").read_text()
    assert f"#SBATCH --{option}\n" in script
    for ours in ("mem", "cpus-per-task", "gpus-per-node"):
        assert (f"--{ours}=" in script) == (ours != replaced)


def test_contradictory_requests_are_reported(slurm, capsys):
    launch = ["launch", "slurm", "own.yaml", "--nodes", "1", "--gpus-per-node", "2"]
    assert main([*launch, "--mem", "8G", "--sbatch", "mem-per-cpu=2G"]) == 2
    assert "got mem-per-cpu=2G together with --mem 8G, expected only one" in capsys.readouterr().err
    assert main([*launch, "--sbatch", "gpus-per-task=1"]) == 0
    assert "set up for 2 GPUs per node, but --sbatch gpus-per-task=1 requests 1" in capsys.readouterr().err


def test_the_exit_code_survives_a_signal_that_arrives_as_the_process_ends():
    script = f"""
        . {ROOT}/launch/cluster/wait_for.sh
        sleep() {{ command sleep 0.001; }}
        trap : USR2
        for _ in {{1..60}}; do
            (kill -USR2 $$; exit 75) &
            wait_for $!
            echo $?
        done
    """
    assert subprocess.check_output(["bash", "-c", script], text=True).split() == ["75"] * 60
