"""`gosgd run` with its default method gives torchrun's result, however the samples of a step are divided."""

import functools
import json
import os
import re
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from script_runs import Run
from support.commands import Command, environment
from support.remote_objects import until

SCRIPT, WITHOUT_DDP = "../balanced/train", "../balanced/without_ddp"
THREE_TO_ONE = ["--exchange", "split=[3,1]"]
_OF_GOSGD_ALONE = ("slow", "die", "late", "stop", "freeze", "wait", "memory", "processes")


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.fixture(scope="session")
def with_torchrun(tmp_path_factory, with_libraries):
    """Returns the run of some traits under torchrun, without their faults, delays and loader processes."""

    @functools.cache
    def reference(traits, ranks):
        ddp = Run(tmp_path_factory.mktemp("torchrun"), with_libraries)
        ddp.under_torchrun(SCRIPT, traits, ranks)
        return ddp

    def without_faults(traits, ranks=2):
        return reference(tuple(one for one in traits.split() if one.partition("=")[0] not in _OF_GOSGD_ALONE), ranks)

    return without_faults


def train(run, traits, options=(), code=0, **variables):
    run.under_gosgd(SCRIPT, traits.split(), code, options, method=None, **variables)


def result(run, name="result-0.pt"):
    return torch.load(run.work / name)


def evaluations(run):
    return json.loads((run.work / "evaluations-0.json").read_text())


def sizes(run, rank):
    return [note["size"] for note in run.notes("forward", rank)]


def check_same_files(run, ddp, tolerance=1e-9):
    with run.output_on_failure():
        assert {path.name for path in run.work.glob("*.pt")} == {path.name for path in ddp.work.glob("*.pt")}
        for path in ddp.work.glob("*.pt"):
            torch.testing.assert_close(result(run, path.name), result(ddp, path.name), rtol=tolerance, atol=tolerance)


def distance(one, other):
    return max(float((one["model"][name] - value).abs().max()) for name, value in other["model"].items())


# ---- no fault


@pytest.mark.parametrize(
    "traits",
    [
        "",
        "loss=sum accumulate=2",
        slow("loss=sum_by_length accumulate=3 always_sync view"),
        slow("loss=mean_times_length two_models"),
        slow("loss=penalty"),
        "loss=all_tokens prefetcher",
        "sparse processes=2",
        slow("static"),
        slow("unused"),
    ],
)
def test_unequal_parts_give_the_result_of_torchrun(run, with_torchrun, traits):
    train(run, traits, THREE_TO_ONE)
    check_same_files(run, with_torchrun(traits))
    assert set(sizes(run, 0)) == {24, 4} and set(sizes(run, 1)) == {8, 4}, run.output  # the last batch is short


@pytest.mark.slow
@pytest.mark.parametrize("traits", ["scaler", "hook=fp16"])
def test_unequal_parts_work_in_low_precision(run, with_torchrun, traits):
    train(run, traits, THREE_TO_ONE if "hook" in traits else ["--steps", "equal"])
    check_same_files(run, with_torchrun(traits), tolerance=0.01 if "hook" in traits else 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("traits", "reason"),
    [
        ("no_loader", "the loop does not take one batch of torch's DataLoader"),
        ("gather", "the step calls torch.distributed.all_gather"),
        ("loss=root", r"the loss is not a plain mean or sum over the batch \(it ends with Sqrt\)"),
        ("loss=pairs", "the loss compares the samples of a batch with each other"),
        ("loss=mixed", "the loss is neither a mean nor a sum"),
        ("fixed", "the script has raised RuntimeError with another size of the batch"),
        ("own_data", "the ranks do not draw from the same data set"),
        ("hook=own", "DDP has a communication hook of the script"),
        ("loss=normalized", "the loss is neither a mean nor a sum"),
        ("loss=over_features", "the loss is neither a mean nor a sum"),
        ("loss=later_root", "the loss is not a plain mean or sum"),
        ("loss=later_sum", "the loss has got another term"),
        ("drops_short", "the loop does not train on a batch of another size"),
        ("ends_at_short", "the loop does not train on a batch of another size"),
        ("twice", "the loop does not take one batch of torch's DataLoader"),
        ("evaluates_with_graph", "the loop makes forward passes with gradients on several batches"),
        ("penalizes_gradient", "the loss contains a gradient"),
        ("gathers_epoch", "the script gathers a row for each of its samples"),
    ],
)
def test_the_parts_stay_equal_where_others_could_change_the_result(run, with_torchrun, traits, reason):
    train(run, traits, THREE_TO_ONE)
    check_same_files(run, with_torchrun(traits))
    assert re.search(f"^batches: equal parts, because {reason}", run.output, re.MULTILINE), run.output
    assert "CutBatchError" not in run.output


