"""Time and memory with which a worker starts on a folder of images, and its memory while it reads them.

Each measurement has a process of its own, which first reads a small folder, so that the libraries are loaded. Memory is
what the worker and its loader processes have added since; shared pages count once. The images are synthetic JPEG files,
in the page cache. The baseline is `in_memory: true`, on the smallest folder.
"""

import ctypes
import gc
import io
import multiprocessing
import os
import re
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np
from PIL import Image

from benchmarks.common import command_line, report
from gosgd.trainers.data import build
from gosgd.trainers.data.images.image_folder import ImageFolderConfig

_IMAGES_PER_CLASS = 200
_BATCH = 100


def write_folder(root: Path, images: int) -> None:
    """Add classes to a folder until it has this number of images."""
    for number in range(images // _IMAGES_PER_CLASS):
        folder = root / f"n{number:08d}"
        if folder.exists():
            continue
        folder.mkdir(parents=True)
        encoded = io.BytesIO()
        colours = np.random.default_rng(number).integers(256, size=(8, 8, 3), dtype=np.uint8)
        Image.fromarray(colours).resize((64, 64)).save(encoded, "JPEG")
        for image in range(_IMAGES_PER_CLASS):
            (folder / f"{folder.name}_{image}.JPEG").write_bytes(encoded.getvalue())


def _megabytes() -> float:
    total = 0
    for pid in [os.getpid(), *(child.pid for child in multiprocessing.active_children())]:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
        total += sum(map(int, re.findall(r"^Pss_(?:Anon|Shmem): +(\d+) kB", text, re.MULTILINE)))
    return total * 1024 / 1e6


def _measure_here(small: Path, config: ImageFolderConfig, reads: int) -> dict[str, float]:
    multiprocessing.set_start_method("fork", force=True)  # as in a worker
    build(ImageFolderConfig(root=str(small)))
    gc.freeze()  # as in a worker; a collection in a loader process would copy the objects of all libraries
    before, began, cpu = _megabytes(), time.perf_counter(), time.process_time()
    batches = build(config).batches(rank=0, world_size=1, seed=0)
    next(batches)
    found = {"start, s": time.perf_counter() - began, "start, CPU s": time.process_time() - cpu}
    for share, images in (("a tenth", reads // 10), ("all", reads - reads // 10)):
        for _ in range(images // _BATCH):
            next(batches)
        found[f"MB after {share}"] = _megabytes() - before
    ctypes.CDLL(None).malloc_trim(0)  # glibc keeps a varying number of freed batches
    found["MB in use"] = _megabytes() - before
    batches.close()
    return found


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.image_folder", __doc__)
    parser.add_argument("--files", type=command_line.wholes(2 * _IMAGES_PER_CLASS), default="25000,200000")
    parser.add_argument("--size", type=command_line.COUNT, default=64, help="data.size")
    parser.add_argument("--reads", type=command_line.COUNT, default=40_000, help="images that the worker draws")
    given, found = command_line.begin(parser, arguments, files="400", reads=1000)
    counts = sorted(map(int, given.files.split(",")))
    results = []
    lines = []
    with tempfile.TemporaryDirectory(prefix="image-folder-") as folder:
        small, root = Path(folder, "small"), Path(folder, "images")
        write_folder(small, 2 * _IMAGES_PER_CLASS)
        for files, in_memory in [(counts[0], True), *((count, None) for count in counts)]:
            case = f"{files:,} files, {'in memory' if in_memory else 'default'}"
            report.progress(case)
            write_folder(root, files)
            config = ImageFolderConfig(
                root=str(root),
                size=given.size,
                batch_size=_BATCH,
                in_memory=in_memory,
                loader_workers=0 if in_memory else 2,
            )
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                measured = process.submit(_measure_here, small, config, given.reads).result()
            results.append({"files": files, "in_memory": in_memory, **measured})
            lines.append([case, *(f"{value:.1f}" for value in measured.values())])
    print(report.table(["folder", *measured], lines))
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
