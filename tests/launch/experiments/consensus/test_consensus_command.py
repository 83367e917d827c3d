"""`gosgd consensus`: table, JSON and plot output, real worker processes, and invalid input."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.launching import environment, job_directories, processes, until

from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.launch.cli.main import main
from gosgd.launch.errors import RunFailedError
from gosgd.launch.experiments.consensus.live_workers import LiveWorker
from gosgd.launch.worker_pool import WorkerPool
from gosgd.utils.installed_packages import install_command

SMALL = ["consensus", "--workers", "4", "--dim", "5", "--steps", "40", "--repeats", "3"]
KEYS = {"method", "rho", "workers", "dim", "clock", "variance", "repeats", "steps", "mean", "sem", "theory"}


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


def document(capsys, *arguments):
    """Parse stdout as one JSON document."""
    assert main([*SMALL, *arguments, "--json", "-"]) == 0
    return json.loads(capsys.readouterr().out)


def test_copies_between_hosts_are_counted_apart_from_those_within_one(here, capsys):
    # Workers 0 to 3 share a host. Gossip at the distances 1, 2 and 4 leaves it from one, two and four of them.
    expected = {"ring": 2 / 4, "persyn": 2 * 7 / 8 / 4, "gosgd_uniform": 4 / 7, "gosgd": 7 / 12, "async_diloco": 4}
    arguments = "--workers=8", "--hosts=2", "--rhos=1", f"--methods={','.join(expected)},easgd_async"
    *runs, server = document(capsys, *arguments)["runs"]
    assert {run["method"]: run["messages_between_hosts"] for run in runs} == pytest.approx(expected)
    assert server["messages_between_hosts"] == server["messages"]
    assert main([*SMALL, "--hosts=3"]) == 2 and "expected a divisor of the 4 workers" in capsys.readouterr().err


def test_table_shows_simulated_error_theoretical_error_and_message_count(here, capsys):
    methods = ["--methods", "gosgd_uniform,persyn"]
    assert main(["consensus", "--dim", "20", "--steps", "200", "--repeats", "10", "--rhos", "0.4", *methods]) == 0
    said = capsys.readouterr().out
    rows = {line.split()[0]: line.split() for line in said.splitlines() if line.split()[1:2] == ["0.4"]}
    assert float(rows["gosgd_uniform"][3]) == pytest.approx(28, abs=4) and rows["gosgd_uniform"][2] == "0.4"
    assert rows["gosgd_uniform"][5] == "-"
    assert float(rows["persyn"][3]) == pytest.approx(5.6, rel=0.05)
    assert rows["persyn"][2] == "0.7" and rows["persyn"][5] == "5.6"
    assert "200 steps per worker" in said and max(map(len, said.splitlines())) < 100
    assert list(here.iterdir()) == []


@pytest.mark.parametrize(
    ("options", "converged"),
    [
        ("--methods ring,persyn,gosgd --workers 32 --rhos 0.15 --steps 200", [False, True, True]),
        ("--methods ring,one_peer_exponential --workers 8 --rhos 0.15 --steps 200", [True, True]),
        ("--methods gosgd --workers 32 --rhos 0.1 --steps 40 --repeats 30", [False]),
        ("--methods random_matching --workers 8 --rhos 0.1 --steps 600", [True]),
        ("--methods persyn,fully_sync --rhos 0.01 --steps 90", [False, True]),
    ],
)
@pytest.mark.slow
def test_unconverged_simulations_are_flagged(capsys, options, converged):
    assert main([*SMALL, "--dim", "20", *options.split(), "--json", "-"]) == 0
    out, err = capsys.readouterr()
    assert [run["converged"] for run in json.loads(out)["runs"]] == converged
    assert err.count("  not converged") == converged.count(False)
    assert ("warning: the level has not converged" in err) == (not all(converged))


def test_json_output_has_expected_schema(here, capsys):
    runs = document(capsys, "--rhos", "0.1,0.4", "--methods", "gosgd,persyn,none,fully_sync")["runs"]
    assert [(run["method"], run["rho"]) for run in runs] == [
        *[("gosgd", 0.1), ("gosgd", 0.4), ("persyn", 0.1), ("persyn", 0.4), ("none", None), ("fully_sync", None)]
    ]
    for run in runs:
        assert set(run) >= KEYS
        assert (run["workers"], run["dim"], run["clock"], run["variance"], run["repeats"]) == (4, 5, "round", 1.0, 3)
        assert run["steps"] == list(range(1, 41))
        assert len(run["mean"]) == len(run["sem"]) == 40
    assert runs[0]["theory"] is None
    assert runs[2]["theory"][8:11] == pytest.approx([9 * 3 * 5, 0, 3 * 5])
    assert runs[4]["theory"][-1] == pytest.approx(40 * 3 * 5)
    assert runs[5]["mean"] == pytest.approx([0.0] * 40, abs=1e-6)


def test_all_method_clock_and_delivery_options_are_accepted(here, capsys):
    names = "none,fully_sync,persyn,easgd,easgd_async,downpour,gosgd,pairwise"
    for clock, delivery in (("round", "queued"), ("tick", "instant")):
        runs = document(
            capsys, "--methods", names, "--rhos", "0.4", "--clock", clock, "--delivery", delivery, "--alpha", "0.2"
        )["runs"]
        assert [run["method"] for run in runs] == names.split(",")
        assert {(run["clock"], run["delivery"]) for run in runs} == {(clock, delivery)}


def test_results_are_reproducible_by_seed_and_scale_with_noise_variance(here, capsys):
    once, again = document(capsys), document(capsys)
    assert once == again
    other, larger = document(capsys, "--seed", "1"), document(capsys, "--variance", "4")
    assert other["runs"][0]["mean"] != once["runs"][0]["mean"]
    four_times = [4 * value for value in once["runs"][0]["mean"]]
    assert larger["runs"][0]["mean"] == pytest.approx(four_times, rel=1e-4)


@pytest.mark.slow
def test_long_simulation_is_subsampled_without_aliasing_exchange_period(here, capsys):
    found = document(capsys, "--clock", "tick", "--steps", "9000", "--rhos", "0.2", "--repeats", "1")["runs"]
    steps = found[0]["steps"]
    assert len(steps) <= 2000 and steps[-1] == 9000
    stride = steps[1] - steps[0]
    assert 4 % stride and 5 % stride
    assert found[0]["sem"] == [None] * len(steps)
    # Averaged over whole periods, PerSyn's consensus error per dimension is (M - 1) (tau M - 1) / (2 M).
    late = [mean for step, mean in zip(steps, found[1]["mean"], strict=True) if step > 4500]
    assert sum(late) / len(late) / 5 == pytest.approx(3 * 19 / 8, rel=0.1)


@pytest.mark.slow
def test_plot_and_json_files_are_written(here, capsys):
    assert main([*SMALL, "--plot", "consensus.png", "--json", "consensus.json", "--methods", "gosgd,none,easgd"]) == 0
    assert (here / "consensus.png").read_bytes().startswith(b"\x89PNG")
    assert len(json.loads((here / "consensus.json").read_text())["runs"]) == 7
    assert "gosgd" in capsys.readouterr().out


def test_single_worker_has_zero_consensus_error(here, capsys):
    runs = document(capsys, "--workers", "1", "--methods", "gosgd,persyn,none,pairwise,easgd,downpour")["runs"]
    assert all(run["mean"] == [0.0] * 40 for run in runs)


@pytest.mark.slow
def test_real_processes_match_simulated_consensus_error(here, capsys):
    """Also check that launch.py in the working directory does not shadow gosgd's package of that name."""
    (here / "launch.py").write_text("raise RuntimeError('theirs')\n")
    before = job_directories()
    arguments = [
        "--real",
        "--workers",
        "3",
        "--dim",
        "200",
        "--methods",
        "gosgd,persyn,none,easgd_async",
        "--rhos",
        "0.5",
    ]
    assert main([*SMALL, *arguments, "--plot", "live.png", "--json", "live.json"]) == 0
    found = json.loads((here / "live.json").read_text())
    assert [run["method"] for run in found["live"]] == ["gosgd", "persyn", "none", "easgd_async"]
    gosgd, persyn, none, easgd = found["live"]
    assert gosgd["steps"] == list(range(1, 41)) and gosgd["repeats"] == 1
    # The error per dimension is M - 1 = 2 times the steps since the last average. PerSyn averages on every second step,
    # and `none` never does.
    assert [value / 200 for value in persyn["mean"][:4]] == pytest.approx([2, 0, 2, 0], abs=0.6)
    assert none["mean"][-1] / 200 == pytest.approx(80, rel=0.3)
    exact = found["runs"][3]["theory"][20:]
    assert easgd["level"] == pytest.approx(sum(exact) / len(exact), rel=0.3)
    assert 0.3 < gosgd["level"] / found["runs"][0]["level"] < 3
    assert gosgd["sent"] == pytest.approx(0.5, rel=0.1) and 2 < gosgd["effective_workers"] <= 3
    assert "live" in capsys.readouterr().out
    assert (here / "live.png").exists()
    assert job_directories() == before


