"""Runs scripts one after another in this worker. For those with a callback, it saves the exchange stats and weights."""

import json
import os
import runpy
import sys
from pathlib import Path

import numpy as np
import torch

from gosgd.gossip.weights.flat_parameters import FlatParameters


def saved_model_and_callbacks(script):
    trainer, model = script["trainer"], script["model"]
    if Path("out").exists():
        return type(model).from_pretrained("out"), trainer.callback_handler.callbacks
    saved = type(model)()
    saved.load_state_dict(torch.load("final.ckpt", weights_only=False)["state_dict"])
    return saved, trainer.callbacks


if __name__ == "__main__":
    for path in map(Path, sys.argv[1:]):
        os.chdir(path.parent)
        script = runpy.run_path(path.name, run_name="__main__")
        if path.name != "train.py":
            continue
        torch.distributed.barrier()  # the process group works again after training; wait until worker 0 has saved
        saved, callbacks = saved_model_and_callbacks(script)
        (exchange,) = (one.exchange for one in callbacks if isinstance(one, script["GossipCallback"]))
        for name, model in {"saved": saved, "model": script["model"]}.items():
            np.save(f"{name}-{exchange.job.rank}.npy", FlatParameters(model).vector.numpy())
        found = exchange.stats()
        if checkpoints := getattr(script["trainer"], "checkpoint_callback", None):
            found["best"] = checkpoints.best_model_path
        Path(f"found-{exchange.job.rank}.json").write_text(json.dumps(found))
