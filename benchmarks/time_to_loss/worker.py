"""The training loop of one worker, which is the same for all engines."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import torch
from torch.nn.utils import clip_grad_norm_

from benchmarks.time_to_loss import language_model
from benchmarks.time_to_loss.engines import Engine, open_engine
from benchmarks.time_to_loss.padding import Padding
from benchmarks.time_to_loss.snapshots import Recorder
from benchmarks.time_to_loss.trial import SCENARIOS, WORKERS, Trial
from gosgd.gossip.queue.joining_and_leaving import JobOverError
from gosgd.launch.process_setup import end_with_launcher


def train(trial: Trial, folder: Path) -> Engine:
    """Train to the end of the schedule as the worker of the variable RANK, and save snapshots in `folder`."""
    rank = int(os.environ["RANK"])
    data = language_model.load_data(trial.task)
    model = language_model.build_model(trial.task, trial.seed)
    optimizer = language_model.build_optimizer(trial, model)
    schedule = language_model.build_schedule(trial, optimizer)
    padding = Padding(trial.step_ms / 1e3 * SCENARIOS[trial.scenario].slowness[rank])

    # Engines communicate in hooks of the optimizer. The order of registration keeps theirs outside of the padding.
    optimizer.register_step_post_hook(lambda *_: padding.finish_update())
    with open_engine(trial, model, optimizer, padding) as engine:
        optimizer.register_step_pre_hook(lambda *_: padding.resume())
        exchange = engine.exchange
        restarts = 0 if exchange is None else exchange.me.generation
        batches = data.batches(rank=rank, world_size=WORKERS, seed=trial.seed, incarnation=restarts, sampling="sharded")
        recorder = Recorder(folder, rank, model, padding, engine.progress())
        while True:
            progress = engine.progress()
            padding.resume()  # a snapshot shortens the sleep, so that it does not delay the run
            while recorder.is_due(progress):
                if exchange is None:
                    recorder.save(mass=1.0, rho=None)
                else:
                    recorder.save(exchange.mass, exchange.stats().get("rho"))
            if progress >= 1:
                return engine

            schedule.set(round(progress * trial.steps))
            inputs, targets = next(batches)
            optimizer.zero_grad()
            torch.autograd.backward(language_model.loss_of(engine.module, inputs, targets))
            if not engine.finishes_gradient:
                padding.finish_gradient()
            padding.resume()
            clip_grad_norm_(model.parameters(), language_model.CLIP, foreach=True)
            padding.pause()
            optimizer.step()


def main(arguments: Sequence[str]) -> int:
    """Run a gossip worker under gosgd's supervisor. The arguments are a trial, its folder and the summary's path."""
    end_with_launcher()
    trial = Trial.from_json(arguments[0])
    try:
        exchange = train(trial, Path(arguments[1])).exchange
    except JobOverError:  # the others have finished while this worker was restarted
        return 0
    assert exchange is not None
    if exchange.holds_consensus:
        # The supervisor takes this file as the sign that the job has succeeded. Its figures are not used.
        summary = {"method": "gosgd", "workers": WORKERS, "steps": trial.steps, "interrupted": False, "job": -1}
        unused = {"samples_per_second": 0, "seconds": 0, "mass_total": None, "consensus_error": None}
        path = Path(arguments[2])
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps(summary | unused))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
