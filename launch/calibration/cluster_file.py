"""The cluster file, which `gosgd calibrate` writes and `--cluster` reads."""

import math
from pathlib import Path
from typing import Any, Self

import yaml
from pydantic import Field, model_validator

from gosgd.configs.loader import read_document, validate
from gosgd.gossip.simulation.options import COMPUTATION_KEYS, ComputationTime, SimulateConfig
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.byte_sizes import size
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import CLUSTER, KEY

_HEADER = "# Measured by gosgd calibrate, for --cluster of gosgd compare and gosgd explain. Times are in seconds.\n"
_LAYOUT_KEYS = {"workers_per_node", "gpus_per_worker"}
_SIZE_TOLERANCE = 1.05


class ClusterFile(SimulateConfig):
    """A `simulate` section that was measured. A key that the file lacks was not.

    Attributes:
        job: the name of the measured job.
        device: what its first worker has trained on.
        nodes: the host names, in the order of `bandwidth` and `step_time`.
        intra_node_latency: only for information, because the simulation has no latency within a node.
    """

    format_version: int = Field(ge=1)
    job: str
    device: str
    nodes: list[str] = Field(min_length=1)
    intra_node_latency: ComputationTime | None = None

    @model_validator(mode="after")
    def _check_lengths(self) -> Self:
        if isinstance(self.step_time, str):
            raise UserError(f"got the step_time {self.step_time}, expected seconds; a function belongs in `simulate`")
        for key, count, what in (("step_time", self.workers, "workers"), ("bandwidth", len(self.nodes), "nodes")):
            if isinstance(values := getattr(self, key), list) and len(values) != count:
                raise UserError(f"got {len(values)} values in {key}, expected one for each of the {count} {what}")
        return self

    @classmethod
    def read(cls, path: Path) -> ClusterFile:
        """Raises `UserError` if the file is missing, invalid, or from a later release."""
        if not path.is_file():
            raise UserError(f"--cluster: got {path}, expected a file; write one with gosgd calibrate JOB --out {path}")
        _, text, document = read_document(path, cls)
        if KEY not in document.data:
            raise UserError(f"--cluster: got {path}, which has no {KEY}; expected a file from gosgd calibrate")
        CLUSTER.check_object(path, document.data)
        return validate(path, text, document, cls).config

    def write(self, path: Path) -> None:
        entries = self.model_dump(exclude_unset=True)
        own_entries = {key: value for key, value in entries.items() if key not in SimulateConfig.model_fields}
        text = yaml.safe_dump(own_entries | entries, default_flow_style=None, sort_keys=False, width=math.inf)
        write_atomically(path, lambda temp_path: temp_path.write_text(_HEADER + text, "utf-8"))

    @property
    def workers(self) -> int:
        return len(self.nodes) * self.workers_per_node

    @property
    def gpus_per_node(self) -> int:
        return self.workers_per_node * (self.gpus_per_worker or 1)

    def check_model(self, nbytes: float) -> None:
        """Raise `UserError` for a larger model than the measured one. A smaller one may stand in for that."""
        if self.model_bytes and nbytes > _SIZE_TOLERANCE * self.model_bytes:
            raise UserError(
                f"--cluster: got times for {self.job} with {size(self.model_bytes)} of weights, expected those for"
                f" this model of {size(nbytes)}; run gosgd calibrate on it"
            )

    def scaled_to(self, model_bytes: float) -> dict[str, Any]:
        """Return the keys that depend on the model for one of another size, as if its times were proportional."""
        factor = model_bytes / (self.model_bytes or model_bytes)
        return {"model_shapes": None} | self.scaled_times(factor, self.model_fields_set & set(COMPUTATION_KEYS))

    def figures(self, workers: int, workers_per_node: int, gpus_per_worker: int) -> dict[str, Any]:
        """Return the measured keys of `simulate` for a layout. Further nodes and GPUs repeat the measured ones."""
        figures = self.model_dump(include=(self.model_fields_set & SimulateConfig.model_fields.keys()) - _LAYOUT_KEYS)
        if isinstance(times := self.step_time, list):

            def time_of_gpu(node: int, gpu: int) -> float:
                worker = gpu % self.gpus_per_node // (self.gpus_per_worker or 1)
                return times[node % len(self.nodes) * self.workers_per_node + worker]

            places = (divmod(rank, workers_per_node) for rank in range(workers))
            figures["step_time"] = [
                max(time_of_gpu(node, index * gpus_per_worker + gpu) for gpu in range(gpus_per_worker))
                for node, index in places
            ]
        if isinstance(self.bandwidth, list):
            nodes = math.ceil(workers / workers_per_node)
            figures["bandwidth"] = [self.bandwidth[node % len(self.nodes)] for node in range(nodes)]
        return figures
