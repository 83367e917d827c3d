"""Files that release 3d812c8 read correctly still give the same batches, whose hashes were recorded with its code."""

import hashlib

import numpy as np
import pytest
from PIL import Image
from pydantic import TypeAdapter

from gosgd.trainers.data import DATA, build

CASES = {
    "csv": {"name": "table", "path": "header.csv", "normalize": False},
    "csv without header": {"name": "table", "path": "plain.csv", "target": 0, "delimiter": ";", "normalize": False},
    "csv with test file": {"name": "table", "path": "header.csv", "test_path": "header.csv", "normalize": False},
    "npz": {"name": "table", "path": "t.npz", "normalize": False, "train_samples": 50},
    "tokens": {"name": "tokens", "path": "ids.bin", "context": 8},
    "tokens with held-out file": {"name": "tokens", "path": "train.bin", "context": 8},
    "text file": {"name": "text", "path": "texts/a.txt", "context": 8},
    "folder of one text file": {"name": "text", "path": "texts", "context": 8},
    "text with held-out file": {"name": "text", "path": "train.txt", "context": 8},
    "images": {"name": "image_folder", "root": "images/train", "size": 6, "normalize": False},
    "images with splits": {"name": "image_folder", "root": "images", "size": 6, "grayscale": True, "normalize": False},
}
HASHES = {
    "csv": "1c74a567bad08e12",
    "csv without header": "fed0c180b56b60c2",
    "csv with test file": "0c77dac88000c514",
    "npz": "46e299f44c619979",
    "tokens": "3f4880628b002dfa",
    "tokens with held-out file": "5ab7dc8e4dbdaeec",
    "text file": "3e0f80ec49cdbd5a",
    "folder of one text file": "3e0f80ec49cdbd5a",
    "text with held-out file": "4723d5548e94f2b8",
    "images": "6f74a7dcf4527607",
    "images with splits": "a3b67b1f597844ad",
}


def write_files(folder):
    random = np.random.RandomState(0)
    x, y = random.randn(80, 3) * 1000, random.randint(8, 12, 80)
    rows = list(zip(x.tolist(), y.tolist(), strict=True))
    (folder / "header.csv").write_text("a,b,c,kind\n" + "".join(f"{a}, {b:e},{c:+},k{k}\n" for (a, b, c), k in rows))
    (folder / "plain.csv").write_text("".join(f'{k};{a};"{b}";{c}\r\n' for (a, b, c), k in rows))
    np.savez(folder / "t.npz", x=x.astype(np.float32), y=y)
    for name, dtype in (("ids", "uint16"), ("train", "uint32"), ("val", "uint32")):
        random.randint(0, 50000, 900).astype(dtype).tofile(folder / f"{name}.bin")
    for place in ("train/b", "train/a", "train/a/more", "test/b", "val/a"):
        (folder / "images" / place).mkdir(parents=True)
        for mode in ("RGB", "L", "RGBA"):
            image = Image.fromarray(random.randint(0, 256, (6, 6, 3)).astype(np.uint8))
            image.convert(mode).save(folder / "images" / place / f"{mode}.png")
    (folder / "texts").mkdir()
    for name in ("texts/a", "train", "val"):
        lines = [f"Café {number} in 東京." for number in random.randint(0, 1000, 60)]
        (folder / f"{name}.txt").write_bytes(("\n".join(lines[:30]) + "\r\n".join(lines[30:])).encode())


def hash_of_batches(options):
    data = build(TypeAdapter(DATA.field()).validate_python(options | {"batch_size": 4}))
    stream = data.batches(rank=1, world_size=2, seed=3)
    digest = hashlib.sha256(repr((data.shape, data.classes)).encode())
    for batch in [*(next(stream) for _ in range(30)), *data.test_batches()]:
        for tensor in batch:
            digest.update(tensor.numpy().tobytes())
    return digest.hexdigest()[:16]


@pytest.mark.parametrize("case", CASES)
def test_the_batches_are_those_of_the_release(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_files(tmp_path)
    assert hash_of_batches(CASES[case]) == HASHES[case]
