"""Token files of nanoGPT, llm.c and NumPy, alone and in shards."""

import gzip
import os
from pathlib import Path

import numpy as np
import pytest
import torch
from support.batches import same, take
from test_data_build import built

from gosgd.trainers.data.text import token_files
from gosgd.utils.errors import UserError

IDS = np.random.RandomState(0).randint(0, 50257, 4000)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def raw(path, ids=IDS, dtype="uint16"):
    Path(path).parent.mkdir(exist_ok=True)
    ids.astype(dtype).tofile(path)


def llmc(path, ids=IDS, magic=20240520, dtype="uint16", count=None):
    header = np.zeros(256, np.int32)
    header[:3] = magic, 1, count or len(ids)
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_bytes(header.tobytes() + ids.astype(dtype).tobytes())


def npy(path, ids=IDS, dtype="int64"):
    with Path(path).open("wb") as file:
        np.save(file, ids.astype(dtype))


def read(path, **options):
    return built(name="tokens", path=path, context=16, batch_size=8, **options)


def batches(data):
    training = take(data.batches(rank=0, world_size=1, seed=0), 30)
    return [*training, *data.train_eval_batches(), *data.test_batches()]


@pytest.mark.parametrize(
    ("write", "says"),
    [
        (llmc, "llm.c, uint16"),
        (lambda path: llmc(path, magic=20240801, dtype="uint32"), "llm.c, uint32"),
        (lambda path: npy(path, dtype="uint16"), ".npy, uint16"),
        (lambda path: npy(path, dtype=">i4"), ".npy, int32"),
        (npy, ".npy, int64"),
        (lambda path: npy(path, IDS.reshape(40, 100)), ".npy with its rows joined, int64"),
        (lambda path: raw(path, dtype="uint32"), "no header, uint32"),
    ],
)
@pytest.mark.parametrize("name", ["ids.bin", "ids [1].npy"])
def test_token_format_is_detected_regardless_of_file_name(write, says, name):
    raw("plain")
    write(name)
    data = read(name)
    assert same(batches(data), batches(read("plain")))
    assert data.classes == IDS.max() + 1
    assert next(data.train_eval_batches())[0][0].tolist() == IDS[:16].tolist()
    assert data.summary == f"{name}: 4,000 tokens in 1 file ({says}); held out: the last 400"


@pytest.mark.parametrize("path", ["shards", "shards/part_*"])
def test_shards_are_concatenated_with_bounded_open_file_count(path, monkeypatch):
    monkeypatch.setattr(token_files, "_MAX_MAPPED_FILES", 3)
    raw("plain")
    expected = batches(read("plain"))
    for number, part in enumerate(np.array_split(IDS, 30)):
        (llmc, npy, raw)[number % 3](f"shards/part_{number:02}.bin", part)
    Path("shards/meta.pkl").touch()
    Path("shards/._part_00.bin").touch()
    descriptors = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
    data = read(path)
    assert same(batches(data), expected)
    assert len(os.listdir("/proc/self/fd")) <= descriptors + 6  # noqa: PTH208
    assert "4,000 tokens in 30 files" in data.summary
    assert data.summary.endswith("1 file of another type (.pkl), 1 hidden or system file") == (path == "shards")


@pytest.mark.parametrize(
    "options",
    [
        {"path": "test"},
        {"path": "test/*.bin"},
        {"path": "test/web_train_*.bin"},
        {"path": "test/*.bin", "test_path": "test/web_val_000.bin"},
        {"path": "test", "test_path": "test"},
    ],
)
def test_held_out_shards_are_never_trained_on(options):
    raw("train.bin", IDS[:3000])
    raw("val.bin", IDS[3000:])
    llmc("test/web_train_001.bin", IDS[:1000])
    llmc("test/web_train_002.bin", IDS[1000:3000])
    llmc("test/web_val_000.bin", IDS[3000:])
    llmc("test/web_test_000.bin", IDS[:500])
    data = read(**options)
    assert same(batches(data), batches(read("train.bin")))
    assert "3,000 tokens in 2 files (llm.c, uint16); held out: web_val_000.bin with 1,000 tokens" in data.summary


def shards_of_two_types(path):
    raw(f"{path}/a.bin")
    raw(f"{path}/b.bin", dtype="uint32")


@pytest.mark.parametrize(
    ("write", "says"),
    [
        (lambda path: torch.save(torch.tensor(IDS), path), "got a file of torch.save, expected .* np.save"),
        (lambda path: Path(path).write_bytes(gzip.compress(IDS.tobytes())), "got a gzip archive"),
        (lambda path: Path(path).write_text("15496 995 13\n" * 100), "got text, .* data.name=text"),
        (lambda path: Path(path).write_text("Some text.\n" * 100, "utf-16"), "got text"),
        (lambda path: Path(path).touch(), "is empty"),
        (lambda path: llmc(path, count=5000), "got 9,024 bytes, expected 11,024, as its header announces 5,000 ids"),
        (lambda path: llmc(path, magic=20240522), "multiple-choice questions"),
        (lambda path: npy(path, dtype="float32"), "got an array of float32, expected integers"),
        (lambda path: npy(path, dtype="object"), "cannot be read as an array of numbers"),
        (lambda path: npy(path, dtype="int16"), r"got token id -\d+, expected 0 or more"),
        (lambda path: npy(path, IDS.reshape(40, 100).T), "Fortran order"),
        (lambda path: (npy(path), os.truncate(path, 9000)), "cannot be read as an array of numbers"),
        (lambda path: Path(path).mkdir(), "found no .bin or .npy files in"),
        (
            shards_of_two_types,
            r"uint16 in .*a.bin and uint32 in .*b.bin\), expected the same type in all; set data.dtype",
        ),
    ],
)
def test_unsupported_token_files_are_rejected_with_reason(write, says):
    write("ids.pt")
    with pytest.raises(UserError, match=says) as caught:
        read("ids.pt")
    assert "ids.pt" in str(caught.value)
