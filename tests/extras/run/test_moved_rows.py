"""With load balancing, a script gets the same weights and logs as under torchrun, however it uses the outputs."""

import json
import re
import statistics
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from own_loop import THREE_TO_ONE, check_same_files, distance, result, sizes, slow, train
from script_runs import Run
from support.commands import Command, environment
from support.remote_objects import until

KINDS = "../moved/kinds"
DIVIDED = [
    *("dice", "normalized_advantages", "clip", "late_contrastive_term", "stateful_rnn", "stream", "lists_of_images"),
    *("mixup_and_weighted_classes", "padding_that_begins_later", "masked_mean_and_a_sum", "two_models_in_a_row"),
    *("two_passes_for_one_loss", "checkpoints", "reentrant_checkpoints", "experts_that_only_moved_rows_use", "gan"),
    *("unused_experts", "static_graph", "accumulation", "pass_on_one_rank_only", "large_output_that_is_read_late"),
]
CHANGING = ["hinge_that_is_zero_at_first", "accumulation_that_differs_between_ranks", "rows_that_mix_later"]
"""Kinds whose last step includes a sample-independence check, or a pass that the other rank does not make."""
PARTLY_DIVIDED = {
    "auxiliary_loss_in_an_attribute": "changes balance in its forward pass",
    "features_from_a_hook": "keeps a result of its forward pass in features",
    "hook_that_records_later": "",
    "hooks_that_the_first_pass_installs": "changes has_hooks in its forward pass",
    "codebook_in_a_buffer": "changes center in its forward pass",
    "codebook_that_begins_later": "changes center in its forward pass",
    "all_reduce_that_begins_later": "calls torch.distributed.all_reduce in its pass",
    "contrastive_weight_that_begins_at_zero": "has an output that depends on the other samples in the batch",
    "gradients_that_mix": "has gradients that depend on the other samples in the batch",
    "number_read_in_the_pass": r"reads a number with item\(\)",
    "setting_of_each_rank": "computes a different result on rank 0 for the same samples",
}
WHOLE = {
    "gradient_penalty_that_begins_later": "the script needs a gradient before DDP's sum",
    "weight_from_a_gradient": "the script needs a gradient before DDP's sum",
    "hook_on_a_gradient": "the model has a gradient hook",
    "single_rows": "the model gets batches of one sample",
}
SEEDS = [str(seed) for seed in range(16)]


def both_runs(tmp_path_factory, with_libraries, script, words=(), options=THREE_TO_ONE, **variables):
    ddp, run = (Run(tmp_path_factory.mktemp("run"), with_libraries) for _ in range(2))
    ddp.under_torchrun(script, words)
    run.under_gosgd(script, words, options=options, method=None, **variables)
    return ddp, run


def compare_kind(ddp, run, name):
    """Compare both ranks' weights and logs with torchrun's. Return the fraction of its samples that rank 1 computed."""
    for rank in (0, 1):
        expected, found = (result(one, f"{name}-{rank}.pt") for one in (ddp, run))
        for key in ("weights", "logs"):
            torch.testing.assert_close(found[key], expected[key], rtol=1e-9, atol=1e-10)
    return found["rows"] / expected["rows"]


def usual_size(run, rank):
    """Return the most common batch size of a rank's passes. Sample-independence checks and last batches differ."""
    return statistics.mode(sizes(run, rank))


# ---- kinds of training


@pytest.fixture(scope="module")
def kinds(tmp_path_factory, with_libraries):
    return both_runs(tmp_path_factory, with_libraries, KINDS, [*DIVIDED, *CHANGING, *PARTLY_DIVIDED, *WHOLE])


@pytest.mark.parametrize("name", DIVIDED)
def test_rows_move_and_the_result_is_that_of_torchrun(kinds, name):
    assert compare_kind(*kinds, name) == 0.5


def test_rows_of_a_large_output_stay_with_the_helper_until_the_script_reads_them(kinds):
    assert [result(kinds[1], f"has-missing-rows-{rank}.pt") for rank in (0, 1)] == [False, True]


@pytest.mark.parametrize("name", CHANGING)
def test_a_training_that_changes_its_ways_keeps_the_result_of_torchrun(kinds, name):
    compare_kind(*kinds, name)


