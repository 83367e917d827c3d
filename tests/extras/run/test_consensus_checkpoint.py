"""A script that `gosgd run` resumes keeps the outer rule of `async_diloco`."""

import pytest
from torch import nn

import gosgd
from gosgd.extras.run.files.run_files import CheckpointFile
from gosgd.extras.run.local_steps.consensus_checkpoint import ConsensusCheckpoint
from gosgd.trainers.checkpoints import file_format
from gosgd.trainers.run_files.run_directory import RunDirectory


@pytest.mark.parametrize(
    ("method", "options", "of_0_3_0", "orthogonal"),
    [
        ("async_diloco", {}, False, True),
        ("async_diloco", {}, True, False),
        ("async_diloco", {"orthogonalize": False}, False, False),
        ("gosgd", {}, True, True),
    ],
)
def test_a_resumed_script_has_the_rule_of_its_checkpoint(tmp_path, method, options, of_0_3_0, orthogonal):
    checkpoint = ConsensusCheckpoint(RunDirectory(tmp_path), CheckpointFile(RunDirectory(tmp_path)))
    checkpoint.path.parent.mkdir()
    with gosgd.build(method, nn.Linear(2, 2), **options) as exchange:
        checkpoint.write(exchange, training=1, progress=None)
    if of_0_3_0:
        about, state = file_format.read(checkpoint.path)
        del state["decisions"]
        file_format.to_tensor_file(about, state).write(checkpoint.path)
    with gosgd.build("async_diloco", nn.Linear(2, 2)) as exchange:
        checkpoint.keep_decisions(exchange)
        assert exchange.options.orthogonalizes == orthogonal
