"""Time and peak memory for reading a table, splitting it and normalizing it.

Each measurement has a process of its own, which first reads a small table, so that the libraries are loaded. The array
is the result: the features as float32. pandas reads the same file in the same way, but neither splits nor normalizes.
"""

import multiprocessing
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.csv as arrow_csv
import pyarrow.parquet as pq

from benchmarks.common import command_line, peak_memory, report
from gosgd.trainers.data import build
from gosgd.trainers.data.tables.table_dataset import TableConfig

FORMATS = ("csv", "parquet")
READERS = ("gosgd", "pandas")
_SMALL_ROWS = 200


def write_table(path: Path, rows: int, features: int) -> None:
    """Write random features with five decimals, and ten classes."""
    random = np.random.default_rng(0)
    columns = {f"feature_{number}": random.standard_normal(rows).round(5) for number in range(features)}
    table = pa.table({**columns, "label": random.integers(10, size=rows)})
    if path.suffix == ".csv":
        arrow_csv.write_csv(table, path)
    else:
        pq.write_table(table, path)


def _read(reader: str, path: Path) -> None:
    if reader == "gosgd":
        build(TableConfig(path=str(path)))
        return
    import pandas as pd

    frame = pd.read_csv(path) if path.suffix == ".csv" else pd.read_parquet(path)
    frame.drop(columns="label").to_numpy(np.float32)


def _measure_here(reader: str, small: Path, path: Path) -> dict[str, float]:
    _read(reader, small)
    before = peak_memory.reset()
    began = time.perf_counter()
    _read(reader, path)
    return {"seconds": time.perf_counter() - began, "peak_bytes": peak_memory.peak() - before}


def measure(folder: Path, kind: str, rows: int, features: int, rounds: int) -> list[dict[str, Any]]:
    """Return the measurements of each reader for one table."""
    small, path = folder / f"small.{kind}", folder / f"table.{kind}"
    write_table(small, _SMALL_ROWS, features)
    write_table(path, rows, features)
    table = {"format": kind, "rows": rows, "file_bytes": path.stat().st_size, "array_bytes": 4 * rows * features}
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["gosgd.trainers.data"])
    runs: dict[str, list[dict[str, float]]] = {reader: [] for reader in READERS}
    for turn in range(rounds):
        report.progress(f"{kind}, {rows:,} rows: round {turn + 1} of {rounds}")
        for reader in READERS:
            with ProcessPoolExecutor(1, context) as process:
                runs[reader].append(process.submit(_measure_here, reader, small, path).result())
    return [{**table, "reader": reader, "runs": runs[reader]} for reader in READERS]


def show(results: list[dict[str, Any]]) -> None:
    """Print the table."""
    lines = []
    for one in results:
        seconds = report.spread(run["seconds"] for run in one["runs"])
        peak = max(run["peak_bytes"] for run in one["runs"])
        sizes = [f"{one['rows']:,}", f"{one['file_bytes'] / 1e6:.0f}"]
        times = [seconds.text(2), f"{seconds.median / one['rows'] * 1e6:.2f}"]
        memory = [f"{peak / 1e6:.0f}", f"{peak / one['array_bytes']:.2f}"]
        lines.append([f"{one['reader']}, {one['format']}", *sizes, *times, *memory])
    print(report.table(["reader", "rows", "file, MB", "seconds", "µs a row", "peak, MB", "over the array"], lines))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.tables", __doc__)
    parser.add_argument("--rows", type=command_line.wholes(100), default="100000,1000000")
    parser.add_argument("--features", type=command_line.COUNT, default=20)
    parser.add_argument("--formats", type=command_line.some_of(FORMATS), default=",".join(FORMATS))
    parser.add_argument("--rounds", type=command_line.COUNT, default=3)
    given, found = command_line.begin(parser, arguments, rows="2000", formats="csv", rounds=1)
    results = []
    with tempfile.TemporaryDirectory(prefix="gosgd-tables-") as folder:
        for kind in given.formats.split(","):
            for rows in given.rows.split(","):
                results += measure(Path(folder), kind, int(rows), given.features, given.rounds)
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
