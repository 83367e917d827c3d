"""Input beyond a stated limit is rejected before it is processed, and large input below the limits works."""

import json
import resource
from pathlib import Path

import numpy as np
import pytest
from support.commands import gosgd, main

from gosgd.trainers.data.tables.base import MAX_COLUMNS
from gosgd.trainers.data.tables.options import TableConfig
from gosgd.trainers.data.tables.reading import read_table
from gosgd.utils import progress_bars


def assert_rejected(capsys, arguments, message):
    assert main(arguments) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--methods ring --workers 100000 --dim 1 --repeats 1", "ring: got 100,000 workers, expected at most 4,096"),
        ("--workers 10000000000", "--workers: got 10000000000, expected at most 1,000,000"),
        ("--steps 10000000000", "--steps: got 10000000000, expected at most 100,000,000"),
        (f"--clock tick --slow {10**30}", "expected at most 1,000,000"),
    ],
)
def test_an_oversized_consensus_simulation_is_rejected(capsys, options, message):
    assert_rejected(capsys, ["consensus", *options.split()], message)


def test_a_long_consensus_simulation_shows_its_progress(capsys, monkeypatch):
    tqdm = progress_bars.tqdm
    monkeypatch.setattr(progress_bars, "tqdm", lambda **options: tqdm(**options | {"delay": 0, "mininterval": 0}))
    assert gosgd(["consensus", "--steps", "20", "--dim", "2", "--rhos", "0.1"]) == 0
    assert "simulating:  50%" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "write", "message"),
    [
        ("k.csv", lambda path: path.write_text("0," * 4999 + "1\nnot,read\n"), "got rows of 5,000 entries, expected 2"),
        ("k.npy", lambda path: np.lib.format.open_memmap(path, "w+", float, (5000, 5000)), "got rows of 5,000 entries"),
        ("k.csv", lambda path: path.write_text("1,0\n0,1\n" * 500_001), "1,000,002 rows, expected at most 1,000,000"),
        ("k.npy", lambda path: np.lib.format.open_memmap(path, "w+", float, (10**8, 2, 2)), "file of at most 1 GB"),
    ],
)
def test_an_oversized_matrix_file_is_rejected(tmp_path, capsys, name, write, message):
    write(tmp_path / name)
    assert_rejected(capsys, ["consensus", "--workers", "2", "--methods", str(tmp_path / name)], message)


@pytest.mark.parametrize(("length", "code"), [(50, 0), (400, 2)])
def test_a_chain_of_references_has_a_limit(job, capsys, length, code):
    chain = {f"a{index}": f"${{loop.chain.a{index + 1}}}" for index in range(length)} | {f"a{length}": 1}
    settings = {"name": "chain", "exchange": {"method": "gosgd"}, "train": {"steps": 1}}
    (job / "chained.py").write_text("def main(worker, chain): pass")
    (job / "chain.yaml").write_text(json.dumps(settings | {"loop": {"name": "chained:main", "chain": chain}}))
    assert main(["validate", "chain.yaml"]) == code
    assert ("got over 50 chained or nested references" in capsys.readouterr().err) == bool(code)


def test_a_chain_of_extended_files_has_a_limit(tmp_path, capsys):
    for index in range(400):
        (tmp_path / f"{index}.yaml").write_text(f"extends: {index + 1}.yaml")
    assert_rejected(capsys, ["validate", str(tmp_path / "0.yaml")], "got a chain of over 50 files")


@pytest.mark.parametrize("model", ["{name: gpt, layers: 1000000}", "{name: wide_resnet, depth: 1000000}"])
def test_a_model_of_a_million_layers_is_not_built(capsys, model):
    assert_rejected(capsys, ["validate", "digits", f"model={model}"], "2000")


def test_a_table_with_too_many_columns_is_rejected(tmp_path):
    (tmp_path / "t.csv").write_text("1," * MAX_COLUMNS + "0\n")
    np.savez(tmp_path / "t.npz", x=np.zeros((1, MAX_COLUMNS), bool), y=[0])
    for path in tmp_path.glob("t.*"):
        with pytest.raises(ValueError, match="got 1,000,001 columns, expected at most 1,000,000"):
            read_table(TableConfig(path=str(path)))


@pytest.mark.slow
def test_a_wide_table_needs_little_memory_and_matches_columns_by_name(tmp_path):
    x = np.random.default_rng(0).integers(100, size=(6, 12_000)) / 4
    rows = [[*(f"gene{column}" for column in range(x.shape[1])), "label"]]
    rows += [[*map(str, values), ['"a,\nb"', "c"][row % 2]] for row, values in enumerate(x)]
    for name, order in (("train.csv", 1), ("test.csv", -1)):
        (tmp_path / name).write_text("".join(",".join(row[::order]) + "\n" for row in rows))
    config = TableConfig(path=str(tmp_path / "train.csv"), test_path=str(tmp_path / "test.csv"), target="label")
    limits = resource.getrlimit(resource.RLIMIT_AS)
    used_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used_bytes + 2**31, limits[1]))
    try:
        table = read_table(config)
    finally:
        resource.setrlimit(resource.RLIMIT_AS, limits)
    assert np.array_equal(table.x, np.vstack([x, x]))
    assert [table.class_names[label] for label in table.y] == ["a,\nb", "c"] * 6
    with (tmp_path / "train.csv").open("a") as file:
        file.write(("1," * x.shape[1] + "c\n") * 50 + "1,2\n")
    with pytest.raises(ValueError, match=r"train\.csv:61: got 2 cells, expected 12001"):
        read_table(config)
