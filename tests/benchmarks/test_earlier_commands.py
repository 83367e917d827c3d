"""Benchmark commands documented by earlier releases still work, or report their replacement."""

import argparse
import importlib
import runpy
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.common import sleeping_optimizer
from benchmarks.speed import slow_worker

ROOT = Path(__file__).parents[2]

# Maps the arguments of `python -m benchmarks.` in earlier manuals to the benchmark that they run now.
COMMANDS = {
    "exchange --models 7m --workers 2": "speed.exchange",
    "exchange --models gpt2 --workers 2 --gossip-only --rounds 2 --steps 10": "speed.exchange",
    "trainer": "speed.trainer",
    "memory --steps 12": "speed.memory",
    "slow_worker --jobs 3": "speed.slow_worker",
    "regularizers": "speed.regularizers",
    "hosts --batch 64 --seeds 0": "speed.hosts",
    "scaling --measure --page": "speed.scaling",
    "stopped_workers": "faults.stopped_workers",
    "stress --messages 5000000": "faults.stress",
    "faults --plot FILE.png": "faults.disturbed_job",
    "consensus --plot FILE.png": "accuracy.consensus",
    "gap_to_fully_sync --data-root DIR --results FILE.jsonl": "accuracy.gap_to_fully_sync",
    "small_sample --data-root DIR --backgrounds IMAGES --results FILE.jsonl": "accuracy.small_sample",
    "maxmin --data-root DIR --results FILE.jsonl": "accuracy.maxmin",
    "tabular_data --results FILE.jsonl": "accuracy.tabular_data",
    "tables --results FILE.jsonl": "accuracy.tabular_data",
    "thesis list": "papers",
    "thesis comparison_digits comparison_mnist --data-root DIR": "papers",
    "thesis kept --scale cpu --data-root DIR --backgrounds IMAGES --pages docs/results": "papers",
    "other_libraries --environments DIR --minutes 30": "other_libraries",
    "peers --environments DIR --minutes 30": "other_libraries",
    "gpu --parts exchange --models 7m --workers 2 --rounds 8": "gpu",
}


class Parsed(Exception):  # noqa: N818 (it is no error)
    """Raised to end a benchmark once it has parsed its options, because the measurement takes minutes or hours."""


@pytest.mark.filterwarnings("ignore:.*found in sys.modules:RuntimeWarning")  # Other tests import the benchmarks.
@pytest.mark.parametrize(("typed", "present"), COMMANDS.items(), ids=COMMANDS)
def test_an_earlier_command_reaches_its_benchmark_with_all_options(typed, present, monkeypatch, request):
    def parse_args(parser, arguments=None):
        _, unknown = parser.parse_known_args(arguments)
        raise Parsed(parser.prog, unknown)

    handler = signal.getsignal(signal.SIGTERM)
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, handler))
    words = shlex.split(typed)
    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_args)
    monkeypatch.setattr(sys, "argv", words)
    with pytest.raises(Parsed) as parsed:
        runpy.run_module(f"benchmarks.{words[0]}", run_name="__main__")
    assert parsed.value.args == (f"python -m benchmarks.{present}", [])


@pytest.mark.parametrize("name", ["accuracy", "gpu_curves", "wires"])
def test_a_removed_command_says_so_in_one_line(name):
    done = subprocess.run([sys.executable, "-m", f"benchmarks.{name}"], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"benchmarks.{name} was removed: ")


def test_an_option_of_a_replaced_measurement_names_the_replacement(capsys):
    with pytest.raises(SystemExit):
        slow_worker.main(["--jobs", "3", "--help"])
    assert "--jobs, --job-steps: ignored, because benchmarks.simulation.time_to_accuracy" in capsys.readouterr().err


def test_the_optimizer_that_job_files_name_is_the_present_one():
    assert importlib.import_module("benchmarks.sleeping_optimizer") is sleeping_optimizer


def test_the_gpu_suite_runs_under_its_earlier_name():
    def stages(script):
        return subprocess.run(["bash", script, "--list"], cwd=ROOT, capture_output=True, text=True, check=True).stdout

    assert "transport" in stages("benchmarks/gpu_suite.sh")
    assert stages("benchmarks/gpu_suite.sh") == stages("benchmarks/gpu/suite.sh")
