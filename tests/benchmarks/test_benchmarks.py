"""The single-host benchmarks of speed and faults run at a small size, report their results and clean up."""

import itertools
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.remote_objects import until

from benchmarks.common import evaluation_curves, report, train_command
from benchmarks.faults import recovery_time, stopped_workers, stress, stress_workers
from benchmarks.speed import exchange, memory, regularizers, slow_worker, trainer
from gosgd.gossip.communication.membership.control_block import WorkerId
from gosgd.gossip.communication.queue.message import MessageId

ROOT = Path(__file__).parent.parent.parent


def written(path: Path) -> dict:
    document = json.loads(path.read_text())
    assert document["machine"]["cpu"] and document["machine"]["torch"] and document["machine"]["cpus"] >= 1
    return document


@pytest.mark.nightly
@pytest.mark.slow
def test_exchange_times_every_variant_in_the_same_processes(tmp_path, capsys):
    tiny = ["--models", "200k", "--workers", "2", "--rounds", "1", "--steps", "10"]
    exchange.main([*tiny, "--idle-workers", "3", "--idle-calls", "50", "--json", str(tmp_path / "out.json")])
    (found,) = written(tmp_path / "out.json")["results"]["exchange"]
    assert found["parameters"] == 197_898
    assert list(found["variants"]) == exchange.VARIANTS
    for lists in found["variants"].values():
        assert [len(row) for row in lists["step_s"]] == [2]
        assert all(seconds > 0 for row in lists["step_s"] for seconds in row)
    assert sum(exchange.flattened(found["variants"]["gossip 1"]["merged"])) > 0
    assert sum(exchange.flattened(found["variants"]["none"]["exchange_s"])) == 0
    said = capsys.readouterr().out
    assert "floor" in said and "gossip rho=0.4" in said and "idle step() with 3 workers" in said
    assert "step of balanced_sync over fully_sync" in said


@pytest.mark.slow
def test_trainer_is_compared_with_the_loop_by_hand(tmp_path, capsys):
    trainer.main(["--rounds", "2", "--steps", "3", "--json", str(tmp_path / "out.json")])
    found = written(tmp_path / "out.json")["results"]
    assert len(found["hand_s"]) == len(found["trainer_s"]) == 2
    assert "learning rate" in found["parts_s"]
    assert "samples/s" in capsys.readouterr().out


@pytest.mark.slow
def test_regularizers_are_timed_in_turns_with_the_plain_step(tmp_path, capsys):
    regularizers.main(["--quick", "--json", str(tmp_path / "out.json")])
    document = written(tmp_path / "out.json")
    found = document["results"]["200k"]
    assert {"plain", "shade", "vcl", "reve", "batch normalisation"} <= found["steps_s"].keys()
    assert all(len(steps) == 2 for steps in found["steps_s"].values())
    assert min(found["kept"]["shade"], found["kept"]["vcl"]) > found["kept"]["plain"]
    assert "additional MB" in capsys.readouterr().out


@pytest.mark.slow
def test_memory_of_gossip_is_measured_in_copies_of_the_weights(tmp_path):
    memory.main(["--model", "7m", "--rounds", "1", "--steps", "1", "--json", str(tmp_path / "out.json")])
    found = written(tmp_path / "out.json")["results"]
    assert found["no exchange"][0]["shared"] < 0.01
    assert found["gossip"][0]["shared"] < found["gossip, one block"][0]["shared"] < 1.1


@pytest.mark.slow
@pytest.mark.nightly
def test_the_peak_memory_of_balanced_sync_is_compared_with_that_of_fully_sync(tmp_path, capsys):
    memory.main(["--quick", "--synchronous-only", "--json", str(tmp_path / "out.json")])
    found = written(tmp_path / "out.json")["results"]
    assert list(found) == ["no exchange", "fully_sync", "balanced_sync"]
    assert found["balanced_sync"][0]["peak"] > found["no exchange"][0]["peak"]
    assert "peak of balanced_sync above that of fully_sync" in capsys.readouterr().out


@pytest.mark.slow
def test_the_recovery_from_a_stop_waits_for_the_time_limit(tmp_path, capsys):
    recovery_time.main(["--quick", "--json", str(tmp_path / "out.json")])
    (row,) = written(tmp_path / "out.json")["results"]
    assert row["SIGKILL"][0]["recovery_s"] > 0
    # The timeout counts from the last heartbeat, which precedes the signal.
    assert row["SIGSTOP"][0]["recovery_s"] > row["limit_s"] / 2
    assert "SIGSTOP, median" in capsys.readouterr().out


@pytest.mark.nightly
@pytest.mark.slow
def test_slow_worker_shows_gossip_and_fully_sync_in_both_conditions(tmp_path, capsys):
    slow_worker.main(["--rounds", "1", "--steps", "5", "--json", str(tmp_path / "out.json")])
    paces = written(tmp_path / "out.json")["results"]["paces"]
    assert all(len(paces[method][how]) == 1 for method in slow_worker.METHODS for how in ("undisturbed", "slowed"))
    assert "fully_sync" in capsys.readouterr().out


