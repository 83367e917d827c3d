"""The tests with the marker `gpu`. Each file gets its own process, because a CUDA error makes a process unusable."""

import sys
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from benchmarks.common.train_command import ROOT
from benchmarks.gpu.commands import Command, file_name
from benchmarks.gpu.results import FAILED, PASSED

_NO_TESTS_COLLECTED = 5


def files() -> list[Path]:
    """Return the files with GPU tests. Those that have the most come first, so that all lanes end together."""
    marks = {path: path.read_text().count("mark.gpu") for path in sorted(ROOT.glob("tests/**/test_*.py"))}
    return sorted(filter(marks.get, marks), key=lambda path: -marks[path])


def command(path: Path, scratch: Path) -> Command:
    outcomes = scratch / f"{file_name(path.name)}.xml"
    options = ["-v", "-ra", "--tb=short", "--durations=5", "-p", "no:cacheprovider", "-W", "default", "-m", "gpu"]
    arguments = [sys.executable, "-m", "pytest", *options, f"--junitxml={outcomes}", str(path)]
    return Command("GPU tests", path.name, arguments, ROOT, {"GOSGD_TEST_GPU": "1"}, partial(_judge, outcomes))


def _judge(outcomes: Path, code: int) -> dict[str, Any]:
    passed, failures, skips = 0, [], Counter[str]()
    # An interrupted test has an entry without a name.
    for case in ElementTree.parse(outcomes).iterfind(".//testcase[@name]") if outcomes.exists() else ():
        if case.find("failure") is not None or case.find("error") is not None:
            failures.append(case.attrib["name"])
        elif (skip := case.find("skipped")) is not None:
            skips[skip.attrib["message"]] += 1
        else:
            passed += 1
    fields = {"tests": {PASSED: passed, FAILED: len(failures), "skipped": skips.total()}, "skips": dict(skips)}
    if code in (0, _NO_TESTS_COLLECTED):  # some files are only for the emulator
        return fields | {"status": PASSED}
    return fields | {"status": FAILED, "reason": ", ".join(failures) or f"exit code {code}"}
