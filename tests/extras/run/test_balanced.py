"""With its default method, `gosgd run` gives the same result as torchrun, also after worker failures and shutdowns."""

import json
import os
import re
import shutil
import signal
import threading

import pytest
import torch
from own_loop import check_same_files, distance, evaluations, result, sizes, slow, train
from script_runs import Run
from support.remote_objects import until

WITHOUT_DDP = "../balanced/without_ddp"

# ---- without faults


@pytest.mark.slow
def test_equal_parts_can_be_asked_for_and_keep_batch_normalization_as_it_is(run, with_torchrun):
    train(run, "batch_norm slow=0.002", ["--steps", "equal"])
    torch.testing.assert_close(result(run), result(with_torchrun("batch_norm")))
    assert set(sizes(run, 0)) == {16, 4}


# ---- fallback to torchrun's behaviour


@pytest.mark.slow
@pytest.mark.parametrize("traits", ["join", "zero", "hook=power"])
@pytest.mark.in_ci("join")
def test_ddp_that_gosgd_cannot_follow_runs_as_under_torchrun(run, with_torchrun, traits):
    train(run, traits)
    check_same_files(run, with_torchrun(traits))
    assert run.output.count("the script runs as under torchrun, without load balancing or fault tolerance") == 1


@pytest.mark.slow
@pytest.mark.parametrize("way", ["by hand", "fsdp", "spawn"])
def test_a_script_without_ddp_runs_as_under_torchrun(run, tmp_path_factory, with_libraries, way):
    ddp = Run(tmp_path_factory.mktemp("torchrun"), with_libraries)
    ddp.under_torchrun(WITHOUT_DDP, ["by hand" if way == "spawn" else way])
    run.under_gosgd(WITHOUT_DDP, [way], options=["--workers", "1"] if way == "spawn" else [], method=None)
    check_same_files(run, ddp)
    assert run.output.count("the script runs as under torchrun, without load balancing or fault tolerance") == 1


@pytest.mark.slow
def test_a_death_ends_a_script_without_ddp(run):
    run.under_gosgd(WITHOUT_DDP, ["dies"], code=1, method=None)
    assert "worker 1 was killed by SIGKILL; fault tolerance is off" in run.output


# ---- worker failures and graceful shutdowns


@pytest.mark.parametrize(
    "traits",
    [
        "die=0:14",
        slow("die=1:14 late processes=1 logs"),
        "die=1:15 no_loader accumulate=2",
        slow("die=1:14 accumulate=2 two_models"),
        slow("die=0:14 scaler unused"),
        slow("die=1:0 static"),
        slow("die=1:1"),
        slow("die=1:14 gather late"),
        slow("die=0:5,1:20 loss=all_tokens prefetcher"),
        slow("die=1:15 accumulate=2 always_sync"),
        slow("die=1:14 late two_updates"),
    ],
)
@pytest.mark.in_ci("die=1:15 no_loader accumulate=2", "die=0:14 scaler unused")
def test_the_others_wait_for_a_dead_rank_and_end_with_the_result_of_torchrun(run, with_torchrun, traits):
    train(run, traits)
    with run.output_on_failure():
        for rank in (0, 1):
            torch.testing.assert_close(result(run, f"result-{rank}.pt"), result(with_torchrun(traits)))
        assert "was killed" in run.output and "lacks" not in run.output and "the job skipped" not in run.output
        assert "deviations" not in run.output
        assert ("all ranks start again" in run.output) == ("always_sync" in traits)
        assert [line[:7] for line in run.output.splitlines() if line.startswith("epoch")] == [
            f"epoch {epoch}" for epoch in range(3)
        ]


@pytest.mark.slow
@pytest.mark.nightly
def test_three_ranks_wait_for_two_that_die_together(run, with_torchrun):
    train(run, "die=0:9,2:9", ["--workers", "3"])
    torch.testing.assert_close(result(run, "result-2.pt"), result(with_torchrun("", ranks=3)))


@pytest.mark.slow
@pytest.mark.parametrize("traits", ["die=0:14", "die=1:14 accumulate=2 two_models batch_norm epochs=4"])
@pytest.mark.in_ci("*two_models*")
def test_a_rank_that_is_not_waited_for_takes_the_whole_state_of_the_others(run, with_torchrun, traits):
    train(run, f"{traits} wait=17", ["--wait-for-restart", "0"])
    with run.output_on_failure():
        assert re.search(r"^rank \d trains from step \d+ on", run.output, re.MULTILINE)
        assert re.search(r"^the job skipped \d+ samples of rank \d, in \d+ steps", run.output, re.MULTILINE)
        found = [result(run, f"result-{rank}.pt") for rank in (0, 1)]
        for one in found:  # as in DDP, each rank's BatchNorm statistics include its own last batch
            one["model"] = {name: value for name, value in one["model"].items() if "running" not in name}
        torch.testing.assert_close(*found, rtol=0, atol=0)
        ddp = with_torchrun(traits)
        assert distance(result(run), result(ddp)) < 0.3 * distance(result(ddp), {"model": result(ddp, "epoch-0.pt")})
        torch.testing.assert_close(result(run, "epoch-0.pt"), result(ddp, "epoch-0.pt"))
        assert [line[:7] for line in run.output.splitlines() if line.startswith("epoch")] == [
            f"epoch {epoch}" for epoch in range(4 if "epochs=4" in traits else 3)
        ]


@pytest.mark.slow
def test_nobody_waits_for_a_rank_without_a_restart_and_the_job_counts_its_samples(run):
    train(run, "die=1:5", ["--restarts", "0"])
    assert set(sizes(run, 0)) == {16, 4} and "waits for" not in run.output, run.output
    assert "from step 5 on the job lacks the samples of rank 1" in run.output
    assert f"the job skipped {3 * 164 - 5 * 16} samples of rank 1, in 28 steps" in run.output
    assert "rank 1: " in run.output and "1 failure" in run.output


