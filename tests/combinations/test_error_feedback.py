"""With 16-bit parameters, error feedback eventually delivers every update that their dtype can represent."""

import runpy

import numpy as np
import pytest
import torch
from support.commands import ROOT
from support.fixtures import team  # noqa: F401
from support.streamed_training import StreamedWorker
from torch import nn

import gosgd
from gosgd.gossip.compression.loading import COMPRESSORS

WORKERS, SIZE, STEPS = 3, 768, 300
DTYPES = {
    "bfloat16": [torch.bfloat16],
    "float16": [torch.float16],
    "mixed": [torch.bfloat16, torch.float32],
    "float32": [torch.float32],  # control case: shows that there are enough steps
}
SPECS = {name: name for name in COMPRESSORS if name != "modulo"} | {"topk": {"name": "topk", "fraction": 0.1}}
METHODS = {
    "persyn": {"method": "persyn", "tau": 1},
    "streamed_persyn": {"method": "persyn", "tau": 2, "blocks": 2, "overlap_steps": 2},
    "diloco": {"method": "diloco", "tau": 1, "overlap_steps": 1, "outer_lr": 0.5, "outer_momentum": 0.5},
    "diloco_alpha": {"method": "diloco", "tau": 1, "outer_lr": 1, "outer_momentum": 0, "alpha": 0},
    "choco": {"method": "matrix", "schedule": "ring", "rule": gosgd.ChocoSign(0.2, start="weights")},
    "sparse_loco": {"method": "matrix", "schedule": "complete", "rule": "SparseLoCo"},
}
CASES = {
    **{f"{method}-{name}": METHODS[method] | {"compress": spec} for method in METHODS for name, spec in SPECS.items()},
    "choco_sign": METHODS["choco"],
    "choco_top_k": METHODS["choco"] | {"rule": gosgd.ChocoTopK(0.2, 0.1, start="weights")},
    "sparse_loco": METHODS["sparse_loco"],
    "async_diloco": {"method": "async_diloco", "period": 1, "outer_lr": 1, "outer_momentum": 0, "error_feedback": 1},
}


class Worker:
    """A worker whose weights lie between 1 and 2, where adjacent floating-point values are the dtype's `eps` apart."""

    def __init__(self, method, rank, options, dtypes):
        if options.get("rule") == "SparseLoCo":
            options = options | {"rule": runpy.run_path(str(ROOT / "examples/sparse_loco.py"))["SparseLoCo"](decay=1)}
        self.rank = rank
        self.spacing = torch.finfo(torch.float16 if torch.float16 in dtypes else torch.bfloat16).eps
        self.model = nn.ParameterList(torch.full([SIZE // len(dtypes)], 1.5, dtype=dtype) for dtype in dtypes)
        self.optimizer = torch.optim.SGD(self.model.parameters(), self.spacing)
        self.exchange = gosgd.attach(
            self.model, self.optimizer, method=method, allow=["low_precision_weights"], **options
        )

    def deliver(self, updates):
        """Apply one update, then step with zero gradients. Return the total weight change in units of `eps`."""
        self.exchange.start()
        for step in range(STEPS):
            for parameter, part in zip(self.model, np.split(updates[self.rank], len(self.model)), strict=True):
                parameter.grad = torch.tensor(-part * (step == 0)).to(parameter)
            self.optimizer.step()
        self.exchange.close()
        return (torch.cat([*self.model]).detach().double().numpy() - 1.5) / self.spacing


@pytest.mark.slow
@pytest.mark.parametrize("dtypes", DTYPES)
@pytest.mark.parametrize("case", CASES)
@pytest.mark.in_ci("choco_top_k-float16", "async_diloco-mixed")
def test_representable_updates_arrive(team, case, dtypes):  # noqa: F811
    generator = np.random.default_rng(0)
    mean, offset = generator.integers(-8, 9, (2, SIZE)) * (generator.random(SIZE) < 0.2)
    offset *= case not in ("sparse_loco", "sparse_loco-topk")  # which average only over the senders of a coordinate
    options = dict(CASES[case])
    workers = team(options.pop("method"), WORKERS, options, worker=Worker, dtypes=DTYPES[dtypes])
    for moved in workers.ask("deliver", [mean - offset, mean, mean + offset]):
        np.testing.assert_array_equal(moved.round(), mean)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [("int4", "int4"), (None, "int4"), ("int4", None)])
def test_bfloat16_resumes_with_and_without_master_weights(team, tmp_path, before, after):  # noqa: F811
    options = {"tau": 2, "blocks": 2, "overlap_steps": 2, "alpha": 0.5}
    first, resumed = (
        team("diloco", 2, options | {"compress": compress}, worker=StreamedWorker, dtype=torch.bfloat16)
        for compress in (before, after)
    )
    first.ask("train", 5)
    expected = np.array(first.ask("save", tmp_path))[:, :4]
    resumed.ask("resume", tmp_path)
    np.testing.assert_allclose(resumed.ask("train", 4), expected, rtol=0, atol=0 if before == after else 0.02)
