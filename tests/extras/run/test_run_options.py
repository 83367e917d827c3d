"""Tests the `--steps`, `--exchange` and `--group-size` options of `gosgd run` with unmodified scripts."""

import json

import pytest
import torch
from script_cases import CASES
from script_runs import LOSS_TOLERANCE, Run, held_out_loss
from support.commands import main
from test_differential import check_metrics, check_results, check_samples


@pytest.mark.slow
def test_equal_steps_can_be_asked_for(run, with_ddp):
    run.under_gosgd("loop_one_cycle", options=["--steps", "equal"])
    with run.output_on_failure():
        assert (
            "steps: equal, because you requested it; load balancing is off, so the slowest worker sets the pace\n"
            in run.output
        )
        assert [note["rates"] for note in run.notes("batch", 1)] == [
            note["rates"] for note in with_ddp("loop_one_cycle").notes("batch", 1)
        ]


@pytest.mark.slow
def test_the_first_lines_name_the_obstacle_and_the_user_may_insist(run, with_ddp):
    run.under_gosgd("loop_mean_over_loader")
    assert "divides a sum over the loop by `len(loader)`, not by the number of batches" in run.output
    assert "count the batches in the loop" in run.output
    assert "by-speed" not in run.output and "Adam" not in run.output  # the script uses SGD, not Adam
    assert "learning rate: each update uses the batch of one worker" in run.output
    run.under_gosgd("loop_mean_over_loader", options=["--steps", "by-speed"])
    assert "steps: by speed, as asked" in run.output


@pytest.mark.slow
def test_nobody_can_insist_on_what_is_impossible(run):
    run.under_gosgd("loop_gather", options=["--steps", "by-speed"])
    assert "steps: equal, because the loop calls torch.distributed.all_gather" in run.output


@pytest.mark.slow
def test_the_exchange_can_have_another_method(run, with_ddp):
    run.under_gosgd("loop_epochs", options=["--exchange", "period=2"], method="async_diloco")
    with run.output_on_failure():
        check_results(CASES["loop_epochs"], run, with_ddp("loop_epochs"))
        assert json.loads((run.folder / "run-0/final/summary.json").read_text())["method"] == "async_diloco"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--exchange", "rho"], "--exchange: got 'rho', expected KEY=VALUE"),
        (["--exchange", "rho=fast"], "--exchange: rho: got 'fast'"),
        (
            ["--exchange", "method=persyn", "--exchange", "tau=2"],
            "does not support method=persyn, whose workers depend on each",
        ),
        (["--group-size", "0"], "got --group-size 0, expected 1 or more"),
        (["--join", "run", "--steps", "equal"], "got --join with"),
    ],
)
def test_a_wrong_option_is_refused_before_anything_is_written(tmp_path, monkeypatch, capsys, options, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    assert main(["run", *options, "train.py"]) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
@pytest.mark.nightly
def test_one_group_of_two_processes_is_ddp(run, with_ddp):
    run.under_gosgd("loop_one_cycle", options=["--workers", "1", "--group-size", "2"])
    expected = torch.load(with_ddp("loop_one_cycle").work / "model.pt")
    torch.testing.assert_close(torch.load(run.work / "model.pt"), expected)


@pytest.mark.parametrize("death", ["", "0:2:2", "3:2:2"], ids=["alive", "first rank dies", "last rank dies"])
@pytest.mark.slow
@pytest.mark.in_ci("first rank dies")
def test_two_groups_of_two_processes_have_the_results_of_four_ranks(run, tmp_path, with_libraries, death):
    (tmp_path / "ddp").mkdir()
    ddp = Run(tmp_path / "ddp", with_libraries)
    ddp.under_torchrun("loop_epochs", ranks=4)
    run.under_gosgd("loop_epochs", options=["--group-size", "2"], DEATH=death)
    with run.output_on_failure():
        assert "steps: by speed" in run.output
        assert len({note["weights"] for note in run.notes("end")}) == 1
        assert held_out_loss(run.work / "model.pt") == pytest.approx(
            held_out_loss(ddp.work / "model.pt"), abs=LOSS_TOLERANCE
        )
        assert (run.notes_folder / "died").exists() == bool(death)
        if not death:
            check_samples(CASES["loop_epochs"], run, ddp)
            check_metrics(run, ddp)
            assert len(run.notes("batch", 0)) == len(run.notes("batch", 1))


@pytest.mark.slow
def test_local_steps_say_that_the_model_differs_and_warn_of_sparse_gradients(run):
    run.under_gosgd("../balanced/train", ["sparse", "epochs=1"], method="async_diloco")
    assert run.output.count("so the model will differ from DDP's") == 1
    assert run.output.count("the model has sparse gradients") == 1
    assert "learning rate: each update" not in run.output
