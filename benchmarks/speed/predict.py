"""Peak memory and CPU time of `gosgd predict`, beside loading the whole table with pandas and `RunConfig.preprocess`.

Each measurement has its own process, which first predicts a small table, so that the libraries are loaded.
"""

import multiprocessing
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pandas as pd
import torch

import gosgd
from benchmarks.common import command_line, peak_memory, report
from benchmarks.speed.tables import write_table
from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.launch.cli.main import main as gosgd_command
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner

_FEATURES = 10


def _train(folder: Path) -> None:
    write_table(folder / "small.csv", 200, _FEATURES)
    data = f"data={{name: table, path: {folder / 'small.csv'}}}"
    settings = ["model={name: mlp, hidden: [64]}", "train={steps: 5}", "run={device: cpu, tensorboard: false}"]
    loaded, directory = load("digits", [data, *settings], RunConfig), RunDirectory(folder / "run")
    directory.prepare(loaded, workers=1)
    Runner(loaded.config, directory, Job.from_environment(), resume=False).work()
    directory.release()


def _predict(way: str, table: Path) -> None:
    run_dir, out = table.with_name("run"), table.with_name("predictions.csv")
    if way == "gosgd predict":
        code = gosgd_command(["predict", str(run_dir), str(table), "--out", str(out)])
        assert code == 0, code
        return
    run, rows = gosgd.open_run(run_dir), pd.read_csv(table)
    with torch.no_grad():
        probability, label = run.load_model()(run.preprocess(rows)).softmax(1).max(1)
    rows[["label"]].assign(prediction=label.numpy(), probability=probability.numpy()).to_csv(out)


def _measure(way: str, table: Path) -> dict[str, float]:
    torch.set_num_threads(1)
    _predict(way, table.with_name("small.csv"))
    before, began = peak_memory.reset(), time.process_time()
    _predict(way, table)
    peak = peak_memory.peak()
    return {"cpu_seconds": time.process_time() - began, "peak_mb": peak / 1e6, "added_mb": (peak - before) / 1e6}


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.predict", __doc__)
    parser.add_argument("--rows", type=command_line.wholes(100), default="100000,1000000")
    given, found = command_line.begin(parser, arguments, rows="2000")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["gosgd.trainers.runner", "pandas"])
    results, lines = [], []
    with tempfile.TemporaryDirectory(prefix="gosgd-predict-") as folder:
        _train(Path(folder))
        table = Path(folder, "table.csv")
        for rows in map(int, given.rows.split(",")):
            write_table(table, rows, _FEATURES)
            for way in ("gosgd predict", "pandas"):
                with ProcessPoolExecutor(1, context) as process:
                    measured = process.submit(_measure, way, table).result()
                results.append({"way": way, "rows": rows, **measured})
                lines.append([way, f"{rows:,}", *(f"{value:.1f}" for value in measured.values())])
    print(report.table(["", "rows", "CPU seconds", "peak, MB", "added, MB"], lines))
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