@pytest.mark.parametrize("name", PARTLY_DIVIDED)
def test_if_something_leaves_the_pass_the_rows_of_smaller_modules_move(kinds, name):
    assert compare_kind(*kinds, name) == 0.5
    assert re.search(f"only some modules, because the model {PARTLY_DIVIDED[name]}", kinds[1].output)


@pytest.mark.parametrize("name", WHOLE)
def test_the_parts_stay_equal_where_others_could_change_the_result(kinds, name):
    assert compare_kind(*kinds, name) == 1
    assert f"batches: load balancing is off, because {WHOLE[name]}" in kinds[1].output


@pytest.mark.slow
@pytest.mark.nightly
def test_random_models_are_cut_above_an_operation_only_if_that_mixes_no_rows(tmp_path_factory, with_libraries):
    apart = both_runs(tmp_path_factory, with_libraries, KINDS, SEEDS[::2])
    together = both_runs(tmp_path_factory, with_libraries, KINDS, SEEDS[1::2])
    assert [compare_kind(*(together if int(seed) % 2 else apart), seed) for seed in SEEDS] == [0.5] * len(SEEDS)
    assert "only some modules" not in apart[1].output and "only some modules" in together[1].output


@pytest.mark.slow
def test_all_ranks_start_again_if_the_script_has_clipped_a_gradient_with_moved_rows(tmp_path_factory, with_libraries):
    ddp, run = both_runs(tmp_path_factory, with_libraries, KINDS, ["clipping_before_the_sum"])
    assert compare_kind(ddp, run, "clipping_before_the_sum") == 1
    assert "because the script changes its gradients before DDP has summed them" in run.output


@pytest.mark.slow
@pytest.mark.parametrize("order", ["inside", "outside"])
@pytest.mark.nightly
def test_moved_rows_run_compiled(tmp_path_factory, with_libraries, order):
    ddp, run = both_runs(tmp_path_factory, with_libraries, "../moved/compiled", [order])
    torch.testing.assert_close(result(run)["weights"], result(ddp)["weights"])
    for rank, rows in enumerate((24, 8)):
        found = result(run, f"result-{rank}.pt")
        assert found["rows"] == rows and found["graphs"] <= 3, run.output


@pytest.mark.slow
@pytest.mark.nightly
def test_rows_move_under_accelerate_the_trainer_and_lightning(tmp_path_factory, with_libraries):
    ddp, run = both_runs(tmp_path_factory, with_libraries, "../moved/libraries")
    for name in ("result-0.pt", "result-1.pt"):
        torch.testing.assert_close(result(run, name)[0], result(ddp, name)[0], rtol=1e-4, atol=1e-5)
    assert set(result(run, "result-1.pt")[1].values()) == {4}, run.output
    assert "because" not in run.output


# ---- a custom training loop with optimizer, scheduler and EMA state


@pytest.mark.parametrize("traits", ["accumulate=2 processes=2 sparse", slow("accumulate=3 always_sync view")])
@pytest.mark.in_ci("*sparse")
def test_a_fixed_split_holds_from_the_first_step(run, with_torchrun, traits):
    train(run, f"{traits} memory=16,8", THREE_TO_ONE)
    check_same_files(run, with_torchrun(traits))
    assert (
        "batches: for load balancing, the 32 samples of the global batch are divided into 24 on rank 0, 8 on rank 1"
        in run.output
    )


@pytest.mark.slow
@pytest.mark.parametrize(("traits", "tolerance"), [("scaler", 1e-4), ("hook=fp16", 0.01), ("autocast", 0.05)])
@pytest.mark.in_ci("scaler-0.0001")
def test_rows_move_in_low_precision(run, with_torchrun, traits, tolerance):
    train(run, traits, THREE_TO_ONE)
    check_same_files(run, with_torchrun(traits), tolerance)
    assert usual_size(run, 1) == 8, run.output


@pytest.mark.slow
@pytest.mark.nightly
def test_rows_move_between_four_ranks_in_groups(run, with_torchrun):
    train(run, "", ["--group-size", "2", "--exchange", "split=[7,5,3,1]"])
    check_same_files(run, with_torchrun("", ranks=4))
    assert [usual_size(run, rank) for rank in (2, 3)] == [12, 4]


