"""Describes the simulated cluster of a run in one line."""

import re
from collections.abc import Mapping
from typing import Any

from gosgd.trainers.data.summary_line import pluralize


def describe_cluster(config: Mapping[str, Any]) -> str:
    """Return a line such as `500 MB, 1 Gbit/s, steps of 1 s with random stragglers`, from a flattened configuration."""

    def setting(key: str, unit: str = "") -> str:
        value = config.get(f"simulate.{key}")
        values = dict.fromkeys(value if isinstance(value, list) else [value])
        texts = (f"{one:g} {unit}" if isinstance(one, int | float) else one or "unlimited" for one in values)
        return " or ".join(re.sub(r"^([\d.]+)(?=[a-df-zA-DF-Z])", r"\1 ", text) for text in texts)

    gpus = config.get("simulate.workers_per_node", 1) * (
        config.get("simulate.gpus_per_worker") or config.get("train.replicate", 1)
    )
    parts = [
        gpus > 1 and f"{pluralize(gpus, 'GPU')} per node",
        setting("model_size") if config.get("simulate.model_size") else "the trained model's size",
        setting("bandwidth") if config.get("simulate.bandwidth") else "unlimited bandwidth",
        config.get("simulate.latency") and f"{setting('latency', 's')} latency",
        f"steps of {setting('step_time', 's')}{' with random stragglers' if config.get('simulate.jitter') else ''}",
    ]
    return ", ".join(filter(None, parts))
