"""Reproduces a multi-worker run in one process, from the traces in which its workers recorded their communication.

If the traces include each step's weight update, the replay just applies the recorded updates and averaging operations.
Otherwise it reruns every training step in order, with each worker's data, optimizer state and RNG state.
"""

from pathlib import Path

import torch

from gosgd.gossip.analysis.replay import Array, Replay, Trace, WeightsByRow, read_traces
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.methods import METHODS
from gosgd.gossip.weights.learning_rate_scaling import LearningRateScaling
from gosgd.trainers import tasks
from gosgd.trainers.checkpoints.personal_warm_start import load_initial_personal_layers
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data, split_options
from gosgd.trainers.data.custom.custom_dataset import reload_worker_shard
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.evaluation.completed_run import load_config
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.components import build_initial_model, training_batches
from gosgd.trainers.run_data import load_run_data, stored_encoding
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.solo import SoloTrainer
from gosgd.trainers.torch_settings.rng_state import get_rng_states, seed_process, set_rng_states
from gosgd.utils.errors import UserError
from gosgd.utils.stored_selection import selection_of_run


def replay(directory: RunDirectory) -> Replay:
    """Reproduce a run's weights in one process, from the communication traces recorded with `exchange.trace`.

    Raises:
        UserError: traces are missing or incomplete, or the local steps cannot be repeated.
    """
    run = load_config(directory)
    if not METHODS.get(run.exchange.method).Options.records_traces:
        raise UserError(
            f"{directory.path}: a run of {run.exchange.method} cannot be replayed, because this method records no"
            " trace; train with another exchange.method, and set exchange.trace to events or updates"
        )
    traces = read_traces(directory.traces)
    if all(trace.about["updates"] for trace in traces):
        replayer = Replay(traces)
        replayer.run()
        return replayer
    # Check `run.device` too, because old releases recorded the host's GPUs even for runs that trained on the CPU.
    if run.run.device != "cpu" and directory.read_environment().get("devices"):
        raise UserError(
            f"{directory.path}: an event trace of a run on GPUs cannot be replayed, because the CPU has different"
            " rounding and random numbers; train with exchange.trace: updates"
        )
    if steps := directory.read_environment().get("steps"):  # deriving steps from epochs would need all workers' data
        run = run.model_copy(update={"train": run.train.model_copy(update={"steps": steps, "epochs": None})})
    with selection_of_run(directory.first_version()):
        return _replay_by_retraining(run, traces, directory.path)


def _replay_by_retraining(run: RunConfig, traces: list[Trace], run_path: Path) -> Replay:
    if any(trace.events and trace.events[0]["step"] > 0 for trace in traces):
        raise UserError(f"{run_path}: got a run resumed from a checkpoint, expected one that started at step 0")
    averages_gradients = METHODS.get(run.exchange.method).Options.averages_gradients
    is_nonlinear = run.train.clip is not None or run.train.clip_layers is not None or run.train.orthogonalize
    if averages_gradients and (getattr(run.optimizer, "name", None) != "sgd" or is_nonlinear):
        raise UserError(
            f"{run_path}: an event trace of {run.exchange.method} cannot be replayed with an optimizer other than plain"
            " SGD; train with exchange.trace: updates"
        )
    torch.set_num_threads(run.train.threads)
    data = load_run_data(run, stored_encoding(RunDirectory(run_path)))
    workers = {trace.name: _ReplayedWorker(run, data, trace) for trace in traces}
    state: WeightsByRow = {name: worker.flat.vector.numpy() for name, worker in workers.items()}
    replayer = _BitwiseReplay(
        traces, state, lambda name, global_step, lr_factor: workers[name].step(global_step, lr_factor)
    )
    replayer.run()
    return replayer


class _ReplayedWorker:
    """Model, data and random generators of one worker."""

    def __init__(self, run: RunConfig, data: Data, trace: Trace) -> None:
        worker_id = WorkerId(*trace.about["member"])
        if isinstance(split_options(run.data).partition, OwnConfig):
            data = reload_worker_shard(run.data, worker_id.rank, trace.about["workers"], data.encoding())
        device = torch.device("cpu")
        model = build_initial_model(run, data, device)
        regularizers = regularizer_setup.build(run, model, data)
        self.flat = regularizer_setup.flatten_exchanged_weights(run, model, regularizers)
        load_initial_personal_layers(run, model, self.flat, worker_id.rank)
        batches = training_batches(run, data, worker_id, trace.about["workers"])
        self._trainer = SoloTrainer(run, model, batches, device, regularizers, tasks.build(run.task, data))
        seed_process(run.seed, *worker_id, 0)
        self._lr_factor = 1.0
        scaled_vector = None if trace.about.get("scales_local_tensors", True) else self.flat
        LearningRateScaling(lambda: self._lr_factor, scaled_vector).attach(self._trainer.optimizer)
        self._device = device
        self._rng_state = get_rng_states(device)

    def step(self, job_step: int, lr_factor: float) -> None:
        self._lr_factor = lr_factor
        set_rng_states(self._rng_state, self._device)
        self._trainer.step_at(job_step)
        self._rng_state = get_rng_states(self._device)


class _BitwiseReplay(Replay):
    """Replay that averages weights with `Tensor.lerp_`, as training does, so that the result is bitwise identical."""

    def merge(self, weights: Array, received: Array, weight: float) -> None:
        torch.from_numpy(weights).lerp_(torch.from_numpy(received), weight)
