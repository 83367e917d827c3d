"""What a script's training with `balanced_sync` tells the launcher, and writes to the run directory."""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import math
import os
import shutil
import threading
import time
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.usable_memory import free_memory
from gosgd.gossip.devices.sharded_replicas import Part, Scattered
from gosgd.gossip.job import Job
from gosgd.gossip.membership.member import Finish, JobPhase
from gosgd.gossip.transports.shared_memory import SharedMemory
from gosgd.gossip.transports.vector_layout import VectorSpec
from gosgd.trainers.checkpoints import file_format
from gosgd.trainers.checkpoints.tensor_file import TensorFile
from gosgd.trainers.run_files.run_directory import packages
from gosgd.trainers.run_files.run_summary import RunSummary, empty_summary
from gosgd.trainers.user_scripts.config import BALANCED
from gosgd.trainers.user_scripts.files.job_marks import Stopped
from gosgd.trainers.user_scripts.files.run_files import RunFiles
from gosgd.trainers.user_scripts.health.losses import check_finite
from gosgd.trainers.user_scripts.journal.store import Archive
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.status import Position
from gosgd.trainers.user_scripts.synchronous.balancing.account import Account
from gosgd.trainers.user_scripts.synchronous.restart.snapshots import Snapshot
from gosgd.trainers.user_scripts.terminal import NOTE

_log = logging.getLogger("gosgd")


class Saved(NamedTuple):
    """Content of the checkpoint.

    Attributes:
        steps: the updates that it contains.
        is_at_step: whether it is of the beginning of a step. Otherwise the script may not have stepped its schedulers.
        obstacle: why all ranks start again with equal parts, or an empty text.
        short_of_memory: see `Plan`.
        reached: the `Position.step` of each rank that was dead or behind.
        journals: see `Archive`; None if one has failed, and in the runs of gosgd 0.4.0.
        operation: the journal's name of the collective operation in which the script was waiting, if any.
    """

    snapshot: Snapshot
    ranks: int
    steps: int
    is_at_step: bool
    obstacle: str
    short_of_memory: list[int]
    reached: dict[int, int]
    journals: dict[str, Any] | None = None
    operation: str | None = None


