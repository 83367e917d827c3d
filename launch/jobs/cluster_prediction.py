"""Predicts a job's inter-node traffic and step time by simulating its communication, without training."""

from __future__ import annotations

import itertools
import math
import random
import statistics
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from gosgd.gossip.communication_matrices import (
    Copy,
    Mix,
    MixingOp,
    PushAccumulator,
    Schedule,
    ServerMixing,
    SyncMixing,
    combine_rules,
)
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSyncConfig
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.gosgd.automatic_rate import AUTO, best_rho, simulated_message_s, split_rate
from gosgd.gossip.methods.gosgd.link_pacer import BUSY_FRACTION
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.gosgd.peer_selection import ADAPTIVE, UNIFORM, chooser
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.schedules.neighbour_exchange import MixingTraffic
from gosgd.gossip.schedules.streaming import blocks_by_lead
from gosgd.gossip.simulation.event_queue import EventQueue
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.synchronous_clock import SynchronousClock
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.weight_means import all_reduce_bytes
from gosgd.trainers.config import RunConfig
from gosgd.utils.errors import UserError

_ROUNDS, _MAX_STEPS = 60, 2000
"""Caps on the simulation's length. 60 communication rounds are a multiple of most time-varying topologies' periods."""
_NUM_SAMPLED_PUSHES = 2**13
_DUMMY_MODEL_NUMEL = 2**24


class Prediction(NamedTuple):
    """Predicted traffic and time, averaged per step."""

    node_bytes: float  # bytes that the busiest node sends to other nodes
    step_s: float  # step time; for asynchronous workers, the inverse of their mean step rate
    skipped: float = 0.0  # fraction of GoSGD's inter-node messages that are skipped for lack of bandwidth


def predict(run: RunConfig, exchange: MethodConfig, cluster: SimulateConfig, flat: FlatParameters | None) -> Prediction:
    """Predict the inter-node traffic and step time of a distributed algorithm on a simulated cluster.

    The model size comes from the flattened weights `flat`, or from `cluster.model_size` if `flat` is None.

    Raises:
        UserError: the method depends on the wall clock, or the cluster does not suit the number of workers.
    """
    exchange.check_simulated_time()
    flat = flat or FlatParameters(nn.Linear(_DUMMY_MODEL_NUMEL, 1, bias=False, device="meta"))
    dry_run = _CommunicationDryRun(run, exchange, cluster, flat)
    schedule = exchange.with_seed(run.seed).exchanges(run.run.workers)
    if exchange.averages_gradients:
        return dry_run.predict_all_reduce(exchange.split if isinstance(exchange, BalancedSyncConfig) else None)
    if isinstance(exchange, GoSGDConfig):
        exchange = exchange.for_model(flat.vector, cluster.model_bytes, dry_run.has_links)
        if exchange.rho != AUTO:
            return dry_run.predict_gossip(exchange)
        if run.simulate is None and cluster.bandwidth is None:
            raise UserError("rho: auto depends on the bandwidth and the step time")
        return dry_run.predict_automatic_gossip(exchange)
    if any(isinstance(rule, ServerMixing) for rule in schedule):
        return dry_run.predict_parameter_server(schedule)
    return dry_run.predict_sync_mixing(schedule)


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


