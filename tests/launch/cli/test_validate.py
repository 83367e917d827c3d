"""`gosgd validate` runs the same checks as `gosgd train`."""

import pytest

from gosgd.configs import load
from gosgd.launch.cli.main import main
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory

MONITORED_HEADS = ["exchange.local=[head.classifier.*]", "train.monitor={}", "run.eval_every=2"]


@pytest.mark.parametrize(
    "overrides",
    [
        ["train.replicate=7"],
        ["train.freeze=[absent]"],
        ["train.init_from=absent"],
        ["task.name=regression"],
        ["data={name: table, path: absent.csv}"],
        ["exchange={method: balanced_sync}", "data.partition.name=iid"],
        ["exchange={method: easgd, beta: 1.2}", "run={}"],
        MONITORED_HEADS,
    ],
    ids=" ".join,
)
def test_validate_and_train_reject_config_with_same_message(job, capsys, overrides):
    assert main(["validate", "small.yaml", *overrides]) == 2
    message = capsys.readouterr().err
    assert main(["train", "small.yaml", *overrides, "--dry-run"]) == 2
    assert capsys.readouterr().err == message


@pytest.mark.parametrize(
    "words",
    [["mnist", "data.root=elsewhere"], ["gpt2"], ["small.yaml", "data={name: table, path: absent.csv}", "--skip-data"]],
    ids=" ".join,
)
def test_validate_checks_remaining_settings_when_dataset_is_missing(job, capsys, words):
    assert main(["validate", *words]) == 0
    assert "the data and the model were not checked" in capsys.readouterr().err
    assert main(["validate", words[0], "train.shard=2", "train.channels_last=true", *words[1:]]) == 2


def test_resume_only_warns_if_best_model_tracking_is_combined_with_per_worker_layers(job, capsys):
    directory = RunDirectory("run")
    directory.prepare(load("small.yaml", MONITORED_HEADS, RunConfig), workers=2)
    directory.release()
    assert main(["train", "small.yaml", "--resume=run", "--dry-run"]) == 0
    assert "warning: train.monitor: got exchange.local" in capsys.readouterr().err
