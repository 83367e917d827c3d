"""The run directories that releases of gosgd wrote; tests/releases/make_runs.py has made them."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import tarfile
import tempfile
from pathlib import Path

import torch
from safetensors.torch import load_file


def _extract(archive: Path, folder: Path) -> None:
    """`extractall` warns without its argument `filter`, which Debian's Python 3.11 lacks."""
    with tarfile.open(archive) as tar:
        for member in tar:
            path = folder / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(tar.extractfile(member).read())


def _unpack() -> Path:
    """Unpack the archives beside the runs' data and code, once per test session, in the session's temporary folder."""
    target = Path(os.environ["TMPDIR"], "stored-runs")
    if not target.exists():
        folder = Path(tempfile.mkdtemp(dir=target.parent))
        for file in Path(__file__).parents[1].glob("releases/stored/*.*"):
            if file.suffix == ".xz":
                _extract(file, folder)
            else:
                shutil.copy(file, folder)
        with contextlib.suppress(OSError):  # another test process was faster
            folder.rename(target)
    return target


STORED = _unpack()
_ALL = sorted(f"{path.parent.parent.name}/{path.parent.name}" for path in STORED.glob("*/*/env.json"))
SCRIPT_RUNS = [name for name in _ALL if name.endswith("/script")]
LOOP_RUNS = [name for name in _ALL if name.endswith("/loop")]
RUNS = [name for name in _ALL if "/script" not in name and "/loop" not in name]
"""The runs of the built-in trainer, with names such as `8fae1bd/gosgd`."""
RELEASES = [name.partition("/")[0] for name in RUNS if name.endswith("/gosgd")]
"""The folders that have a run of GoSGD."""
WITH_SERVER = [name for name in RUNS if (STORED / name / "checkpoints" / "server").is_dir()]


def copy_of(name: str) -> Path:
    """Copy a run, and the data and the code that it may use, to the working directory."""
    for file in ("text.txt", "table.csv", "stored_schedule.py", "stored_rule.py", "stored_loop.py", "stateful_loop.py"):
        shutil.copy(STORED / file, Path.cwd())
    return Path(shutil.copytree(STORED / name, Path("run")))


def json_of(path: Path) -> dict:
    return json.loads(path.read_text())


def newest_checkpoint(run: Path, rank: int) -> Path:
    return max((run / "checkpoints" / f"worker-{rank}").glob("step-*"))


def stored_center(run: Path) -> tuple[int, torch.Tensor]:
    """Number of moves and vector of the newest snapshot, read without gosgd."""
    server = run / "checkpoints" / "server"
    files = [max(folder.glob("version-*")) for folder in sorted(server.glob("part-*")) or [server]]
    return int(files[0].stem.removeprefix("version-")), torch.cat([load_file(file)["vector"] for file in files])


def contents(folder: Path) -> dict[Path, bytes]:
    """All files below a folder."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
