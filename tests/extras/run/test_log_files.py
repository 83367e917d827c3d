"""After a restart, a log file has each line exactly once, however much of it the previous process had written."""

import contextlib
import os

import pytest
from support.remote_objects import in_new_process, reaped

from gosgd.extras.run.ranks.board import Board
from gosgd.extras.run.recovery.log_files import LogFiles


class Script:
    """Imitates a script that logs two lines per step, with a timestamp (`minute`) that differs between processes."""

    def __init__(self, folder, rank, minute):
        self.path, self.rank, self.minute = folder / "train.log", rank, minute
        self.logs = LogFiles(folder / "journal", Board(folder / "board"), rank, exempt=(f"{folder}/journal",))
        self.logs.follow()

    def begin(self, mode, continues=True):
        self.file = self.path.open(mode)
        self.logs.prepare_training()
        self.logs.begin_training(continues)

    def line(self, step, name):
        return f"12:{self.minute}:00 rank {self.rank} step {step} {name}\n"

    def train(self, steps):
        for step in steps:
            self.logs.begin_step(step)
            self.file.writelines([self.line(step, "loss"), self.line(step, "norm")])

    def die_in(self, step, characters):
        """Simulate a kill after only the first `characters` characters of a step's lines have reached the file."""
        self.logs.begin_step(step)
        self.file.write((self.line(step, "loss") + self.line(step, "norm"))[:characters])
        self.file.flush()

    def end(self):
        self.file.close()
        self.logs.release()


class Printing(Script):
    """A `Script` that logs to standard output, which goes to a different file in each process."""

    def __init__(self, folder, minute):
        os.dup2(os.open(folder / f"stdout-{minute}", os.O_WRONLY | os.O_CREAT), 1)
        super().__init__(folder, 0, minute)
        self.file = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115
        self.logs.prepare_training()
        self.logs.begin_training(continues=True)


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:

        def start(mode, minute, rank=0, continues=True):
            (process,) = stack.enter_context(reaped([in_new_process(Script, tmp_path, rank, minute)]))
            process.answer()
            process.ask("begin", mode, continues)
            return process

        yield start


def logged(folder, rank=0):
    return [line[9:] for line in (folder / "train.log").read_text().splitlines() if f"rank {rank}" in line]


def expected(steps, rank=0):
    return [f"rank {rank} step {step} {name}" for step in steps for name in ("loss", "norm")]


@pytest.mark.parametrize(("mode", "characters", "steps"), [("w", 0, 6), ("a", 28, 6), ("w", 45, 4), ("a", 56, 4)])
def test_a_successor_adds_what_the_log_lacks(tmp_path, start, mode, characters, steps):
    first = start(mode, 10)
    first.ask("train", range(3))
    first.ask("die_in", 3, characters)
    second = start(mode, 11)
    second.ask("train", range(steps))
    second.ask("end")
    assert logged(tmp_path) == expected(range(steps))


def test_the_lines_of_another_rank_in_the_same_file_are_not_taken_for_the_own(tmp_path, start):
    first, other = start("a", 10), start("a", 10, rank=1)
    first.ask("train", range(2))
    first.ask("die_in", 2, 28)
    other.ask("train", range(4))
    other.ask("end")
    second = start("a", 11)
    second.ask("train", range(4))
    second.ask("end")
    assert (logged(tmp_path), logged(tmp_path, 1)) == (expected(range(4)), expected(range(4), 1))


def test_a_script_that_resumes_by_itself_has_its_logs_as_under_torchrun(tmp_path, start):
    first = start("w", 10)
    first.ask("train", range(4))
    first.ask("end")
    second = start("w", 11, continues=False)
    second.ask("train", range(2))
    second.ask("end")
    assert logged(tmp_path) == expected(range(2))


def test_a_line_is_printed_once_although_several_processes_end_in_its_step(tmp_path):
    for minute, characters in [(10, 28), (11, 56), (12, 56), (13, None)]:
        with reaped([in_new_process(Printing, tmp_path, minute)]) as (process,):
            process.answer()
            process.ask("train", range(2 if characters else 4))
            if characters:
                process.ask("die_in", 2, characters)
            process.ask("end")
    printed = "".join(path.read_text() for path in sorted(tmp_path.glob("stdout-*")))
    assert [line[9:] for line in printed.splitlines()] == expected(range(4))
