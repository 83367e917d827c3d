"""Selects a worker's device, CPU thread count and number of torch.compile processes, and reports the setup."""

import os

import torch

from gosgd.gossip.runtime.devices.device_assignment import Accelerators, assign_device, find_accelerators, require_gpu
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.config import RunConfig
from gosgd.utils.usable_processors import usable_processors


def choose_device(run: RunConfig, job: Job) -> torch.device:
    """Choose the device of this process and limit its CPU threads and compiler processes.

    Raises:
        UserError: there are fewer accelerators than `run.device` or `run.workers_per_device` asks for.
    """
    shard = job.shard or Shard()
    num_processes = len(job.local_ranks) * shard.count
    device = torch.device("cpu")
    if run.run.device == "cuda":
        require_gpu()
    if run.run.device != "cpu":
        device = assign_device(job.local_rank * shard.count + shard.index, num_processes, run.run.workers_per_device)
    else:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""  # otherwise Adam's first step creates a CUDA context
    if device.type == "cpu":
        torch.set_num_threads(run.train.threads)
    else:
        torch.accelerator.set_device_index(device)
        # Use all available CPUs, because the GPU idles while the CPU averages the workers' weights for evaluation.
        torch.set_num_threads(max(run.train.threads, usable_processors() // num_processes))
    if run.train.cudnn_benchmark:  # never set it to False, which would override the user's code
        torch.backends.cudnn.benchmark = True
    if run.train.compile:
        from torch._inductor import config  # limit compile workers: by default, each process starts one per core

        config.compile_threads = max(1, min(config.compile_threads or 1, usable_processors() // num_processes))
    return device


def describe_devices(run: RunConfig, job: Job, memory: str) -> dict[str, str | list[str]]:
    """Describe this host's devices for the run's `env.json`. The entry `setup` is a one-line summary for the user.

    Args:
        memory: text that says where weights sent to peers are buffered, such as "GPU memory"; may be empty.
    """
    accelerators = find_accelerators() if run.run.device != "cpu" else Accelerators()
    count = len(job.local_ranks)
    workers_text = f"{count} worker{'s' * (count > 1)}" + (f" of {job.workers}" if count < job.workers else "")
    num_processes = count * run.train.processes
    workers_text += f" of {run.train.processes} processes each" if run.train.processes > 1 else ""
    shared_note = " (shared)" if 0 < len(accelerators.names) < num_processes else ""
    unusable_note = f"; not used: {accelerators.unusable}" if accelerators.unusable else ""
    memory_note = f", messages in {memory}" if memory else ""
    return {
        "devices": [*accelerators.names.values()],
        "unusable_devices": accelerators.unusable,
        "setup": f"{workers_text} on {accelerators}{shared_note}{memory_note},"
        f" precision {run.train.precision}{unusable_note}",
    }
