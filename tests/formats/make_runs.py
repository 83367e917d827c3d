"""Creates the run directories with which the tests check that stored data of earlier releases still opens.

    python tests/formats/make_runs.py COMMIT [RUN ...] [--into NAME]

The code of COMMIT comes from `git archive` and trains tiny models in a temporary folder, with relative paths. The runs
are added to tests/formats/stored/NAME.tar.xz, where NAME is the commit by default. Logs and TensorBoard files are left
out, and in `env.json` the program path and the system description are replaced. Absolute paths become relative.
Everything else stays exactly as that code wrote it.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
STORED = HERE / "stored"
COMMON = ["train.epochs=null", "train.steps=12", "run.workers=2", "run.log_every=4", "run.eval_every=6"]
COMMON += ["run.checkpoint_every=8", "run.tensorboard=false"]
DIGITS = ["model.filters=[2]", "model.hidden=[4]", "optimizer.momentum=0.9", *COMMON]
TRACED = [*DIGITS, "exchange.trace=updates"]
ADAM = "optimizer={name: adam, lr: 0.01, schedule: {name: cosine}}"
GPT = ["data={name: text, path: text.txt, context: 8, batch_size: 4}", "optimizer.schedule.warmup=2"]
GPT += ["model={name: gpt, layers: 1, heads: 1, width: 4}", *COMMON]
TABLE = ["data={name: table, path: table.csv, target: kind, batch_size: 4}", "model={name: mlp, hidden: [4]}"]
PUSH_SUM = "{method: matrix, schedule: [[0.9, 0.2], [0.1, 0.8]], trace: updates}"
SIMULATED = ["simulate={step_time: [1, 2], bandwidth: 1kB/s}", "train.monitor={metric: loss, mode: min}"]
RULE = "{method: matrix, schedule: ring, tau: 5, rule: 'gosgd:Scaffold', local: ['head.*']}"
STREAMED = "{method: matrix, schedule: ring, tau: 4, overlap_steps: 3, blocks: 4, timeout_s: 600}"
IN_FLIGHT = "{method: persyn, tau: 4, overlap_steps: 3, blocks: 4}"
INT8 = "{method: gosgd, rho: 1, blocks: 4, wire_dtype: int8}"
DILOCO = "{method: matrix, schedule: complete, tau: 3, rule: {name: 'gosgd:DiLoCo', bits: 4}}"
MODULO = "{method: gosgd, rho: 1, blocks: 4, compress: modulo}"
OVERLAPPED = "tau: 4, overlap_steps: 3, blocks: 4"
AVERAGING = "outer_lr: 1, outer_momentum: 0"
EQUAL_STEPS = "simulate={step_time: 1}"
TWO_CARDS = "{step_time: 1, bandwidth: 1kB/s, links_per_node: 2}"
PERSONAL = ["data.partition={name: classes, per_worker: 5}", "exchange.local=['head.*']"]
WORST = "{metric: loss, mode: max}"
"""A `train.monitor` that selects an early model, which differs from the final one and stays selected after a resume."""
POWERSGD = "{method: fully_sync, compress: {name: powersgd, rank: 1}}"
IN_EPOCHS = [*COMMON, "train.steps=null", "train.epochs=5", f"exchange={POWERSGD}"]
RUNS = {
    "gosgd": ["digits", *TRACED, "exchange.rho=0.5", "regularizers=[{name: shade, weight: 0.001}]"],
    "gosgd_events": ["digits", *DIGITS, ADAM, "exchange.rho=0.5", "exchange.trace=events"],
    "gosgd_total": ["digits", *DIGITS, "train.stop=total"],
    "fully_sync": ["digits_fully_sync", *TRACED],
    "persyn": ["digits_persyn", *TRACED, "exchange.tau=5"],
    "easgd": ["digits_easgd", *TRACED, "exchange.tau=5"],
    "easgd_async": ["digits_easgd_async", *TRACED, "exchange.tau=5"],
    "downpour": ["digits_downpour", *TRACED],
    "downpour_sharded": ["digits_downpour", *TRACED, "exchange.server=sharded"],
    "async_diloco": ["digits", *DIGITS, "exchange={method: async_diloco, period: 3}"],
    "balanced_sync": ["digits", *DIGITS, ADAM, "exchange={method: balanced_sync}"],
    "regularized": ["digits_persyn", *TRACED, "exchange.tau=5", "regularizers=[{name: shade}, {name: vcl}]"],
    "matrix": ["digits", *DIGITS, "exchange={method: matrix, schedule: 'stored_schedule:pull', trace: updates}"],
    "shards": ["digits", *DIGITS, "data.partition={name: dirichlet, alpha: 1}", f"exchange={PUSH_SUM}"],
    "gpt": ["gpt", *GPT],
    "simulated": ["digits_persyn", *TRACED, "exchange.tau=5", *SIMULATED],
    "rule": ["digits", *DIGITS, f"exchange={RULE}"],
    "overlap": ["digits_persyn", *DIGITS, "exchange.tau=4", "exchange.overlap_steps=2", "run.eval_local=true"],
    "streamed": ["digits", *DIGITS, f"exchange={STREAMED}", f"simulate={TWO_CARDS}"],
    "replicated": ["digits", *DIGITS, "exchange={method: matrix, schedule: ring, tau: 3}", "train.replicate=2"],
    "merge": ["digits", *DIGITS, "exchange.rho=0.5", "exchange.rule=stored_rule:Smoothed"],
    "p2p": ["digits", *DIGITS, "exchange={method: p2p, schedule: ring}"],
    "blocks": ["digits", *DIGITS, "exchange.rho=0.5", "exchange.blocks=3"],
    "streamed_persyn": ["digits", *DIGITS, f"exchange={IN_FLIGHT}"],
    "int8": ["digits", *DIGITS, f"exchange={INT8}", "simulate={step_time: 1, latency: 2s}"],
    "diloco_4_bits": ["digits", *DIGITS, f"exchange={DILOCO}"],
    "modulo": ["digits", *DIGITS, f"exchange={MODULO}", "simulate={step_time: 1, latency: 2s}"],
    "modulo_matrix": [
        "digits",
        *DIGITS,
        f"exchange={{method: matrix, schedule: ring, {OVERLAPPED}, compress: modulo}}",
    ],
    "diloco_int2": ["digits", *DIGITS, f"exchange={{method: diloco, {OVERLAPPED}, compress: int2}}"],
    "diloco_sign": ["digits", *DIGITS, f"exchange={{method: diloco, {OVERLAPPED}, compress: sign, {AVERAGING}}}"],
    "diloco_fsdp": [
        "digits",
        *DIGITS,
        f"exchange={{method: diloco, {OVERLAPPED}, compress: int4}}",
        "train.shard=2",
    ],
    "loop": ["loop.yaml", *COMMON],
    "loop_stopped": ["stateful_loop.yaml", *COMMON, "loop.stop_at=3"],
    "loop_undisturbed": ["stateful_loop.yaml", *COMMON],
    "loop_in_epochs_stopped": ["stateful_loop.yaml", *IN_EPOCHS, "loop.stop_at=3"],
    "loop_in_epochs_undisturbed": ["stateful_loop.yaml", *IN_EPOCHS],
    "choco": ["digits", *DIGITS, "exchange={method: matrix, schedule: ring, rule: 'gosgd:ChocoSign'}"],
    "personal": ["digits_persyn", *DIGITS, "exchange.tau=5", *PERSONAL],
    "personal_events": ["digits", *DIGITS, "exchange={method: gosgd, rho: 1, trace: events}", *PERSONAL, EQUAL_STEPS],
    "best": ["digits_persyn", *TRACED, "exchange.tau=3", "data.held_out=validation", f"train.monitor={WORST}"],
    "table": ["digits", *TABLE, "optimizer.momentum=0.9", *COMMON],
}
COMMANDS = {name: ["train", *arguments, f"run.dir={name}"] for name, arguments in RUNS.items()}
COMMANDS["script"] = ["run", "--workers", "2", "--log-every", "4", "--run-dir", "script", "train.py", "12"]
COMMANDS["script_with_ddp"] = ["run", "--workers", "2", "--run-dir", "script_with_ddp", "train_with_ddp.py", "4"]
STOPPED = {"script_stopped": "split=[3,1]", "script_stopped_with_gossip": "method=gosgd"}
"""Script runs that are interrupted during their third epoch, with their `--exchange` option."""
for name, option in STOPPED.items():
    COMMANDS[name] = ["run", "--workers", "2", "--exchange", option, "--run-dir", name, "train_in_epochs.py", "20"]
IN_OPERATION = "script_stopped_in_operation"
COMMANDS[IN_OPERATION] = ["run", "--workers", "2", "--run-dir", IN_OPERATION, "train_with_average.py", "8"]
SWEPT = ["exchange={method: matrix, schedule: 'stored_schedule:pull'}", "seed=0,1"]
COMMANDS["sweep"] = ["sweep", *RUNS["table"], *SWEPT, "--out", "sweep"]
COMMANDS["tuned_sweep"] = ["sweep", "tuned_sweep.yaml", "--out", "tuned_sweep"]
COMMANDS["comparison"] = ["compare", "comparison.yaml", "--methods", "gosgd", "fully_sync", "--out", "comparison"]
PICKLED = """
import torch
import gosgd
from gosgd import DivergedError, Job
from gosgd.configs.support.errors import UserError


