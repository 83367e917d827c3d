"""Predicts a job's inter-node traffic and step time by simulating its communication, without training."""

import contextlib
import math
from collections.abc import Callable
from typing import Any, NamedTuple

from gosgd.gossip.methods import METHODS, MatrixExchange
from gosgd.gossip.methods.async_diloco.options import AsyncDiLoCoConfig
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSyncConfig
from gosgd.gossip.methods.custom_code import custom_class
from gosgd.gossip.methods.diloco import DiLoCoConfig
from gosgd.gossip.methods.downpour import DownpourConfig
from gosgd.gossip.methods.easgd import EASGDConfig
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.gossip.methods.method_config import CollectiveConfig, MethodConfig
from gosgd.gossip.methods.none import NoneConfig
from gosgd.gossip.methods.p2p.options import PeerToPeerConfig
from gosgd.gossip.methods.persyn import PerSynConfig
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.jobs.prediction import asynchronous, synchronous
from gosgd.launch.jobs.prediction.ad_psgd import ad_psgd
from gosgd.launch.jobs.prediction.dry_run import DryRun, StepCost
from gosgd.launch.jobs.prediction.start_and_finish import start_and_finish_s
from gosgd.launch.jobs.prediction.timeouts import advised_timeout, timeout_of
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError

_SLOW_LINK = "100Mbit/s"
"""A real job does not know its bandwidth beforehand, so its timeout is checked for this one."""


def _easgd(dry_run: DryRun, options: EASGDConfig) -> StepCost:
    return (asynchronous.parameter_server if options.mode == "async" else synchronous.mixing)(dry_run, options)


_COST_MODELS: dict[type[MethodConfig], Callable[[DryRun, Any], StepCost]] = {
    AsyncDiLoCoConfig: asynchronous.async_diloco,
    BalancedSyncConfig: synchronous.gradient_all_reduce,
    DiLoCoConfig: synchronous.mixing,
    DownpourConfig: asynchronous.parameter_server,
    EASGDConfig: _easgd,
    FullySyncConfig: synchronous.fully_sync,
    GoSGDConfig: asynchronous.gossip,
    MatrixConfig: synchronous.mixing,
    NoneConfig: asynchronous.no_exchange,
    PeerToPeerConfig: ad_psgd,
    PerSynConfig: synchronous.mixing,
}
"""By the exact class of the options, so that a new method does not inherit the model of another."""


class Prediction(NamedTuple):
    """Predicted traffic and time, averaged per step."""

    node_bytes: float  # bytes that the busiest node sends to other nodes
    step_s: float  # step time; for asynchronous workers, the inverse of their mean step rate
    skipped: float = 0.0  # fraction of GoSGD's inter-node messages that are skipped for lack of bandwidth


def predict(run: RunConfig, exchange: MethodConfig, cluster: SimulateConfig, flat: FlatParameters | None) -> Prediction:
    """Predict the inter-node traffic and step time of a distributed algorithm on a simulated cluster.

    The model size comes from the flattened weights `flat`, or from `cluster.model_size` if `flat` is None.

    Raises:
        UserError: the method has no cost model or depends on the wall clock, or the cluster does not suit the workers.
    """
    cost = step_cost(DryRun(run, exchange, cluster, flat), exchange)
    return Prediction(cost.node_bytes, cost.step_s, cost.skipped)


def step_cost(dry_run: DryRun, exchange: MethodConfig) -> StepCost:
    """Apply the method's cost model to a new dry run; see `predict`."""
    if exchange.averages_gradients:
        dry_run = dry_run.of_trained_tensors(exchange)
    if cost_model := _COST_MODELS.get(type(exchange)):
        return cost_model(dry_run, exchange)
    name = dry_run.run.exchange.method
    method = METHODS.get(name)
    if ":" in name and issubclass(method, MatrixExchange) and not custom_class(method):  # it only declares a schedule
        return synchronous.mixing(dry_run, exchange)
    raise UserError(f"the method {name} has no cost model")


def traffic_warning(run: RunConfig, exchange: MethodConfig, nodes: int) -> str | None:
    """Return a one-line warning with a suggested fix if the job sends more inter-node traffic than DDP would."""

    def node_bytes(config: RunConfig, options: MethodConfig) -> float:
        cluster = SimulateConfig(step_time=1.0, workers_per_node=config.run.workers // nodes)
        try:
            return predict(config, options, cluster, None).node_bytes
        except UserError:  # the algorithm depends on real network timing, or rejects this worker count
            return math.nan

    ddp_bytes = node_bytes(run, FullySyncConfig())
    ratio_to_ddp = round(node_bytes(run, exchange) / ddp_bytes, 2) if nodes > 1 else 0.0
    if not ratio_to_ddp > 1:
        return None
    suggestions = []
    if run.train.shard == 1 and run.run.workers > nodes and not exchange.local_patterns():
        gpus = run.run.workers // nodes * run.train.replicate
        updates = {"run": {"workers": nodes}, "train": {"replicate": gpus}}
        replicated = run.model_copy(update={key: getattr(run, key).model_copy(update=updates[key]) for key in updates})
        if node_bytes(replicated, exchange) <= ddp_bytes:
            suggestions.append(f"train.replicate={gpus} with {run.run.workers // nodes} times the data.batch_size")
    if lower_rate_options := exchange.at_rate(exchange.exchange_rate(run.run.workers) / math.ceil(ratio_to_ddp)):
        suggestions.append(
            " ".join(f"exchange.{key}={value:.3g}" for key, value in lower_rate_options.items() if value is not None)
        )
    advice = f"set {', or '.join(suggestions)}" if suggestions else "exchange less often"
    return f"this job sends {ratio_to_ddp:g} times as many bytes between nodes as DDP; {advice}"


def timeout_warning(run: RunConfig, exchange: MethodConfig, flat: FlatParameters, local_workers: int) -> str | None:
    """Return a warning if the default timeout would end a synchronous job whose hosts have a slow link."""
    if not isinstance(exchange, CollectiveConfig) or exchange.collective_timeout() is not None:
        return None
    cluster = SimulateConfig(step_time=1.0, bandwidth=_SLOW_LINK, workers_per_node=local_workers)
    most_copies = 2 * local_workers * (run.run.workers - local_workers)
    if not advised_timeout(exchange, most_copies * flat.vector.nbytes / cluster.bytes_per_s):  # saves the dry run
        return None
    dry_run = DryRun(run, exchange, cluster, flat)
    _, finish_s = start_and_finish_s(dry_run, exchange) or (0.0, 0.0)
    exchange_s = finish_s  # if the exchanges are unknown, the final all-reduce still has to fit
    if not isinstance(exchange, MatrixConfig) or exchange.is_built_in:  # a topology function may be stateful
        with contextlib.suppress(UserError):
            exchange_s = step_cost(dry_run, exchange).longest_exchange_s
    transfer_s = max(exchange_s, finish_s)
    if not exchange_s or not (timeout_s := advised_timeout(exchange, transfer_s)):
        return None
    mbit_per_s = 8e-6 * cluster.bytes_per_s * transfer_s / timeout_of(exchange)
    return (
        f"a transfer of this job may time out if the hosts have less than {mbit_per_s:,.0f} Mbit/s; for {_SLOW_LINK},"
        f" set exchange.timeout_s={timeout_s}"
    )
