"""Base class of the options of exchange methods."""

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, ClassVar, Literal, Self

import torch
from pydantic import Field, model_validator

from gosgd.configs.removed_keys import REMOVED_EXCHANGE_KEYS
from gosgd.configs.schema_base import Config
from gosgd.gossip.analysis.simulator import ConsensusSimConfig, Simulation
from gosgd.gossip.communication.transports.vector_layout import default_block_count
from gosgd.gossip.communication_matrices import Schedule
from gosgd.gossip.runtime.job import COLLECTIVE_TIMEOUT_S
from gosgd.gossip.schedules.delayed_mixing import extra_model_copies
from gosgd.utils.errors import UserError

_RATE_OPTIONS = {
    "tau": "steps between exchanges",
    "period": "steps between exchanges",
    "rho": "exchanges per step",
    "n_push": "steps between pushes",
    "n_fetch": "steps between fetches",
}


class MethodConfig(Config):
    """Options shared by all exchange methods.

    Attributes:
        trace: what to record for `gosgd replay`: `events` (sent and merged messages with their times), or `updates`
            (also every local update, one model-sized vector per step; for small runs).
        local: glob patterns of parameters and buffers that are never exchanged, such as `["head.*"]`.
    """

    trace: Literal["off", "events", "updates"] = "off"
    local: list[str] | None = None
    variants: ClassVar[Mapping[str, Mapping[str, Any]]] = {"": {}}
    """Option presets for method comparisons. Each key is appended to the method's name, as in `easgd_async`."""
    earlier_values: ClassVar[Mapping[str, Any]] = {}
    """The values of options that are missing from a run saved by an earlier release."""
    live_difference: ClassVar[str] = ""
    """Text printed by `gosgd consensus --real` that explains how real workers differ from simulated ones."""
    averages_gradients: ClassVar[bool] = False
    """Whether workers average gradients before the optimizer step, which `gosgd replay` cannot reproduce."""
    records_traces: ClassVar[bool] = True
    """Whether the method supports the `trace` option, which records exchanges for `gosgd replay`."""
    publishes: ClassVar[bool] = True
    """Whether workers publish their weights in shared memory for an evaluation."""
    evaluates_other_hosts: ClassVar[bool] = False
    """Whether the model that is averaged for evaluation includes weight snapshots fetched from other hosts."""

    @model_validator(mode="after")
    def _check_local(self) -> Self:
        if self.averages_gradients and self.local_patterns():
            raise UserError(
                f"local={self.local} cannot be used with a method that averages all gradients; choose a method that"
                " exchanges weights, such as persyn with tau: 1"
            )
        return self

    @classmethod
    def unknown_key_hint(cls, key: str) -> str:
        """Return the end of an error message that names the methods with this option, and this method's equivalent."""
        if key in REMOVED_EXCHANGE_KEYS:
            return f"; {key} was removed: {REMOVED_EXCHANGE_KEYS[key]}"
        owners = sorted(_methods_with_option(MethodConfig, key))
        hint = f"; {key} is an option of {', '.join(owners)}" if owners else ""
        equivalents = [f"{name} ({meaning})" for name, meaning in _RATE_OPTIONS.items() if name in cls.model_fields]
        if key in _RATE_OPTIONS and equivalents:
            hint += f"; this method has {' and '.join(equivalents)}"
        return hint

    def local_patterns(self) -> list[str]:
        """Return the patterns of the tensors that are never exchanged."""
        return list(self.local or ())

    def exchanges(self, workers: int) -> Schedule:
        """Describe which workers average their weights and when, to derive mixing matrices, costs and simulations.

        Raises:
            UserError: the method does not define a schedule.
        """
        raise UserError(
            f"got {type(self).__name__} without a communication schedule, expected it to implement `exchanges`; see"
            " docs/extending/exchange_method.md"
        )

    def simulation(self, settings: ConsensusSimConfig) -> Simulation:
        """Return a simulation of how far the workers' weights drift apart. Override this if mixing is stateful."""
        return Simulation(self.exchanges(settings.workers), settings)

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        """Return the options that give `rate` exchanges per worker and step, or {} if the rate is not adjustable."""
        return {}

    def exchange_rate(self, workers: int) -> float:
        """Return the average number of weight exchanges per worker and step."""
        return min((sum(rate for rate, _ in rule.moves()) for rule in self.exchanges(workers)), default=0.0)

    def exchange_delay(self) -> int:
        """Return the local steps between the start of a synchronous exchange and the use of its result."""
        return 0

    def streamed_blocks(self) -> int:
        """Return the number of blocks that a synchronous method exchanges at different steps."""
        return 1

    def evaluates_global_weights(self) -> bool:
        return False

    def collective_timeout(self) -> timedelta | None:
        """Return the timeout of the method's process groups, or None to keep that of the default group."""
        return None

    def with_seed(self, seed: int) -> Self:
        """Override this to return a copy of the options that seeds a random topology. The default returns `self`."""
        return self

    @classmethod
    def automatic(cls) -> dict[str, Any]:
        """Return the options that enable automatic tuning of the exchange rate, or {} if it is not supported."""
        return {}

    def assumption(self) -> str:
        """Return a note to print with cost estimates, saying which value they assume for an `auto` option, if any."""
        return ""

    def highest_rate(self, workers: int) -> float:
        """Return the maximum number of exchanges per worker and step."""
        return 1 / max(1, self.exchange_delay())

    def blocks_of(self, dimension: int) -> int:
        """Return into how many separately sent slices (blocks) a model with `dimension` elements is split."""
        return default_block_count(dimension)

    def for_model(self, weights: torch.Tensor, simulated_bytes: float | None, between_hosts: bool) -> Self:
        """Override this to resolve options that depend on the size of the flat `weights`, and on where they travel.

        Args:
            simulated_bytes: the value of `simulate.model_size`, if any.
            between_hosts: whether the workers are on several hosts, real or simulated.
        """
        return self

    def for_gpu_hosts(self, dimension: int) -> Self:
        """Return the options that size the buffers in host memory, if the job runs on the GPUs of several hosts."""
        return self

    def message_memory(self) -> str:
        """Return where workers on GPUs store their messages: `auto`, `device` or `host`."""
        return "host"

    def message_slots(self, dimension: int) -> int:
        """Return the number of message buffers that a worker preallocates."""
        return 0

    def receive_buffers(self, dimension: int, workers: int) -> int:
        """Return the number of buffers that a worker allocates for messages from other hosts."""
        return 0

    def copies(self, dimension: int) -> float:
        """Return a worker's memory overhead for the exchange, in multiples of the model size."""
        return extra_model_copies(dimension, self._blocks_per_round()) if self.exchange_delay() else 0.0

    def _blocks_per_round(self) -> int:
        """Return `streamed_blocks` after the blocks that are due at the same step have been joined."""
        blocks = self.streamed_blocks()
        return 1 if blocks == 1 else min(blocks, int(1 / (self.exchange_rate(1) or 1)))

    def copies_on_device(self, dimension: int) -> float:
        """Return the memory overhead that must be on the model's device, in multiples of the model size."""
        return 0.0 if self.message_slots(dimension) else self.copies(dimension)

    def warnings(self, workers: int) -> list[str]:
        """Return warnings about options that are valid for this number of workers, but probably a mistake."""
        return []

    def find_separation(self, workers: int, seed: int, steps: int | None = None) -> str | None:
        """Return why the workers are certain to train separate models although they exchange, if they are.

        Args:
            steps: the training duration. Without it, a topology function is not called, because it may be stateful.
        """
        return None

    def check(self, workers: int) -> None:
        """Override this no-op to validate the options for a number of workers before a job starts.

        Raises:
            UserError: the options are invalid for this number of workers.
        """


def _methods_with_option(config: type[MethodConfig], key: str) -> set[str]:
    """Return the names of the built-in methods whose options derive from `config` and include `key`."""
    names = {name for subclass in config.__subclasses__() for name in _methods_with_option(subclass, key)}
    if config.__module__.startswith("gosgd.gossip.") and {key, "method"} <= config.model_fields.keys():
        names.add(config.model_fields["method"].default)
    return names


class CollectiveConfig(MethodConfig):
    """Options shared by the methods that communicate through torch.distributed.

    Attributes:
        timeout_s: seconds that a synchronous collective or transfer may take, including the wait for other workers.
    """

    # GoSGD's `blocks` has another default, and `balanced_sync` continues after its timeout.
    not_shared: ClassVar[tuple[str, ...]] = ("blocks", "timeout_s")
    timeout_s: float = Field(default=COLLECTIVE_TIMEOUT_S, ge=1, le=10**6)

    def collective_timeout(self) -> timedelta | None:
        if self.timeout_s == COLLECTIVE_TIMEOUT_S:
            return None
        return timedelta(seconds=self.timeout_s)
