"""Runs scripts one after another in this worker; records exchanges, samples, seeds and the models at the end."""

import json
import os
import runpy
import sys
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DistributedSampler

from gosgd.gossip.methods.gosgd import GoSGD
from gosgd.gossip.weights.flat_parameters import FlatParameters

start, leave, order = GoSGD.start, GoSGD.leave, DistributedSampler.__iter__
seeds, orders = [], []


def start_with_trace(exchange, *arguments):
    exchange.record(Path("trace"), updates=True)
    return start(exchange, *arguments)


def leave_and_keep_seed(exchange, *arguments):
    seeds.append(torch.initial_seed())
    return leave(exchange, *arguments)


def keep_order(sampler):
    orders.append(list(order(sampler)))
    return iter(orders[-1])


def samples_and_models(script):
    """The worker's share of an epoch, the module that was trained, and the saved model."""
    trainer, model = script["trainer"], script["model"]
    if Path("out").exists():
        batches = trainer.callback_handler.train_dataloader.batch_sampler
        return (
            [index for batch in batches for index in batch],
            trainer.model_wrapped,
            type(model).from_pretrained("out"),
        )
    saved = type(model)()
    saved.load_state_dict(torch.load("final.ckpt", weights_only=False)["state_dict"])
    return orders[0], trainer.strategy.model, saved


if __name__ == "__main__":
    GoSGD.start, GoSGD.leave, DistributedSampler.__iter__ = start_with_trace, leave_and_keep_seed, keep_order
    for path in map(Path, sys.argv[1:]):
        os.chdir(path.parent)
        script = runpy.run_path(path.name, run_name="__main__")
        if "gossip" not in script:
            continue
        torch.distributed.barrier()  # the process group is back, and worker 0 has saved
        exchange = script["gossip"].exchange
        share, trained, saved = samples_and_models(script)
        for name, model in {"saved": saved, "model": script["model"]}.items():
            np.save(f"{name}-{exchange.job.rank}.npy", FlatParameters(model).vector.numpy())
        found = {"share": share, "trained": type(trained).__name__, "seed": seeds[-1], **exchange.stats()}
        if checkpoints := getattr(script["trainer"], "checkpoint_callback", None):
            found["best"] = checkpoints.best_model_path
        Path(f"found-{exchange.job.rank}.json").write_text(json.dumps(found))
