"""Warm-starts personalized layers, which are never averaged: each worker loads those that its rank trained before."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file
from torch import nn

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers.checkpoints.personal_layers import personal_tensors
from gosgd.trainers.checkpoints.warm_start import find_weights, read_source_run_config
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.summary_line import name_list
from gosgd.utils.errors import UserError, one_line


def load_initial_personal_layers(run: RunConfig, model: nn.Module, flat: FlatParameters, rank: int) -> None:
    """Load the personalized (never averaged) layers that the same rank trained in the run `train.init_from`."""
    if run.train.init_from is None or not flat.local_ids():
        return
    file = _files_by_rank(find_weights(run.train.init_from).parent).get(rank)
    saved_tensors = {} if file is None else load_file(file)
    for name, tensor in personal_tensors(model, flat).items():
        if name in saved_tensors and saved_tensors[name].shape == tensor.shape:
            tensor.copy_(saved_tensors[name])


def personal_layer_warnings(run: RunConfig, model: nn.Module, flat: FlatParameters) -> Iterator[str]:
    """Yield warnings if a worker would start with personalized layers that were not trained on its data.

    Raises:
        UserError: a worker's file is damaged.
    """
    assert run.train.init_from is not None
    weights_path = find_weights(run.train.init_from)
    folder, config = weights_path.parent, read_source_run_config(weights_path)
    files_by_rank = _files_by_rank(folder)
    if not files_by_rank:
        if config.get("exchange", {}).get("local"):
            yield f"{folder} has only worker 0's personalized layers, so all workers start with these"
        return
    saved_names = load_file(files_by_rank[min(files_by_rank)]).keys() & model.state_dict().keys()
    personal_names = personal_tensors(model, flat).keys()
    if now_shared_names := sorted(saved_names - personal_names):
        yield (
            f"{name_list(now_shared_names)} were personalized in that run, but all workers start with those of"
            " worker 0; add them to exchange.local to give each worker its own"
        )
    if not saved_names & personal_names:
        return
    if missing_ranks := [str(rank) for rank in range(run.run.workers) if rank not in files_by_rank]:
        yield f"that run has no personalized layers of worker {name_list(missing_ranks)}, so those of worker 0 are used"
    if config and _partition_settings(config) != _partition_settings(run.model_dump(mode="json")):
        yield (
            "the personalized layers were trained on other data shards; to keep the shards, use that run's"
            " data.partition, seed and number of workers"
        )


def _partition_settings(config: dict[str, Any]) -> Any:
    """Return the settings that determine each rank's data shard."""
    partition = (config["data"] or {}).get("partition")
    if not isinstance(partition, dict) or partition.get("name") == "own":
        return partition
    seed = config["seed"] if partition.get("seed") is None else partition["seed"]
    return partition | {"seed": seed}, config["run"]["workers"]


def _files_by_rank(folder: Path) -> dict[int, Path]:
    """Return each rank's personalized layer file, ignoring stale files from before the run was last resumed."""
    job_by_path = {}
    for path in folder.glob("local/worker-*.safetensors"):
        try:
            with safe_open(path, "pt") as file:
                job_by_path[path] = int(file.metadata()["job"])
        except SafetensorError as error:
            raise UserError(f"train.init_from: {path} is damaged ({one_line(str(error))}); copy it again") from error
    latest_job = max(job_by_path.values(), default=0)
    return {int(path.stem.removeprefix("worker-")): path for path, job in job_by_path.items() if job == latest_job}