@pytest.mark.slow
@pytest.mark.nightly
def test_custom_merge_rule_and_delayed_averaging_give_predicted_consensus_error(here, capsys):
    (here / "deaf.py").write_text(
        "import gosgd\n\nclass Deaf(gosgd.UpdateRule):\n    def merge(self, weights, message, state): return weights\n"
    )
    options = "--methods gosgd,persyn --option rule=deaf:Deaf --option overlap_steps=2 --rhos 0.5 --workers 2 --real"
    deaf, overlapped = document(capsys, *options.split(), "--dim", "2000")["live"]
    # With two workers, each step that has not been averaged yet adds 1 to the consensus error per parameter.
    assert deaf["level"] / 2000 == pytest.approx(30.5, rel=0.1) and not deaf["converged"]
    assert overlapped["level"] / 2000 == pytest.approx(2.5, rel=0.1) and overlapped["converged"]


def test_worker_process_failure_is_reported_with_its_rank():
    """The broken pipe to the worker must not be mistaken for a closed stdout."""
    environment_before = dict(os.environ)
    with WorkerPool(1, LiveWorker, ConsensusSimConfig(1, 1, 1)) as pool:
        assert os.environ == environment_before
        (worker,) = pool.processes
        worker.kill()
        worker.join()
        with pytest.raises(RunFailedError, match="worker process 0 died"):
            pool.call("close")


