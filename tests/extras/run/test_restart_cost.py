"""A restart neither reads nor writes large files in the run directory, which may be on a slow network file system."""

import pytest
import torch

from gosgd.extras.run.ranks import board as boards
from gosgd.trainers.checkpoints import file_format
from gosgd.utils.errors import UserError


@pytest.mark.parametrize(("free_memory", "files_on_disk"), [(2**30, 0), (2**20, 1)])
def test_the_state_of_a_peer_goes_to_the_disk_only_if_memory_is_short(
    tmp_path, monkeypatch, free_memory, files_on_disk
):
    monkeypatch.setattr(boards, "free_memory", lambda: free_memory)
    board, name = boards.Board(tmp_path / "board", tmp_path / "spill"), boards.only_for("host", "state")
    board.put(name, state := bytes(2 * boards.LARGE_BYTES))
    assert board.get(name) == state
    assert len(list(tmp_path.glob("spill/*"))) == files_on_disk


def test_the_plain_entries_of_a_checkpoint_are_read_without_hashing_its_tensors(tmp_path):
    about = file_format.CheckpointMetadata(
        step=7,
        worker=0,
        workers=2,
        incarnation=0,
        job=0,
        method="",
        optimizer="",
        fingerprint=0,
        dimension=4,
        packages={},
    )
    path = tmp_path / "consensus.safetensors"
    file_format.to_tensor_file(about, {"vector": torch.ones(4), "position": 15}).write(path)
    path.write_bytes(path.read_bytes()[:-1] + b"x")
    assert file_format.read(path, verifies=False)[1]["position"] == 15
    with pytest.raises(UserError, match="checksum"):
        file_format.read(path)