class Net(torch.nn.Sequential):
    names = DivergedError, Job, UserError

    def __init__(self):
        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, 10))


settings = {"train.epochs": None, "train.steps": 12, "run.tensorboard": False, "run.dir": "pickled"}
gosgd.train("digits_fully_sync", {"model": {"name": Net}, **settings}, workers=2)
"""
"""A program for commit fe1f08b whose pickled model names three classes by modules that have moved since."""
BALANCED = ("balanced_sync", "script_with_ddp", *STOPPED, IN_OPERATION)
LACKS = {
    "8fae1bd": ("async_diloco", "gpt", "script", *BALANCED),
    "3d812c8": ("async_diloco", "downpour_sharded", "script", *BALANCED),
    "825c959": ("async_diloco", "downpour_sharded", *BALANCED),
    "52b4b42": ("downpour_sharded", *BALANCED),
}
"""The runs that each commit cannot create. Commits that are not listed only lack the sharded server."""
WITH_PID = ["sh", "-c", 'LAUNCHER_PID=$$ exec "$@"', "sh"]
"""A command prefix that exports the launcher's PID, so that its scripts can send it a signal."""


def extract(commit, folder):
    """Extract the code of a commit into a folder. Return its import path and the command that runs it."""
    folder.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=HERE.parent.parent, check=True, stdout=subprocess.PIPE)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    if (folder / "src").is_dir():
        return folder / "src", [sys.executable, "-m", "gosgd"]
    return folder, [sys.executable, "-c", "import sys, launch.cli; sys.exit(launch.cli.main())"]