@pytest.mark.slow
def test_the_terminal_says_that_a_mean_by_a_count_of_its_own_is_not_that_of_ddp(run):
    train(run, "loss=class_weights", THREE_TO_ONE)
    assert run.output.count("so the model differs slightly from DDP's") == 1, run.output


@pytest.mark.slow
def test_a_loop_that_leaves_at_its_first_smaller_batch_starts_again_with_equal_parts(run, with_torchrun):
    train(run, "ends_at_short slow=0.02")
    check_same_files(run, with_torchrun("ends_at_short"))


@pytest.mark.slow
def test_a_loop_whose_update_depends_on_its_part_gets_equal_parts_and_one_model(run):
    train(run, "by_samples", THREE_TO_ONE)
    assert "equal parts, because the ranks make different updates" in run.output
    torch.testing.assert_close(result(run, "result-1.pt"), result(run), rtol=0, atol=0)


@pytest.mark.slow
def test_a_loop_that_ends_by_its_own_count_of_samples_fails(run):
    train(run, "budget=300", THREE_TO_ONE, code=1)
    assert "the script has ended on rank 0 after 7 steps" in run.output and "--steps equal" in run.output


@pytest.mark.slow
def test_a_fast_worker_gets_more_samples_and_the_terminal_says_so(run, with_torchrun):
    train(run, "slow=0.02 processes=1")
    check_same_files(run, with_torchrun("processes=1"))
    assert max(sizes(run, 0)) > 16 > sizes(run, 1)[-2]
    for line in (
        "method: balanced_sync; every update is DDP's",
        r"batches: the 32 samples of all ranks are divided into \d+ on rank 0, \d+ on rank 1",
        r"rank 1: [\d,]+ samples/s, \d+% of the samples, waited [\d.]+ s, no death",
        r"\d+ timed steps took [\d.]+ s; torchrun would need about [\d.]+ s",
    ):
        assert re.search(f"^{line}", run.output, re.MULTILINE), run.output
    summary = json.loads((run.folder / "run-0/final/summary.json").read_text())
    assert (summary["method"], summary["steps"]) == ("balanced_sync", 33)


@pytest.mark.slow
def test_equal_parts_can_be_asked_for_and_keep_batch_normalization_as_it_is(run, with_torchrun):
    train(run, "batch_norm slow=0.002", ["--steps", "equal"])
    torch.testing.assert_close(result(run), result(with_torchrun("batch_norm")))
    assert set(sizes(run, 0)) == {16, 4}


@pytest.mark.slow
def test_running_out_of_memory_in_a_larger_batch_costs_no_sample(run, with_torchrun):
    train(run, "slow=0.02 memory=20")
    check_same_files(run, with_torchrun(""))
    assert "rank 0 has run out of memory with" in run.output


@pytest.mark.slow
def test_groups_of_processes_are_ranks_like_any_other(run, with_torchrun):
    train(run, "", ["--group-size", "2", "--exchange", "split=[3,3,1,1]"])
    check_same_files(run, with_torchrun("", ranks=4))


# ---- as under torchrun


@pytest.mark.slow
@pytest.mark.parametrize("traits", ["join", "zero", "hook=power"])
def test_ddp_that_gosgd_cannot_follow_runs_as_under_torchrun(run, with_torchrun, traits):
    train(run, traits)
    check_same_files(run, with_torchrun(traits))
    assert run.output.count("the script runs as under torchrun and gains nothing") == 1


@pytest.mark.slow
@pytest.mark.parametrize("way", ["by hand", "fsdp", "spawn"])
def test_a_script_without_ddp_runs_as_under_torchrun(run, tmp_path_factory, with_libraries, way):
    ddp = Run(tmp_path_factory.mktemp("torchrun"), with_libraries)
    ddp.under_torchrun(WITHOUT_DDP, ["by hand" if way == "spawn" else way])
    run.under_gosgd(WITHOUT_DDP, [way], options=["--workers", "1"] if way == "spawn" else [], method=None)
    check_same_files(run, ddp)
    assert run.output.count("the script runs as under torchrun and gains nothing") == 1


@pytest.mark.slow
def test_a_death_ends_a_script_without_ddp(run):
    run.under_gosgd(WITHOUT_DDP, ["dies"], code=1, method=None)
    assert "worker 1 was killed by SIGKILL; the script runs as under torchrun" in run.output


# ---- deaths and stops


