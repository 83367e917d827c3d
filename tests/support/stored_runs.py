"""Run directories written by earlier releases of gosgd. tests/formats/make_runs.py generated them."""

import contextlib
import json
import os
import shutil
import tempfile
from pathlib import Path

import torch
from safetensors.torch import load_file


def _unpack() -> Path:
    """Unpack the stored runs, with the data and code that they use, into a temporary folder, once per test session."""
    target = Path(os.environ["TMPDIR"], "stored-runs")
    if not target.exists():
        folder = Path(tempfile.mkdtemp(dir=target.parent))
        for file in Path(__file__).parents[1].glob("formats/stored/*.*"):
            if file.suffix == ".xz":
                shutil.unpack_archive(file, folder)
            else:
                shutil.copy(file, folder)
        with contextlib.suppress(OSError):  # another test process was faster
            folder.rename(target)
    return target


STORED = _unpack()
_ALL = sorted(f"{path.parent.parent.name}/{path.parent.name}" for path in STORED.glob("*/*/env.json"))
SCRIPT_RUNS = [name for name in _ALL if name.endswith("/script")]
LOOP_RUNS = [name for name in _ALL if name.endswith("/loop")]
RUNS = [name for name in _ALL if not any(kind in name for kind in ("/script", "/loop", "/pickled"))]
"""The runs of the built-in trainer, with names such as `8fae1bd/gosgd`."""
RELEASES = [name.partition("/")[0] for name in RUNS if name.endswith("/gosgd")]
"""The names of the release folders that contain a GoSGD run."""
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
    """Return the version and the central variable of the server's newest snapshot, read without using gosgd."""
    server = run / "checkpoints" / "server"
    files = [max(folder.glob("version-*")) for folder in sorted(server.glob("part-*")) or [server]]
    return int(files[0].stem.removeprefix("version-")), torch.cat([load_file(file)["vector"] for file in files])


def contents(folder: Path) -> dict[Path, bytes]:
    """Return the content of every file below a folder, by path."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