@pytest.mark.slow
def test_the_others_go_on_when_a_restart_takes_too_long(run):
    """The wait is logged only once the new process is running, which takes seconds on a busy machine."""
    train(run, "die=1:5 stuck", ["--wait-for-restart", "10s"])
    assert "step 5 waits for the restart of rank 1" in run.output
    assert "from step 5 on the job lacks the samples of rank 1" in run.output


@pytest.mark.slow
def test_a_job_that_is_stopped_while_it_waits_loses_no_sample(run, with_torchrun):
    options = ["--run-dir", str(run.folder / "run-0"), "--resume", "auto", "--wait-for-restart", "inf"]
    train(run, "die=1:5 stuck=stops", options)
    assert "continue with --resume auto" in run.output and "lacks the samples" not in run.output, run.output
    train(run, "", options)
    torch.testing.assert_close(result(run), result(with_torchrun("")))


@pytest.mark.slow
def test_a_job_that_is_stopped_at_the_end_of_its_repetition_makes_no_sum_without_a_rank(run):
    options = ["--run-dir", str(run.folder / "run-0"), "--resume", "auto", "--steps", "equal"]
    train(run, "loss=all_tokens stop=0:14,1:14", options)
    train(run, "loss=all_tokens behind=15", options)
    assert run.output.count("continue with --resume auto") == 2 and "lacks" not in run.output, run.output


@pytest.mark.slow
def test_rank_0_saves_the_final_model_although_it_has_missed_the_end(run):
    train(run, "die=0:5", ["--restarts", "0"])
    with run.output_on_failure():
        torch.testing.assert_close(result(run), result(run, "result-1.pt"), rtol=0, atol=0)
        torch.testing.assert_close(result(run, "epoch-2.pt"), result(run)["model"], rtol=0, atol=0)
        assert distance(result(run), {"model": result(run, "epoch-1.pt")}) > 0


@pytest.mark.slow
def test_the_losses_of_repeated_steps_are_those_of_matching_targets(run):
    train(run, "die=0:27 rows=320 logs gather")
    repeated = json.loads((run.work / "losses-0.json").read_text())[23:27]
    assert max(repeated) < 0.8  # an untrained model has a loss of 1.1, and mismatched targets give even more


@pytest.mark.slow
def test_the_job_starts_again_if_all_ranks_die(run, with_torchrun):
    train(run, "die=0:14,1:14", ["--checkpoint-every", "0.001"])
    check_same_files(run, with_torchrun(""))
    assert "no surviving worker has the weights; restarting all workers" in run.output
    assert re.findall(r"^rank (\d):.* 1 failure$", run.output, re.MULTILINE) == ["0", "1"]
    assert evaluations(run) == pytest.approx(evaluations(with_torchrun("")))


@pytest.mark.parametrize("traits", ["stop=0:14,1:14 accumulate=2", slow("stop=0:21,1:21 scaler")])
@pytest.mark.in_ci("*accumulate=2")
def test_a_stopped_job_resumes_with_its_whole_state(run, with_torchrun, traits):
    options = ["--run-dir", str(run.folder / "run-0"), "--steps", "equal", "--resume", "auto"]
    train(run, traits, options)
    assert "continue with --resume auto" in run.output and not (run.work / "result-0.pt").exists()
    train(run, traits, options)
    check_same_files(run, with_torchrun(traits))
    assert run.output.count("epoch 0") == 1
    assert evaluations(run) == pytest.approx(evaluations(with_torchrun(traits))), "a script may choose its best by them"
    assert not (run.folder / "run-0/checkpoints/evaluated").exists()
    train(run, traits, [*options, "--workers", "3"], code=2)
    assert "got 3 ranks, expected 2 as in" in run.output


@pytest.mark.slow
def test_a_resumed_rank_0_writes_the_files_of_the_steps_that_it_has_missed(run):
    options = ["--run-dir", str(run.folder / "run-0"), "--resume", "auto", "--restarts", "0"]
    traits = "die=0:14 stop=1:25 best=1"
    train(run, traits, options)
    torch.testing.assert_close(result(run, "best.pt"), result(run, "epoch-0.pt"))
    train(run, traits, options)
    torch.testing.assert_close(result(run, "best.pt"), result(run, "epoch-1.pt"))
    assert distance(result(run), {"model": result(run, "epoch-1.pt")}) > 0
    assert [line[:7] for line in run.output.splitlines() if line.startswith("epoch")] == [
        f"epoch {n}" for n in range(3)
    ]


@pytest.mark.slow
def test_a_resumed_job_needs_no_weights_for_its_earlier_evaluations(run, with_torchrun):
    options = ["--run-dir", str(run.folder / "run-0"), "--resume", "auto"]
    train(run, "stop=0:14,1:14", options)
    shutil.rmtree(run.folder / "run-0/checkpoints/evaluated")
    train(run, "stop=0:14,1:14", options)
    assert evaluations(run) == evaluations(with_torchrun("")) and "warning" not in run.output, run.output


@pytest.mark.slow
def test_a_frozen_rank_is_left_behind_and_catches_up(run):
    def wake():
        until(lambda: any(note["step"] > 16 for note in run.notes("forward", 0)))
        os.kill(int((run.notes_folder / "freeze-1:14").read_text()), signal.SIGCONT)

    waker = threading.Thread(target=wake)
    waker.start()
    train(run, "freeze=1:14 wait=18")
    waker.join()
    with run.output_on_failure():
        assert "rank 1 dropped out" in run.output
        torch.testing.assert_close(result(run, "result-1.pt"), result(run), rtol=0, atol=0)