class _CommunicationDryRun(SynchronousClock):
    """A simulated clock that replays the communication of all workers in a single process, without training."""

    def __init__(self, run: RunConfig, exchange: MethodConfig, options: SimulateConfig, flat: FlatParameters) -> None:
        self._ranks = range(run.run.workers)
        train = run.train
        job = Job(0, run.run.workers, 0, cast(Any, None), supervised=False)  # no shared-memory directory needed
        super().__init__(options, job, run.seed, torch.device("cpu"), 1, train.grad_accum_steps, train.processes)
        self.set_model(flat.parameters, flat.vector.nbytes, exchange.averages_gradients)
        self._flat_params = flat
        self._is_training = True

    def _broadcast_from_rank_0(self, values: np.ndarray, group: dist.ProcessGroup | None) -> np.ndarray:
        return values

    def _mean_step_seconds(self) -> np.ndarray:
        return np.array([np.mean([self._step_seconds(rank, step) for step in range(_ROUNDS)]) for rank in self._ranks])

    def _all_reduce_bytes(self, nbytes: int, gpus: int) -> int:
        return all_reduce_bytes(self.simulated_bytes(nbytes), gpus) if self._cluster.nodes > 1 else 0

    def _bytes_by_card(self, senders: Sequence[int], receivers: Sequence[int], nbytes: int) -> np.ndarray:
        """Return the bytes that each network card sends, shape [nodes, cards]."""
        cluster = self._cluster
        sources, targets = np.array([cluster.card(rank) for rank in self._ranks]).take([senders, receivers])
        leaves_node = sources // cluster.links_per_node != targets // cluster.links_per_node
        counts = np.bincount(sources[leaves_node], minlength=cluster.nodes * cluster.links_per_node)
        return counts.reshape(cluster.nodes, -1) * self.simulated_bytes(nbytes)

    def predict_all_reduce(self, split: str | list[float] | None) -> Prediction:
        """Predict the cost of gradient all-reduce. `split` gives each worker's share of the batch; None means DDP."""
        flat = self._flat_params
        speeds = 1 / self._mean_step_seconds() if split == "auto" else np.ones(len(self._ranks))
        split_weights = np.array(split) if isinstance(split, list) else speeds
        for step in range(_ROUNDS):
            self.begin_step(step)
            self.divide_step(
                self.step_began(), dict(enumerate(self._step_durations * split_weights / split_weights.mean()))
            )
            self.all_reduce_gradients(reversed(flat.parameters))
            self.all_reduce(flat.vector[flat.parameter_size :].nbytes)
            if split is not None:
                self.all_gather()
        gpus = len(self._ranks) * self._cluster.processes
        return Prediction(self._all_reduce_bytes(flat.vector.nbytes, gpus), self.now() / _ROUNDS)

    def predict_sync_mixing(self, schedule: Schedule) -> Prediction:
        rule = combine_rules(schedule, len(self._ranks)) if len(schedule) > 1 else next(iter(schedule), None)
        rounds = _initial_rounds(rule) if isinstance(rule, SyncMixing) and len(self._ranks) > 1 else []
        if not isinstance(rule, SyncMixing) or not rounds:
            return Prediction(0.0, float(self._mean_step_seconds().max()))
        sent_bytes = np.zeros(self._cluster.nodes)
        vector = self._flat_params.vector
        blocks = {lead: vector[block] for lead, block in blocks_by_lead(len(vector), rule.blocks, rule.rate).items()}
        first_lead = max(blocks)
        in_flight: dict[
            int, tuple[int, list[float]]
        ] = {}  # by lead: the step at which it is applied, and the end times

        def apply_due(steps: int) -> None:
            for lead in [lead for lead, (due, _) in in_flight.items() if due <= steps]:
                self.wait_for_background(in_flight.pop(lead)[1], blocks[lead].nbytes)

        steps = 0
        for op, interval in rounds:
            for lead in range(first_lead, first_lead - interval, -1):
                if lead in in_flight:
                    self.wait_for_background(in_flight.pop(lead)[1], blocks[lead].nbytes)
                if lead in blocks:
                    end_times = self.in_background(partial(self._record_exchange, op, blocks[lead], sent_bytes))
                    in_flight[lead] = steps + rule.delay, end_times
                apply_due(steps)
                self.begin_step(steps)
                steps += 1
        apply_due(steps)
        return Prediction(float(sent_bytes.max()) / steps, float(max(*self.times(), self._last_transfer_end)) / steps)

    def _record_exchange(self, op: MixingOp, weights: Tensor, sent_bytes: np.ndarray) -> None:
        """Simulate one weight exchange, and add each node's outgoing bytes to `sent_bytes`."""
        traffic = MixingTraffic.of(op, weights) if isinstance(op, Mix) else None
        nbytes = weights.nbytes if traffic is None else traffic.nbytes
        if traffic is None or traffic.is_all_reduce:
            self.all_reduce(nbytes)
            sent_bytes += self._all_reduce_bytes(nbytes, len(self._ranks))
        else:
            self.exchange(*traffic.senders_and_receivers(), nbytes)
            sent_bytes += self._bytes_by_card(*traffic.senders_and_receivers(), nbytes).sum(1)

    def _push_bytes(self, options: GoSGDConfig) -> int:
        flat, is_scaled = self._flat_params, self.model_bytes is not None
        return options.message_bytes(flat.dimension, flat.vector.dtype, flat.dimension - flat.parameter_size, is_scaled)

    def predict_gossip(self, options: GoSGDConfig) -> Prediction:
        """Predict traffic and step time for asynchronous gossip, which skips messages when the network is saturated."""
        nbytes = self._push_bytes(options)
        push_rate = min(options.first_rho, len(self._ranks) - 1)
        broadcast_s = push_rate * self._cluster.broadcast_seconds(self.simulated_bytes(nbytes))
        step_s = float(1 / (1 / (self._mean_step_seconds() + broadcast_s)).mean())
        push_rate = min(push_rate, (options.max_bandwidth or math.inf) * step_s / self.simulated_bytes(nbytes))
        if not push_rate:
            return Prediction(0.0, step_s)
        senders, receivers = zip(*self._sample_pushes(options, math.ceil(push_rate)), strict=True)
        demand_bytes = self._bytes_by_card(senders, receivers, nbytes) * push_rate * len(self._ranks) / len(senders)
        card_bytes_per_s = np.array(self._cluster.bytes_per_s[:-1]) / self._cluster.links_per_node
        sent_bytes = np.minimum(demand_bytes, step_s * card_bytes_per_s[:, None]).sum(1)
        return Prediction(
            float(sent_bytes.max()),
            step_s,
            float(1 - sent_bytes.sum() / demand_bytes.sum()) if demand_bytes.any() else 0.0,
        )

    def predict_automatic_gossip(self, options: GoSGDConfig) -> Prediction:
        """Predict gossip at the rate that `rho: auto` reaches if no transfer delays another."""
        flat, cluster = self._flat_params, self._cluster
        message_s = simulated_message_s(self.simulated_bytes(flat.vector.nbytes), options.blocks_of(flat.dimension))
        rho = min(best_rho(self._mean_step_seconds().tolist(), [message_s]), options.highest_rate(cluster.workers))
        nbytes = self.simulated_bytes(self._push_bytes(options))
        node_bytes, step_s, _ = self.predict_gossip(options.model_copy(update={"rho": rho}))
        if options.peers == "exponential" and self.has_links:
            _, inter_host_rho = split_rate(rho, math.inf, cluster.workers_per_node - 1)
            worker_bytes = min(inter_host_rho * nbytes, (options.max_bandwidth or math.inf) * step_s)
            node_bytes = cluster.workers_per_node * worker_bytes
        used_cards = len({cluster.card(rank) for rank in range(cluster.workers_per_node)})
        bytes_per_s = statistics.median_low(cluster.bytes_per_s[:-1]) * used_cards / cluster.links_per_node
        return Prediction(min(node_bytes, BUSY_FRACTION * bytes_per_s * step_s), step_s)

    def _sample_pushes(self, options: GoSGDConfig, pushes_per_step: int) -> Iterator[tuple[int, int]]:
        """Yield (sender, receiver) ranks of simulated gossip messages. An unsent message has receiver == sender."""
        peer_policy = UNIFORM if options.peers == ADAPTIVE else options.peers
        generator = random.Random(0)
        for rank in self._ranks:
            choose_peer = chooser(peer_policy, options.leave_host, partial(self.same_node, rank))
            for push_index in range(_ROUNDS * math.ceil(_NUM_SAMPLED_PUSHES / _ROUNDS / len(self._ranks))):
                if push_index % pushes_per_step == 0:
                    candidates = [other for other in self._ranks if other != rank]
                peer = choose_peer(candidates, rank, push_index, generator)
                if peer is not None:
                    candidates.remove(peer)
                yield rank, rank if peer is None else peer

    def predict_parameter_server(self, schedule: Schedule) -> Prediction:
        """Predict traffic and step time with a parameter server, whose network link is the bottleneck."""
        queue = EventQueue(len(self._ranks), self._cluster.network())
        server, nbytes = self._cluster.server, self.simulated_bytes(self._flat_params.vector.nbytes)
        steps = math.ceil(4 / min(rule.rate for rule in schedule))
        request_sizes = [0 if isinstance(rule.move(1), Copy) else nbytes for rule in schedule]
        reply_sizes = [0 if isinstance(rule.move(1), PushAccumulator) else nbytes for rule in schedule]
        steps_per_s = []

        def simulate_worker(rank: int) -> Iterator[None]:
            for step in range(steps):
                broadcast_s = 0.0
                for rule, request, reply in zip(schedule, request_sizes, reply_sizes, strict=True):
                    for message in [(rank, server, request), (server, rank, reply)] if rule.due(step) else []:
                        queue.wait_for_message((rank, 0), *message)
                        yield
                    broadcast_s += rule.due(step) * self._cluster.broadcast_seconds(reply)
                queue.wait_until((rank, 0), queue.network.now + broadcast_s + self._step_seconds(rank, step))
                yield
            steps_per_s.append(steps / queue.network.now)

        workers = [simulate_worker(rank) for rank in self._ranks]
        while (process := queue.pop()) is not None:
            next(workers[process[0]], None)
        rates = [float(rule.rate) for rule in schedule]
        max_node_bytes = max(
            len(self._ranks) * np.dot(rates, reply_sizes), self._cluster.workers_per_node * np.dot(rates, request_sizes)
        )
        return Prediction(float(max_node_bytes), float(1 / np.mean(steps_per_s)))


def _initial_rounds(rule: SyncMixing) -> list[tuple[MixingOp, int]]:
    """Return the first rounds of weight averaging to simulate, as (operation, steps between rounds) pairs."""
    if callable(rule.move):
        exchanges = rule.search(2 * _ROUNDS)
        period = list(zip(exchanges.moves, exchanges.intervals, strict=True))
        return period * max(1, min(_ROUNDS // max(1, len(period)), _MAX_STEPS // exchanges.steps))
    exchange_steps = [-1]
    while rule.rate and len(exchange_steps) <= _ROUNDS and exchange_steps[-1] < _MAX_STEPS:
        exchange_steps.append(rule.next_due(exchange_steps[-1] + 1))
    return [(rule.move, end - start) for start, end in itertools.pairwise(exchange_steps)]