def keep(run, target):
    """Copy a run or a sweep, leaving out everything that identifies this machine."""
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(run, target, ignore=shutil.ignore_patterns("logs", "tb", "*.log", "report*"))
    for file in target.rglob("env.json"):
        environment = json.loads(file.read_text())
        environment["command"][0] = "gosgd"
        environment["system"] = "Linux"
        file.write_text(json.dumps(environment, indent=2) + "\n")
    for file in [*target.rglob("*.yaml"), *target.rglob("env.json")]:  # a sweep stores absolute paths
        file.write_text(file.read_text().replace(f"{run.parent}/", ""))


def pack(folder, archive):
    """Write a folder's files to an archive without owners and dates, so that equal contents give equal archives."""
    with tarfile.open(archive, "w:xz") as tar:
        for path in sorted(filter(Path.is_file, folder.rglob("*"))):
            member = tarfile.TarInfo(path.relative_to(folder.parent).as_posix())
            member.size = path.stat().st_size
            with path.open("rb") as file:
                tar.addfile(member, file)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit")
    parser.add_argument("runs", nargs="*", help=f"some of {', '.join(COMMANDS)} (default: all that it can make)")
    parser.add_argument("--into", metavar="NAME")
    given = parser.parse_args()
    names = given.runs or [name for name in COMMANDS if name not in LACKS.get(given.commit, ["downpour_sharded"])]
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        path, program = extract(given.commit, folder / "code")
        for file in [STORED / "text.txt", STORED / "table.csv", *STORED.glob("*.yaml"), *STORED.glob("*.py")]:
            shutil.copy(file, folder)
        environment = os.environ | {"PYTHONPATH": str(path), "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        release = folder / (given.into or given.commit)
        archive = STORED / f"{release.name}.tar.xz"
        if archive.exists():
            subprocess.run(["tar", "-xf", archive, "-C", folder], check=True)
        for name in names:
            command = [sys.executable, "-c", PICKLED] if name == "pickled" else [*program, *COMMANDS[name]]
            done = subprocess.run([*WITH_PID, *command], cwd=folder, env=environment)
            assert done.returncode == (128 + signal.SIGTERM if name == IN_OPERATION else 0), name
            keep(folder / name, release / name)
            pack(release, archive)


if __name__ == "__main__":
    main()
