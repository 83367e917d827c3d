"""Describes the simulated cluster of a run in one line."""

import re
from collections.abc import Mapping
from typing import Any

from gosgd.gossip.simulation.options import parse_bandwidth, parse_size
from gosgd.trainers.data.summary_line import pluralize
from gosgd.utils.byte_sizes import size

_MOST_LISTED = 2


def describe_cluster(config: Mapping[str, Any]) -> str:
    """Return a line such as `500 MB, 1 Gbit/s, steps of 1 s with random stragglers`, from a flattened configuration."""

    def setting(key: str, unit: str = "") -> str:
        value = config.get(f"simulate.{key}")
        values: list[Any] = list(dict.fromkeys(value if isinstance(value, list) else [value]))
        separator = " or "
        if len(values) > _MOST_LISTED:  # as after a calibration
            lowest, *_, highest = sorted(values, key=parse_bandwidth if key == "bandwidth" else float)
            values, separator = [lowest, highest], " to "
        texts = (f"{one:g} {unit}" if isinstance(one, int | float) else one or "unlimited" for one in values)
        return separator.join(re.sub(r"^([\d.]+)(?=[a-df-zA-DF-Z])", r"\1 ", text) for text in texts)

    gpus = config.get("simulate.workers_per_node", 1) * (
        config.get("simulate.gpus_per_worker") or config.get("train.replicate", 1)
    )
    parts = [
        gpus > 1 and f"{pluralize(gpus, 'GPU')} per node",
        _format_size(setting("model_size")) if config.get("simulate.model_size") else "the trained model's size",
        setting("bandwidth") if config.get("simulate.bandwidth") else "unlimited bandwidth",
        config.get("simulate.latency") and f"{setting('latency', 's')} latency",
        f"steps of {setting('step_time', 's')}{' with random stragglers' if config.get('simulate.jitter') else ''}",
    ]
    return ", ".join(filter(None, parts))


def _format_size(text: str) -> str:
    """Round a measured number of bytes, and keep the unit that a user has chosen."""
    return size(parse_size(text)) if text.endswith(" B") else text
