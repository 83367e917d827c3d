"""Stored weights fit a model whichever of its modules are compiled."""

import hashlib

import pytest
import torch
from torch import nn

from gosgd.gossip.communication.parameter_server import snapshots
from gosgd.gossip.communication.parameter_server.central_variable import Snapshot
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.utils.module_names import without_compile_wrappers


@pytest.mark.parametrize(
    ("name", "plain"),
    [
        ("_orig_mod.0._orig_mod.weight", "0.weight"),
        ("block/fc/_orig_mod 16", "block/fc 16"),
        ("my_orig_mod._orig_model.bias", "my_orig_mod._orig_model.bias"),
    ],
)
def test_only_the_wrappers_are_removed_from_a_name(name, plain):
    assert without_compile_wrappers(name) == plain


@pytest.mark.slow
def test_the_files_of_a_compiled_model_from_an_earlier_release_are_accepted(tmp_path):
    flat = FlatParameters(nn.Sequential(torch.compile(nn.Linear(2, 2, bias=False), backend="eager")))
    assert flat.fingerprint == FlatParameters(nn.Sequential(nn.Linear(2, 2, bias=False))).fingerprint
    digest = hashlib.sha256(b"[('0._orig_mod.weight', (2, 2), 'torch.float32')]").digest()
    stored = int.from_bytes(digest[:8], "big") >> 1
    assert flat.has_fingerprint(stored)
    snapshots.write(tmp_path, Snapshot(flat.vector, flat.parameter_size, 7, stored))
    snapshots.replace_fingerprint(tmp_path, flat.earlier_fingerprint, flat.fingerprint)
    assert torch.equal(snapshots.load_newest(tmp_path, flat.dimension, flat.fingerprint).vector, flat.vector)