@pytest.mark.slow
def test_stopped_workers_lose_no_mass_and_come_back(tmp_path, capsys, monkeypatch):
    take_snapshots, phases = stopped_workers.take_snapshots, itertools.cycle(stopped_workers.PHASES)

    def until_progress(view, workers, seconds, ledger):
        """Extend a phase until each unblocked worker has taken 10 steps and, with gossip, a message was merged."""
        is_stopped, is_gossip = next(phases) == "stopped", ledger
        running = range(workers if not is_stopped else workers - 1 if is_gossip else 0)
        taken = take_snapshots(view, workers, seconds, ledger)

        def has_progressed():
            taken.append(stopped_workers.snapshot(view, workers, ledger))
            has_merged = not is_gossip or stopped_workers.figures(taken, workers - 1)["among_the_rest"] > 0
            return has_merged and all(taken[-1].steps[rank] >= taken[0].steps[rank] + 10 for rank in running)

        until(has_progressed)
        return taken

    def steps(method, phase, whose):
        return round(found[method][phase][f"steps_of_the_{whose}"] * found[method][phase]["seconds"])

    monkeypatch.setattr(stopped_workers, "take_snapshots", until_progress)
    tiny = ["--workers", "4", "--stopped", "1", "--seconds", "0.6", "0.6", "0.3", "--peer-seconds", "0.3"]
    stopped_workers.main([*tiny, "--json", str(tmp_path / "out.json")])
    found = written(tmp_path / "out.json")["results"]
    assert found["audit_at_rest"]["balanced"] and found["audit_at_rest"]["lost"] == 0
    assert found["mass_after_leaving"]["whole"]
    assert all(found["gossip"][phase]["balanced"] for phase in stopped_workers.PHASES)
    assert steps("gossip", "stopped", "stopped") < 10 <= steps("gossip", "undisturbed", "stopped")
    assert found["gossip"]["stopped"]["among_the_rest"] > 0
    assert steps("averaging", "stopped", "rest") < 3 * 10 <= steps("averaging", "undisturbed", "rest")
    assert "merged among the 3" in capsys.readouterr().out


@pytest.mark.slow
def test_stress_counts_torn_and_doubled_messages_of_members_that_are_killed(tmp_path, capsys):
    stress.main(["--quick", "--messages", "3000", "--json", str(tmp_path / "out.json")])
    found = written(tmp_path / "out.json")["results"]
    assert found["merged"] >= 3000 and found["torn"] == found["doubled"] == 0
    assert found["balanced"] == found["frozen instants"] + found["looks while moving"] > 0
    assert found["at the end"]["balanced"] and found["at the end"]["in flight"] == 0
    assert found["left in good order"] == 3
    assert "kills" in capsys.readouterr().out
    message_id = MessageId(WorkerId(5, 77), WorkerId(0, 3), 123_456)
    assert stress_workers.decoded(stress_workers.identity(message_id)) == message_id


@pytest.mark.slow
@pytest.mark.usefixtures("started")
def test_a_failing_run_is_told_with_what_it_said(tmp_path):
    with pytest.raises(RuntimeError, match=r"exit code 2(.|\n)*bach_size"):
        train_command.train(
            {**train_command.recipe("digits"), "data": {"name": "digits", "bach_size": 16}}, 1, tmp_path / "run"
        )


def test_curves_stop_the_clock_while_everybody_waits_for_an_evaluation(tmp_path):
    # Metrics are logged every 2 steps of 1 s each. An evaluation takes 3 s, and nothing is logged after the last one.
    logs = [(2, 102.0), (4, 104.0), (6, 109.0), (8, 111.0)]
    (tmp_path / "workers" / "0").mkdir(parents=True)
    with (tmp_path / "workers" / "0" / "metrics.jsonl").open("w") as file:
        for step, at in logs:
            line = {"step": step, "time": at, "loss": 1.0 / step, "samples_per_second": 16}
            file.write(json.dumps(line) + "\n")
    with (tmp_path / "metrics.jsonl").open("w") as file:
        for step, at in [(4, 107.0), (8, 114.0)]:
            line = {"step": step, "time": at, "oldest_step": step - 1, "newest_step": step + 1, "consensus_error": 0.5}
            file.write(json.dumps(line | {"test_loss": 2.0, "test_accuracy": 0.25}) + "\n")
    together, apart = (evaluation_curves.points(tmp_path, both, 16) for both in (True, False))
    assert [point["seconds_recorded"] for point in apart] == [7.0, 14.0]
    assert [point["seconds"] for point in together] == [4.0, 8.0]
    assert [point["seconds"] for point in apart] == [4.0, 11.0]
    assert [point["step"] for point in apart] == [5, 9]
    assert [point["training_loss"] for point in apart] == [0.25, 0.125]


def test_spread_is_the_median_with_its_quartiles():
    assert report.spread([4.0, 1.0, 2.0, 3.0, 5.0]) == (3.0, 2.0, 4.0)
    assert report.spread([7.0]) == (7.0, 7.0, 7.0)


@pytest.mark.slow
def test_a_benchmark_under_ctrl_c_leaves_no_process_and_no_shared_memory():
    shared = Path(os.environ.get("GOSGD_SHM_DIR", "/dev/shm"))
    before = set(shared.iterdir())
    process = subprocess.Popen(
        [sys.executable, "-m", "benchmarks.speed.slow_worker", "--rounds", "100000"],
        cwd=ROOT,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        assert process.stderr is not None and process.stderr.readline().startswith("round 1")
        assert set(shared.iterdir()) > before
        os.killpg(process.pid, signal.SIGINT)  # Ctrl-C in a terminal signals the whole process group
        assert process.wait() == 128 + signal.SIGINT
        assert process.stderr.read().count("Traceback") == 0
        until(lambda: in_session(process.pid) == [])
        assert set(shared.iterdir()) == before
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        process.stderr.close()


def in_session(leader: int) -> list[str]:
    """Return the PIDs of the running processes in the session of `leader`."""
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if int(fields[3]) == leader and fields[0] != "Z":
            found.append(stat.parent.name)
    return found