@pytest.mark.parametrize(
    "traits",
    [
        "die=0:14",
        slow("die=1:14 late processes=1"),
        "die=0:14 no_loader",
        slow("die=1:14 accumulate=2 two_models batch_norm epochs=4"),
        slow("die=0:14 scaler unused"),
        slow("die=1:0 static"),
    ],
)
def test_a_restarted_rank_takes_the_whole_state_of_the_others(run, with_torchrun, traits):
    train(run, traits if "die=1:0" in traits else f"{traits} wait=17")  # before its first step it is waited for
    with run.output_on_failure():
        assert re.search(r"^rank \d trains from step \d+ on", run.output, re.MULTILINE) or "die=1:0" in traits
        torch.testing.assert_close(result(run, "result-1.pt"), result(run), rtol=0, atol=0)
        ddp = with_torchrun(traits)
        assert distance(result(run), result(ddp)) < 0.3 * distance(result(ddp), {"model": result(ddp, "epoch-0.pt")})
        torch.testing.assert_close(result(run, "epoch-0.pt"), result(ddp, "epoch-0.pt"))
        assert [line[:7] for line in run.output.splitlines() if line.startswith("epoch")] == [
            f"epoch {epoch}" for epoch in range(4 if "epochs=4" in traits else 3)
        ]


@pytest.mark.slow
def test_the_others_take_the_samples_of_a_dead_rank(run):
    train(run, "die=1:5", ["--restarts", "0"])
    assert set(sizes(run, 0)[8:]) == {32, 4}, run.output
    assert "step 5 lacks the samples of rank 1; the others take over" in run.output
    assert "rank 1: " in run.output and "1 death" in run.output


@pytest.mark.slow
def test_rank_0_saves_the_final_model_although_it_has_missed_the_end(run):
    train(run, "die=0:5", ["--restarts", "0"])
    with run.output_on_failure():
        torch.testing.assert_close(result(run), result(run, "result-1.pt"), rtol=0, atol=0)
        torch.testing.assert_close(result(run, "epoch-2.pt"), result(run)["model"], rtol=0, atol=0)
        assert distance(result(run), {"model": result(run, "epoch-1.pt")}) > 0


@pytest.mark.slow
@pytest.mark.parametrize("traits", ["die=0:14 gather", "die=1:14 gather late"])
def test_a_step_that_needs_all_ranks_waits_for_the_restart(run, traits):
    train(run, traits)
    with run.output_on_failure():
        assert "trains from step" in run.output
        torch.testing.assert_close(result(run, "result-1.pt"), result(run), rtol=0, atol=0)


@pytest.mark.slow
def test_a_worker_joins_a_job_with_short_epochs_and_the_result_stays_that_of_torchrun(run, with_torchrun):
    def join():
        until(lambda: run.notes("forward", 0))
        variables = environment() | {"NOTES": str(run.notes_folder), "GUEST": "1"}
        with Command(run.work, ["run", "--join", str(run.folder / "run-0")], variables) as guest:
            return guest.wait(), guest.output(1)

    traits = "rows=96 epochs=20 logs wait=3"
    with ThreadPoolExecutor() as thread:
        joined = thread.submit(join)
        train(run, traits)
    code, output = joined.result()
    assert code == 0 and "rank 2 trains from step" in output, output
    assert min(sizes(run, 0)) < 16
    torch.testing.assert_close(result(run), result(with_torchrun(traits)))


@pytest.mark.slow
def test_the_losses_of_repeated_steps_are_those_of_matching_targets(run):
    train(run, "die=0:27 rows=320 logs gather")
    repeated = json.loads((run.work / "losses-0.json").read_text())[23:27]
    assert max(repeated) < 0.8  # an untrained model has 1.1, and a trained one with other targets more


@pytest.mark.slow
def test_the_job_starts_again_if_all_ranks_die(run, with_torchrun):
    train(run, "die=0:14,1:14", ["--checkpoint-every", "0.001"])
    check_same_files(run, with_torchrun(""))
    assert "no worker has the weights; all start again" in run.output
    assert re.findall(r"^rank (\d):.* 1 death$", run.output, re.MULTILINE) == ["0", "1"]
    assert evaluations(run) == pytest.approx(evaluations(with_torchrun("")))


@pytest.mark.parametrize("traits", ["stop=0:14,1:14 accumulate=2", slow("stop=0:21,1:21 scaler")])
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
def test_a_resumed_job_warns_if_it_lacks_the_weights_of_an_evaluation(run):
    options = ["--run-dir", str(run.folder / "run-0"), "--resume", "auto"]
    train(run, "stop=0:14,1:14", options)
    shutil.rmtree(run.folder / "run-0/checkpoints/evaluated")
    train(run, "stop=0:14,1:14", options)
    assert run.output.count("repeats earlier evaluations with newer weights") == 1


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
        assert "rank 1 was left behind" in run.output
        torch.testing.assert_close(result(run, "result-1.pt"), result(run), rtol=0, atol=0)