@pytest.mark.slow
def test_ctrl_c_stops_workers_and_frees_shared_memory(here):
    before = job_directories()
    process = subprocess.Popen(
        [sys.executable, "-m", "gosgd", *SMALL, "--real", "--steps", "10000", "--methods", "gosgd", "--rhos", "0.01"],
        cwd=here,
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    with process:
        try:
            until(lambda: job_directories() != before or process.poll() is not None)
            os.killpg(process.pid, signal.SIGINT)
            out, said = process.communicate()
        finally:
            process.kill()
    assert process.returncode == 128 + signal.SIGINT, said
    assert said.splitlines()[-1:] == ["gosgd: interrupted"] and "Traceback" not in said and out == ""
    assert job_directories() == before
    until(lambda: in_session(process.pid) == [])
    assert list(here.iterdir()) == [] and processes(here) == []


def in_session(leader: int) -> list[int]:
    """Return the PIDs of the running processes in the session of `leader`."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            fields = (entry / "stat").read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if int(fields[3]) == leader and fields[0] != "Z":
            found.append(int(entry.name))
    return found


BAD = {
    "a rate above 1": (["--rhos", "0.1,1.5"], "--rhos: got 1.5, expected numbers from 0 to 1"),
    "a rate below 0": (["--rhos=-0.1"], "--rhos: got -0.1, expected"),
    "a rate that is no number": (["--rhos", "0.1,x"], "--rhos: got x, expected"),
    "no rate": (["--rhos", "0.1,,0.4"], "--rhos: got '0.1,,0.4', expected a list such as"),
    "not a number": (["--rhos", "nan"], "--rhos: got nan"),
    "a period without end": (
        ["--rhos", "0", "--methods", "easgd"],
        "got --rhos 0 for a method that communicates every",
    ),
    "an unknown method": (["--methods", "gossgd"], "got unknown method 'gossgd', expected some of"),
    "a near miss": (["--methods", "gossgd"], "did you mean 'gosgd'?"),
    "no workers": (["--workers", "0"], "--workers: got 0, expected at least 1"),
    "no steps": (["--steps", "0"], "--steps: got 0, expected at least 1"),
    "no dimension": (["--dim", "0"], "--dim: got 0"),
    "no repeats": (["--repeats", "-1"], "--repeats: got -1"),
    "a negative seed": (["--seed", "-1"], "--seed: got -1"),
    "no variance": (["--variance", "0"], "--variance: got 0"),
    "endless variance": (["--variance", "inf"], "--variance: got inf"),
    "an unknown clock": (["--clock", "tock"], "--clock: got 'tock', expected one of round, tick"),
    "an unknown delivery": (["--delivery", "late"], "--delivery: got 'late', expected one of instant, queued"),
    "workers that are no number": (["--workers", "many"], "--workers: got 'many', expected a whole number"),
    "a rate at which moves diverge": (
        ["--methods", "easgd", "--alpha", "0.6"],
        "got alpha=0.6 for 4 workers, expected 0 < alpha < 0.4",
    ),
    "an elastic rate for nobody": (
        ["--alpha", "0.1"],
        "--alpha 0.1 applies only to easgd, but --methods has gosgd, persyn",
    ),
    "a picture of no known kind": (["--plot", "picture.txt"], "--plot: got picture.txt, expected a file that ends in"),
    "a picture on the standard output": (["--plot", "-"], "--plot: got -, expected a file that ends in"),
    "a picture nowhere": (["--plot", "nowhere/picture.png"], "is in nowhere, which is not a folder"),
    "figures nowhere": (["--json", "nowhere/figures.json"], "is in nowhere, which is not a folder"),
    "figures in place of a folder": (["--json", "."], "is a folder"),
    "more than there is memory": (["--dim", "1000000000000"], "lower --repeats or --dim"),
    "a method that only the simulator has": (
        ["--real", "--methods", "pairwise"],
        "--real: --methods pairwise can only be simulated",
    ),
    "live ticks": (["--real", "--clock", "tick"], "--real: got --clock tick, expected round"),
    "a slow worker in a barrier": (["--slow", "5"], "--slow: got --methods persyn, expected methods that do not wait"),
    "too many processes": (["--real", "--workers", "65"], "--real: got 65 workers, expected at most 64"),
}


@pytest.mark.parametrize(("arguments", "says"), BAD.values(), ids=BAD.keys())
def test_invalid_options_end_with_code_2_and_at_most_two_lines(arguments, says, here, capsys):
    try:
        code = main([*SMALL, *arguments])
    except SystemExit as stopped:  # raised by argparse
        code = stopped.code
    out, said = capsys.readouterr()
    assert code == 2 and out == ""
    assert says in said and 1 <= len(said.splitlines()) <= 2
    assert list(here.iterdir()) == []


def test_plot_without_matplotlib_prints_install_command(here, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert main([*SMALL, "--plot", "picture.png", "--json", "figures.json"]) == 2
    assert capsys.readouterr().err.splitlines() == [
        f"gosgd: --plot: matplotlib is not installed; {install_command('plots')}"
    ]
    assert list(here.iterdir()) == []


def test_balanced_sync_has_zero_consensus_error(here, capsys):
    options = ["--methods", "balanced_sync", "--workers", "2", "--steps", "10", "--dim", "20", "--real"]
    assert main(["consensus", *options]) == 0
    out = capsys.readouterr().out
    assert "balanced_sync 1 0 0 0 2.00 0 - 2.00" in " ".join(out.split())
    assert "balanced_sync: assumes equally fast workers" in out


def test_every_column_of_the_table_agrees_with_a_plain_simulation_of_a_ring(capsys):
    rng, weights, errors = np.random.default_rng(0), np.zeros((400, 6, 5)), []
    for step in range(1, 41):
        weights += rng.normal(size=weights.shape)
        if step % 2 == 0:
            weights = (weights + np.roll(weights, 1, 1) + np.roll(weights, -1, 1)) / 3
        errors.append(6 * weights.var(1).mean(1))
    levels = np.mean(errors[20:], 0)
    assert main([*SMALL, "--methods=ring", "--workers=6", "--rhos=0.5", "--repeats=400", "--variance=3"]) == 0
    row = next(line.split() for line in capsys.readouterr().out.splitlines() if line.startswith("ring "))
    rho, messages, level, standard_error, theory, effective_workers = map(float, row[1:7])
    assert (rho, messages, effective_workers) == (0.5, 1, 6)
    assert [level, theory] == pytest.approx([levels.mean()] * 2, rel=0.03)
    assert standard_error == pytest.approx(levels.std() / 20, rel=0.15)


def test_each_value_of_a_repeated_topology_option_gets_a_row(here, capsys):
    Path("sometimes.py").write_text(
        "import numpy as np\n\n"
        "def average(step, workers, every=2):\n"
        "    return np.full((workers, workers), 1 / workers) if step % every == 0 else np.eye(workers)\n"
    )
    arguments = ["--methods", "sometimes:average,ring", "--rhos", "1"]
    both = document(capsys, *arguments, "--option", "every=1", "--option", "every=4")["runs"]
    assert [row["method"] for row in both] == ["sometimes:average+every=1", "sometimes:average+every=4", "ring"]
    for row, every in zip(both, (1, 4), strict=False):
        alone = document(capsys, *arguments, "--option", f"every={every}")["runs"][0]
        assert alone["method"] == "sometimes:average" and alone["mean"] == row["mean"]
    assert both[0]["mean"] != both[1]["mean"]
