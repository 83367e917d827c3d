"""Trains a YAML job under torchrun with torchft's Streaming DiLoCo, and saves its global weights.

The initial weights, the batches and the local steps are those of `gosgd train`.
"""

import json
import os
import socket
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.common.torchft_job import streaming_diloco
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.trainers import tasks
from gosgd.trainers.evaluation.held_out_metrics import evaluate
from gosgd.trainers.local_step.components import build_initial_model, training_batches
from gosgd.trainers.run_data import load_run_data
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.solo import SoloTrainer
from gosgd.trainers.torch_settings.rng_state import seed_process


def equal_fragments(model: nn.Module, count: int) -> list[nn.Module]:
    """Partition the parameters evenly, because the largest fragment sets torchft's shortest period."""
    fragments = [nn.ParameterList() for _ in range(count)]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(fragments, key=lambda fragment: sum(map(torch.numel, fragment))).append(parameter)
    return [*fragments]


def _own_address() -> str:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])))
        return str(probe.getsockname()[0])


def main(config: str, *overrides: str) -> None:
    run = read_run_config(config, overrides).config
    dist.init_process_group("gloo")
    data = load_run_data(run)
    model, task = build_initial_model(run, data, data.device), tasks.build(run.task, data)
    batches = training_batches(run, data, WorkerId(dist.get_rank(), 0), dist.get_world_size())
    trainer = SoloTrainer(run, model, batches, data.device, task=task)
    seed_process(run.seed, dist.get_rank(), 0, 0)
    options = run.exchange.model_dump()
    fragments = equal_fragments(model, options["blocks"])
    worker, diloco = streaming_diloco(model, fragments, trainer.optimizer, options, _own_address(), bucketize=True)
    start_time = time.monotonic()
    for step in range(trainer.worker.total_steps):
        trainer.step_at(step)
    seconds = time.monotonic() - start_time
    # torchft skips a failed all-reduce and drops a late worker, either of which would weaken the baseline.
    exchanges = trainer.worker.total_steps * len(fragments) // options["tau"]
    assert worker.manager.batches_committed() == exchanges * dist.get_world_size()
    if dist.get_rank() == 0:
        diloco._restore_parameters()
        summary = RunDirectory(Path(str(run.run.dir))).summary
        summary.parent.mkdir(parents=True)
        torch.save(model.state_dict(), summary.with_name("model.pt"))
        summary.write_text(json.dumps(evaluate(task, model, data.test_batches()) | {"seconds": seconds}))
    dist.barrier()
    worker.manager.shutdown(wait=False)


if __name__ == "__main__":
    main(*sys.argv[1:])