class RunRecords:
    """Reports the progress of one process, and writes and reads the checkpoint of the run for it."""

    def __init__(self, files: RunFiles, job: Job, ranks: Ranks) -> None:
        self._run = files.run
        self._directory = files.directory
        self._job = job
        self._ranks = ranks
        self._marks = files.marks
        self._records = files.records
        self.deviations = files.deviations
        self._checkpoint = files.checkpoint
        self._evaluated = files.directory.checkpoints / "evaluated"
        self.archive = Archive(ranks.board, files.directory.journal.absolute())
        self._writer: threading.Thread | None = None
        self._said: set[str] = set()
        self._transport: SharedMemory | None = None
        self._began_at = math.inf
        self._first_step: int | None = None
        self._steps = self._samples = self._periods = 0
        self._figures: Callable[[], dict[str, Any]] = dict

    # ---- progress

    def begin(self) -> None:
        """Show this worker to the launcher, which reads its steps from shared memory as for every method."""
        self._began_at = self._job.started_at()
        if self._job.hosts is not None:
            with contextlib.suppress(OSError):  # other hosts then write a checkpoint too
                self._marks.spill.mkdir(mode=0o700, exist_ok=True)
        if not self._ranks.group.index:
            self._transport = SharedMemory(self._job.directory, self._job.rank, VectorSpec(1, torch.float32))
            self._transport.status.become_active()
            self._transport.status.set_job_phase(JobPhase.BEGUN)
            self._transport.status.set_part(0)
            self._transport.appear()
        if not self._ranks.is_guest:
            self.say(
                f"method: {BALANCED}; the script keeps its batches, fast workers may compute rows of slow ones,"
                " and a worker that dies is restarted"
            )

    def earlier_deaths(self) -> dict[int, int]:
        """Return how often each rank had died before all started again."""
        deaths, size = self._marks.earlier_deaths(), self._ranks.group.size
        return {rank: deaths[rank // size] for rank in range(self._ranks.size) if rank // size in deaths}

    def count_step(self, steps: int, account: Account) -> None:
        """Take note of the updates so far, and write the metrics if they are due."""
        self._first_step = steps if self._first_step is None else self._first_step
        self._samples += (steps - self._steps) * sum(account.parts.values()) if self._steps else 0
        self._steps = steps
        if self._transport is None:
            return
        part = account.parts.get(self._ranks.rank, 0)
        self._transport.status.set_steps(steps, steps - self._first_step)
        self._transport.status.set_part(part)
        self._figures = functools.partial(account.figures, self._ranks.rank)
        if steps % self._run.run.log_every == 0:
            self._records.announce(samples_per_step=sum(account.parts.values()) // self._job.workers)
            self._write_metrics()

    def _write_metrics(self) -> None:
        if self._transport is not None:
            self._records.write_line(self._steps, self._transport.status.steps_made, self._steps, self._figures)

    def _summary(self, interrupted: bool) -> RunSummary:
        summary = empty_summary(self._run.name, BALANCED, self._job.workers, self._directory)
        summary["seconds"] = time.time() - self._began_at
        summary["steps"], summary["steps_total"] = self._steps, self._steps * self._job.workers
        summary["samples_per_second"] = self._samples / max(summary["seconds"], 1e-9)
        summary["interrupted"] = interrupted
        return summary

    # ---- lines for the user

    def say(self, line: str, level: int = NOTE, key: str = "") -> None:
        """Show a line on the terminal. Of the lines with one `key`, the job shows the first."""
        if not key or (key not in self._said and self._job.directory.claim(f"said-{key}")):
            _log.log(level, "%s", line)
        self._said.add(key)

    def say_once(self, line: str) -> None:
        """Show a line on the terminal, unless a process of this host has."""
        self.say(line, key=f"{zlib.crc32(line.encode()):x}")

    def mark_plain(self, why: str) -> None:
        """Tell the launcher and the user that the script runs as under torchrun."""
        self._marks.mark_plain()
        self.say(f"the script runs as under torchrun and gains nothing, because {why}", key="plain")

    # ---- the checkpoint

    def is_checkpoint_due(self, is_writer: Callable[[], bool]) -> bool:
        """Return whether another period is over, and this process is free to write the checkpoint."""
        every_s = self._run.run.checkpoint_every_s
        if self._writer is not None and self._writer.is_alive():
            return False
        periods = int((time.time() - self._began_at) / every_s) if every_s else 0
        is_new, self._periods = periods > self._periods, periods
        return is_new and is_writer()

    def shares_directory(self, host: str) -> bool:
        """Return whether a host writes its checkpoint to the same file as this one."""
        return host == self._ranks.own.host or os.access(self._marks.spill_of(host), os.F_OK)

    def claims_checkpoint(self, position: Position) -> bool:
        """Return whether this process is the first with its run directory to ask for the checkpoint of a position."""
        name = f"saves-{position}"
        if not self._job.directory.claim(name):
            return False
        hosts = {self._ranks.own.host, *(status.host for status in self._ranks.others().values() if status)}
        try:
            (self._marks.spill_of(min(filter(self.shares_directory, hosts))) / name).touch(exist_ok=False)
        except OSError as error:  # after any other error, two checkpoints are better than none
            return not isinstance(error, FileExistsError)
        return True

    def save(self, read: Callable[[], Saved], evaluated: Sequence[Snapshot], in_background: bool) -> bool:
        """Write the checkpoint, and return whether that has worked or is under way.

        Args:
            evaluated: the weights that the script has copied or saved so far.
            in_background: whether a thread may write a copy of the state, if the host has room for one.
        """
        self.wait_for_checkpoint()
        try:
            saved = read()
            check_finite(saved.snapshot.state["weights"].values())
            tensors = [one for one in tree_leaves(saved.snapshot.state) if isinstance(one, Tensor)]
            in_background = in_background and 2 * sum(one.nbytes for one in tensors) < free_memory()
            file = self._file_of(saved, copies=in_background)
        except Exception as error:  # the script needs no checkpoint of ours
            return self._note_unwritten(error)

        def write() -> bool:
            try:
                self.archive.write_segments(saved.journals or {})
                file.write(self._checkpoint.path)
            except Exception as error:
                return self._note_unwritten(error)
            self._save_evaluated(evaluated)
            return True

        if not in_background:
            return write()
        self._writer = threading.Thread(target=write, name="gosgd-checkpoint")
        self._writer.start()
        return True

    def _note_unwritten(self, error: Exception) -> bool:
        _log.warning("the checkpoint of step %d is not written: %s", self._steps, error)
        return False

    def wait_for_checkpoint(self) -> None:
        """Wait until one that is being written in the background is complete."""
        if self._writer is not None:
            self._writer.join()
            self._writer = None

    def _file_of(self, saved: Saved, copies: bool = False) -> TensorFile:
        state = dict(saved.snapshot.state)
        weights = state["weights"]
        trained = {name: one for name, one in weights.items() if one.requires_grad and one.is_floating_point()}
        state["weights"] = {name: one for name, one in weights.items() if name not in trained}
        state["trained"] = {name: one.shape for name, one in trained.items()}
        vector = _joined(list(trained.values()))
        about = file_format.About(
            step=saved.steps,
            worker=self._ranks.rank,
            workers=self._ranks.size,
            incarnation=self._ranks.own.generation,
            job=max(0, self._directory.job_number()),
            method=BALANCED,
            optimizer="",
            fingerprint=0,
            dimension=vector.shape[0],
            packages=packages(),
            job_step=saved.steps,
        )
        script = {
            "position": saved.snapshot.position.step,
            "state": state,
            "is_at_step": saved.is_at_step,
            "equal_parts": saved.obstacle,
            "short_of_memory": saved.short_of_memory,
            "reached": saved.reached,
            "journals": saved.journals,
            "operation": saved.operation,
            "deviations": self.deviations.entries(),
        }
        content = {"vector": vector, "began_at": self._checkpoint.run_began_at, "script": script}
        return file_format.to_file(about, content, copy=copies)

    def read(self) -> Saved | None:
        """Return the checkpoint, or None if there is none of this method.

        Raises:
            UserError: it is damaged.
        """
        return self._read(self._checkpoint.path)

    def _read(self, path: Path) -> Saved | None:
        if not path.exists():
            return None
        about, content = file_format.read(path)
        if "script" not in content:
            return None
        self._checkpoint.run_began_at = content["began_at"]
        script = content["script"]
        self.deviations.extend(script.get("deviations", ()))
        state = script["state"]
        shapes = state.pop("trained")
        parts = content["vector"].split([shape.numel() for shape in shapes.values()])
        state["weights"] |= {name: part.view(shape) for (name, shape), part in zip(shapes.items(), parts, strict=False)}
        snapshot = Snapshot(Position(1, 0, script["position"]), state)
        # gosgd 0.4.0 has other entries here, about batches that it cut in the loader.
        division = script.get("equal_parts", ""), script.get("short_of_memory", [])
        return Saved(
            snapshot,
            about.workers,
            about.step,
            script["is_at_step"],
            *division,
            script["reached"],
            script.get("journals"),
            script.get("operation"),
        )

    def check_ranks(self, saved: Saved) -> None:
        """Raise a `UserError` unless this job can continue from a checkpoint."""
        if saved.ranks != self._ranks.size:
            raise UserError(
                f"got {self._ranks.size} ranks, expected {saved.ranks} as in {self.path}, because the script's steps"
                " depend on their number; resume with as many, or start a new run"
            )

    def read_snapshot(self) -> Snapshot | None:
        """Return the state in the checkpoint."""
        saved = self.read()
        return None if saved is None else saved.snapshot

    @property
    def has_own_checkpoint(self) -> bool:
        """Whether the script has loaded a file that this run has written, and so resumes by itself."""
        return self._checkpoint.has_loaded_file_of_run

    @property
    def path(self) -> os.PathLike[str]:
        """The file of the checkpoint."""
        return self._checkpoint.path

    # ---- the weights of earlier evaluations, with which a resumed script repeats its decisions

    def _save_evaluated(self, kept: Sequence[Snapshot]) -> None:
        """Let the run directory have these snapshots, and no others."""
        paths = {self._path_of_evaluated(snapshot.position): snapshot for snapshot in kept}
        try:
            for path in set(self._evaluated.glob("*.safetensors")) - paths.keys():
                path.unlink(missing_ok=True)
            for path, snapshot in paths.items():
                if not path.exists():
                    self._evaluated.mkdir(mode=0o700, exist_ok=True)
                    self._file_of(Saved(snapshot, self._ranks.size, 0, False, "", [], {})).write(path)
        except (OSError, UserError) as error:
            _log.warning("the weights of earlier evaluations are not written: %s", error)

    def read_evaluated(self, position: Position) -> Snapshot | None:
        """Return the weights that an earlier job has had at a position, or None if they are not kept."""
        saved = self._read(self._path_of_evaluated(position))
        return None if saved is None else saved.snapshot

    def forget_evaluated(self) -> None:
        """Remove them, because the script is complete or begins anew."""
        self.wait_for_checkpoint()
        shutil.rmtree(self._evaluated, ignore_errors=True)

    def _path_of_evaluated(self, position: Position) -> Path:
        return self._evaluated / f"position-{position.step}.safetensors"

    # ---- the end

    def stop(self, has_saved: bool) -> NoReturn:
        """End the script after a signal. It would otherwise save an unfinished model as its result."""
        self._ranks.board.put("stopped")
        self._write_metrics()
        self._records.write_summary(self._summary(interrupted=True))
        self.leave(Finish.WITHDRAWN)
        raise Stopped(0 if has_saved else 1)

    @property
    def can_start_all_again(self) -> bool:
        """Whether one launcher has started all processes of the job."""
        return self._marks.has_one_launcher() and not (self._ranks.has_guests or self._ranks.is_guest)

    @property
    def may_be_new_start(self) -> bool:
        """Whether this job may follow a request for a new start. With several launchers the user makes that start."""
        return self._marks.is_new_start() or not self._marks.has_one_launcher()

    def start_all_again(self, has_saved: bool) -> NoReturn:
        """End the script, and ask the launcher to start all ranks from the checkpoint."""
        self._marks.ask_for_new_start(is_planned=has_saved)
        raise Stopped(1)

    def end_if_all_start_again(self) -> None:
        """End the script if another rank has asked for a new start from its checkpoint."""
        if self._marks.new_start() is not None:
            raise Stopped(1)

    @property
    def has_stopped(self) -> bool:
        """Whether a member has left after a signal."""
        return self._ranks.board.has("stopped")

    def complete(self, lines: Sequence[str], interrupted: bool = False) -> None:
        """Keep the summary, and show the last lines."""
        self._write_metrics()
        self._marks.keep_summary(self._summary(interrupted))
        for line in lines:
            self.say(line)
        self.leave(Finish.ALL_STEPS_DONE)

    def leave(self, finish: Finish) -> None:
        """Tell the launcher that this worker makes no more steps."""
        self.wait_for_checkpoint()
        if self._transport is not None:
            self._transport.status.set_finish(finish)
            self._transport.status.become_gone()
            self._transport.close()
            self._transport = None


def _joined(tensors: Sequence[Tensor]) -> Scattered:
    """Return tensors as one vector of a type that holds all their values. Only those of other types are copied."""
    dtype = functools.reduce(torch.promote_types, {one.dtype for one in tensors} or {torch.float32})
    starts = list(itertools.accumulate((one.numel() for one in tensors), initial=0))
    of_one_type = (one.detach() if one.dtype == dtype else one.detach().to("cpu").to(dtype) for one in tensors)
    return Scattered(torch.Size([starts[-1]]), dtype, list(map(Part, starts, of_one_type)))
