"""The comparisons of regularizers and activations run at a small size, resume, and compute correct statistics."""

import copy
import json
import math

import numpy as np
import pytest
import torch
from support.idx_format import idx
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

from benchmarks.accuracy import gap_to_fully_sync, maxmin, normalized_network, small_sample, tabular_data
from benchmarks.common import paired_training, synthetic_files
from gosgd.trainers import data as datasets
from gosgd.trainers import models
from gosgd.trainers.data.images.cifar import Cifar10Config
from gosgd.trainers.models.cnn import CnnConfig
from gosgd.trainers.optim import QHM


@pytest.mark.nightly
@pytest.mark.slow
def test_small_samples_compare_every_regularizer_and_go_on_from_what_is_there(tmp_path, capsys, monkeypatch):
    rng = np.random.default_rng(0)
    for half, count in (("train", 240), ("t10k", 20)):
        images, labels = rng.integers(0, 256, (count, 28, 28)), np.arange(count) % 10
        (tmp_path / f"{half}-images-idx3-ubyte").write_bytes(idx(images))
        (tmp_path / f"{half}-labels-idx1-ubyte").write_bytes(idx(labels))
    np.savez(tmp_path / "crops.npz", images=rng.integers(0, 256, (2, 30, 30, 3)).astype(np.uint8))
    monkeypatch.setattr(small_sample, "WEIGHTS", {name: [w[-1]] for name, w in small_sample.WEIGHTS.items()})
    files = ["--data-root", str(tmp_path), "--backgrounds", str(tmp_path / "crops.npz"), "--quick"]
    kept = ["--results", str(tmp_path / "kept.jsonl"), "--json", str(tmp_path / "out.json")]
    small_sample.main([*files, *kept])
    first = (tmp_path / "kept.jsonl").read_text()
    assert len(first.splitlines()) == len(small_sample.WEIGHTS)
    small_sample.main([*files, *kept])
    assert (tmp_path / "kept.jsonl").read_text() == first
    found = json.loads((tmp_path / "out.json").read_text())
    assert list(found["results"]["accuracies"]) == list(small_sample.WEIGHTS)
    assert "gain over none in points" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.nightly
def test_maxmin_and_relu_have_as_many_parameters(tmp_path, capsys):
    root, out = synthetic_files.write(tmp_path / "data"), tmp_path / "out.json"
    maxmin.main(["--quick", "--data-root", str(root), "--json", str(out), "--results", str(tmp_path / "kept.jsonl")])
    assert (tmp_path / "kept.sweep/runs.csv").exists()
    compared = json.loads(out.read_text())["results"]
    assert {name: len(seeds) for name, seeds in compared["accuracies"].items()} == {"relu": 1, "maxmin": 1}
    relu, doubled = compared["parameters"].values()
    assert abs(relu - doubled) < 0.02 * relu
    assert f"maxmin less relu: {paired_training.points(compared['gain'])} points" in capsys.readouterr().out


def test_tables_are_standardised_and_every_arm_is_there(capsys):
    x, y, held_x, held_y = tabular_data.split("diabetes", 1)
    assert x.mean(0).abs().max() < 1e-5 and (x.std(0, correction=0) - 1).abs().max() < 1e-5
    assert len(held_x) == 88 and set(y.tolist()) == set(held_y.tolist()) == {0, 1}
    tabular_data.main(["--quick"])
    assert "relu           1" in capsys.readouterr().out


def test_layers_are_clipped_weight_and_bias_together():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter) * 10
    model[1].weight.grad.fill_(0.1)
    model[1].bias.grad.fill_(0.1)
    paired_training.clip_layers(model, 1.0)
    norm = torch.cat([model[0].weight.grad.flatten(), model[0].bias.grad]).norm()
    assert norm.item() == pytest.approx(1, abs=1e-4)
    assert torch.allclose(model[1].weight.grad, torch.tensor(0.1))


def test_paired_differences_have_a_spread():
    assert paired_training.paired([0.1, 0.3])["stdev"] == pytest.approx(0.1414, abs=1e-4)
    assert (
        paired_training.points(paired_training.paired([0.1, 0.3])) == "+20.0 ± 14.1"
        and paired_training.points(paired_training.paired([0.1])) == "+10.0"
    )


@pytest.mark.parametrize(("peak", "tried"), [(1e-2, 3), (1.0, 5), (1e-5, 6)])
def test_the_search_for_a_weight_goes_on_while_the_best_is_at_the_edge(peak, tried):
    def validated(weight):
        return {"weight": weight, "accuracy": -abs(math.log10(weight) - math.log10(peak))}

    weight, rows = small_sample.choose([1e-1, 1e-2, 1e-3], validated)
    assert weight == pytest.approx(peak)
    assert len(rows) == tried


def test_the_search_for_a_weight_ends_where_training_diverges():
    def validated(weight):
        return {"weight": weight, "accuracy": weight, "diverged": True}

    assert small_sample.choose([1e-1, 1e-2], validated)[0] == 1e-1


def test_simulated_workers_of_fully_sync_train_like_one_with_all_their_batches(tmp_path):
    data = datasets.build(Cifar10Config(root=str(synthetic_files.write(tmp_path)), batch_size=16))
    model, steps = models.build(CnnConfig(filters=[4], hidden=[]), data.shape, data.classes), 3
    alone = copy.deepcopy(model)
    together = gap_to_fully_sync.Workers(
        gap_to_fully_sync.Variant(synchronous=True), model, data, steps, seed=0
    ).train()
    batches = [data.batches(rank=rank, world_size=8, seed=0) for rank in range(8)]
    optimizer = QHM(alone.parameters(), weight_decay=1e-4)
    for step in range(steps):
        x, y = (torch.cat(part) for part in zip(*map(next, batches), strict=True))
        optimizer.param_groups[0]["lr"] = 0.4 * gap_to_fully_sync.learning_rate(step, steps)
        optimizer.zero_grad()
        cross_entropy(alone(x), y).backward()
        optimizer.step()
    torch.testing.assert_close(together, parameters_to_vector(alone.parameters()).detach(), rtol=1e-4, atol=1e-6)


@pytest.mark.slow
def test_simulated_workers_send_as_many_messages_as_their_variant_names(tmp_path):
    root = str(synthetic_files.write(tmp_path))
    options = ["--data-root", root, "--variants", "fully_sync", "rho 1", "--quick"]
    gap_to_fully_sync.main([*options, "--json", str(tmp_path / "out.json")])
    found = json.loads((tmp_path / "out.json").read_text())["results"]
    assert {name: run["messages_per_step"] for name, (run,) in found.items()} == {"fully_sync": 0, "rho 1": 1}


@pytest.mark.nightly
def test_each_variant_on_the_normalized_network_trains_differently(tmp_path):
    root, out = synthetic_files.write(tmp_path / "data"), tmp_path / "out.json"
    normalized_network.main(["--quick", "--data-root", str(root), "--json", str(out)])
    losses = {found["runs"][0]["loss"] for found in json.loads(out.read_text())["results"].values()}
    assert len(losses) == len(normalized_network.ARMS)