@pytest.mark.slow
def test_a_hook_of_the_script_keeps_the_parts_equal(run, with_torchrun):
    train(run, "hook=own", THREE_TO_ONE)
    check_same_files(run, with_torchrun("hook=own"))
    assert "batches: load balancing is off, because DDP has a custom communication hook" in run.output


@pytest.mark.slow
def test_one_line_names_batch_normalization_and_dropout(run, with_torchrun):
    train(run, "batch_norm dropout", ["--exchange", "split=[7,1]"])
    assert (
        run.output.count("the model has batch normalization and dropout, whose results depend on the batch split") == 1
    )
    assert "with load balancing for stragglers and" in run.output, "the first line does not call that safe"
    assert usual_size(run, 1) == 8, "a pass keeps 8 rows"
    ddp = with_torchrun("batch_norm dropout")
    assert result(run)["model"]["norm.num_batches_tracked"] == result(ddp)["model"]["norm.num_batches_tracked"]
    assert distance(result(run), result(ddp)) > 1e-6, "more than rounding"


# ---- workers with different speeds


@pytest.mark.slow
def test_a_fast_worker_gets_rows_and_the_terminal_says_so(run, with_torchrun):
    train(run, "slow=0.02")
    check_same_files(run, with_torchrun(""))
    assert usual_size(run, 1) < 16
    for line in (
        r"batches: .* the 32 samples of the global batch are divided into \d+ on rank 0, \d+ on rank 1",
        r"rank 1: [\d,]+ samples/s, \d+% of the samples, waited [\d.]+ s, no failure",
        r"\d+ timed steps took [\d.]+ s",
    ):
        assert re.search(f"^{line}", run.output, re.MULTILINE), run.output
    summary = json.loads((run.folder / "run-0/final/summary.json").read_text())
    assert (summary["method"], summary["steps"]) == ("balanced_sync", 33)


@pytest.mark.slow
@pytest.mark.nightly
def test_a_worker_that_joins_computes_rows_and_the_result_stays_that_of_torchrun(run, with_torchrun):
    def join():
        until(lambda: run.notes("forward", 0))
        variables = environment() | {"NOTES": str(run.notes_folder), "GUEST": "1"}
        with Command(run.work, ["run", "--join", str(run.folder / "run-0")], variables) as guest:
            return guest.wait(), guest.output(1)

    traits = "rows=96 epochs=20 logs two_models wait=3"
    with ThreadPoolExecutor() as thread:
        joined = thread.submit(join)
        train(run, traits)
    code, output = joined.result()
    assert code == 0 and "rank 2 trains from step" in output, output
    assert re.search(r"divided into \d+ on rank 0, \d+ on rank 1, [1-9]\d* on rank 2", run.output), run.output
    torch.testing.assert_close(result(run), result(with_torchrun(traits)))


# ---- worker failures


@pytest.mark.parametrize(
    "death",
    [
        "die=0:15",
        slow("die=1:15"),
        slow("die=0:15 in=forward"),
        slow("die=0:15 in=backward two_models"),
        slow("die=1:15 in=backward"),
    ],
)
@pytest.mark.in_ci("die=1:15")
def test_no_gradient_is_lost_or_counted_twice_if_a_rank_dies_with_moved_rows(run, with_torchrun, death):
    """The rank dies after the first of two micro-batches was load-balanced. A whole batch never fits on rank 1."""
    train(run, f"{death} accumulate=2 memory=16,8", THREE_TO_ONE)
    with run.output_on_failure():
        assert "waits for the restart" in run.output and not re.search("start again|restarting all", run.output)
        torch.testing.assert_close(result(run), result(with_torchrun(f"{death} accumulate=2")))


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 1], ids=["helper", "owner"])
@pytest.mark.in_ci("helper")
def test_without_a_restart_the_survivor_has_the_gradient_of_exactly_its_own_rows(
    run, tmp_path_factory, with_libraries, rank
):
    traits, equal = f"die={rank}:15 accumulate=2", Run(tmp_path_factory.mktemp("equal"), with_libraries)
    train(equal, traits, ["--restarts", "0", "--steps", "equal"])
    train(run, traits, ["--restarts", "0", *THREE_TO_ONE])
    name = f"result-{1 - rank}.pt"
    assert distance(result(run, name), result(equal, name)) < 1e-9
