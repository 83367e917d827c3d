"""Orthogonalized updates on a GPU."""

import pytest
import torch
from support.orthogonal_training import network, samples, step_by_svd
from torch.nn.functional import cross_entropy

import gosgd
from gosgd.gossip.weights import orthogonal_updates

pytestmark = pytest.mark.gpu


@pytest.mark.parametrize("small_model_elements", [0, 1 << 18], ids=["in_batches", "at_once"])
def test_scaled_steps_agree_with_the_svd_and_need_no_synchronization(monkeypatch, small_model_elements):
    monkeypatch.setattr(orthogonal_updates, "_SMALL_MODEL_ELEMENTS", small_model_elements)
    model, reference = network().to("cuda:0"), network()
    optimizer, plain = (torch.optim.AdamW(one.parameters(), 0.01, fused=True) for one in (model, reference))
    gosgd.orthogonalize(model, optimizer)
    inputs, labels = (tensor.to("cuda:0") for tensor in samples())
    scaler = torch.GradScaler("cuda")
    try:
        for factor in (torch.inf, 1.0, torch.inf):
            optimizer.zero_grad()
            scaler.scale(factor * cross_entropy(model(inputs), labels)).backward()
            scaler.step(optimizer)
            scaler.update()
            torch.cuda.set_sync_debug_mode("error")  # the first step has created the state
    finally:
        torch.cuda.set_sync_debug_mode("default")
    cross_entropy(reference(inputs.cpu()), labels.cpu()).backward()
    step_by_svd(reference, plain.step, 0.01 * 0.01)
    update = reference[2].weight - network()[2].weight
    assert (model[2].weight.cpu() - reference[2].weight).norm() < 0.2 * update.norm()  # the iteration uses bfloat16
