"""Traffic and step time of the methods whose workers do not wait for each other."""

import math
import random
import statistics
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np

from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.communication_matrices import (
    Copy,
    PushAccumulator,
)
from gosgd.gossip.methods.async_diloco.matrices import declared_matrices
from gosgd.gossip.methods.async_diloco.options import AsyncDiLoCoConfig
from gosgd.gossip.methods.async_diloco.packets import base_dtype, split_into_blocks, split_large_matrices
from gosgd.gossip.methods.async_diloco.period import MAX_TWO_BIT_PERIOD, target_utilization
from gosgd.gossip.methods.gosgd.automatic_rate import AUTO, assumed_message_cost_s, best_rho, split_rate
from gosgd.gossip.methods.gosgd.link_pacer import BUSY_FRACTION
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.gosgd.peer_selection import ADAPTIVE, UNIFORM, chooser
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.simulation.asynchronous_clock import CONTROL_BYTES
from gosgd.gossip.simulation.event_queue import EventQueue
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.jobs.prediction.dry_run import ROUNDS, DryRun, StepCost, check_rule
from gosgd.trainers.simulation import with_optimizer_of

_NUM_SAMPLED_PUSHES = 2**13
_NUM_REPLAYED_REQUESTS = 600
_FIXED_POINT_ITERATIONS = 30


def job_step_s(step_s: np.ndarray) -> float:
    """Return the inverse of the workers' mean step rate."""
    return float(1 / (1 / step_s).mean())


def no_exchange(dry_run: DryRun, options: MethodConfig) -> StepCost:
    return StepCost(0.0, job_step_s(dry_run.mean_step_s))


def gossip(dry_run: DryRun, options: GoSGDConfig) -> StepCost:
    check_rule(options.update_rule())
    options = options.for_model(dry_run.flat.vector, dry_run.model_bytes, dry_run.has_links)
    if options.rho != AUTO:
        return _fixed_rate_gossip(dry_run, options)
    dry_run.require_bandwidth("rho: auto")
    return _automatic_gossip(dry_run, options)


def message_spec(options: GoSGDConfig, flat: FlatParameters) -> VectorSpec:
    buffers = flat.dimension - flat.parameter_size
    return options.message_spec(flat.dimension, flat.vector.dtype, buffers, flat.parameter_starts)


def _push_bytes(dry_run: DryRun, options: GoSGDConfig) -> int:
    return message_spec(options, dry_run.flat).message_bytes(for_scaling=dry_run.model_bytes is not None)


def _gossip_step_s(
    dry_run: DryRun, options: GoSGDConfig, rho: float, sent: Callable[[float], float] | None = None
) -> float:
    """Return the step time. `sent` tells how many of the `rho` messages fit into a step of some duration."""
    broadcast_s = dry_run.cluster.broadcast_seconds(dry_run.simulated_bytes(_push_bytes(dry_run, options)))
    local_s = dry_run.mean_step_s + rho * broadcast_s
    step_s = job_step_s(local_s + rho * dry_run.message_s)
    if sent is not None and dry_run.message_s:
        for _ in range(_FIXED_POINT_ITERATIONS):  # fewer messages shorten the step, in which then even fewer fit
            step_s = job_step_s(local_s + sent(step_s) * dry_run.message_s)
    return step_s


def _fixed_rate_gossip(dry_run: DryRun, options: GoSGDConfig) -> StepCost:
    """Predict traffic and step time for asynchronous gossip, which skips messages when the network is saturated."""
    nbytes = _push_bytes(dry_run, options)
    rho = push_rate = min(options.first_rho, dry_run.workers - 1)
    step_s = _gossip_step_s(dry_run, options, push_rate)
    push_rate = min(push_rate, (options.max_bandwidth or math.inf) * step_s / dry_run.simulated_bytes(nbytes))
    if not push_rate:
        return StepCost(0.0, step_s)
    senders, receivers = zip(*_sample_pushes(dry_run, options, math.ceil(push_rate)), strict=True)
    demand_bytes = dry_run.bytes_by_card(senders, receivers, nbytes) * push_rate * dry_run.workers / len(senders)
    card_bytes_per_s = np.array(dry_run.cluster.bytes_per_s[:-1]) / dry_run.cluster.links_per_node

    def sent_messages(seconds: float) -> float:
        skipped_bytes = np.maximum(0, demand_bytes - seconds * card_bytes_per_s[:, None]).sum()
        return push_rate - float(skipped_bytes) / dry_run.simulated_bytes(nbytes) / dry_run.workers

    step_s = _gossip_step_s(dry_run, options, rho, sent_messages)
    sent_bytes = np.minimum(demand_bytes, step_s * card_bytes_per_s[:, None]).sum(1)
    return StepCost(
        float(sent_bytes.max()),
        step_s,
        float(1 - sent_bytes.sum() / demand_bytes.sum()) if demand_bytes.any() else 0.0,
    )


def _automatic_gossip(dry_run: DryRun, options: GoSGDConfig) -> StepCost:
    """Predict gossip at the rate that `rho: auto` reaches if no transfer delays another."""
    flat, cluster = dry_run.flat, dry_run.cluster
    message_s = dry_run.message_s or assumed_message_cost_s(message_spec(options, flat), dry_run.model_bytes)
    rho = min(best_rho(dry_run.mean_step_s.tolist(), [message_s]), options.highest_rate(cluster.workers))
    nbytes = dry_run.simulated_bytes(_push_bytes(dry_run, options))
    bytes_per_s = statistics.median_low(dry_run.link_bytes_per_s())
    payload_fraction = nbytes / (nbytes + options.blocks_of(flat.dimension) * CONTROL_BYTES)

    def sent_messages(seconds: float) -> float:
        link_rho = BUSY_FRACTION * payload_fraction * bytes_per_s * seconds / (cluster.workers_per_node * nbytes)
        return sum(split_rate(rho, link_rho, cluster.workers_per_node - 1)) if dry_run.has_links else rho

    step_s = _gossip_step_s(dry_run, options, rho, sent_messages)
    if options.peers == "exponential" and dry_run.has_links:
        # A worker sends to one counterpart on each other node.
        _, inter_host_rho = split_rate(rho, cluster.nodes - 1, cluster.workers_per_node - 1)
        worker_bytes = min(inter_host_rho * nbytes, (options.max_bandwidth or math.inf) * step_s)
        node_bytes = cluster.workers_per_node * worker_bytes
    else:
        node_bytes = _fixed_rate_gossip(dry_run, options.model_copy(update={"rho": rho})).node_bytes
    link_bytes = BUSY_FRACTION * payload_fraction * bytes_per_s * step_s
    is_unequal = dry_run.has_stragglers or len(set(cluster.bytes_per_s)) > 1
    # A peer gets no message until it has read the previous one, which matters if it is due one in most steps.
    is_near_peer_limit = node_bytes < link_bytes and rho > (cluster.nodes - 1) / 2
    arrives_late = 4 * cluster.latency_s + node_bytes / bytes_per_s > step_s  # with request and acknowledgement
    is_bound = cluster.nodes > 1 and (is_unequal or (is_near_peer_limit and arrives_late))
    node_bytes = min(node_bytes, link_bytes)
    period = cluster.workers_per_node * nbytes / node_bytes if node_bytes else None
    return StepCost(node_bytes, step_s, bytes_are_upper_bound=is_bound, period=period)


def _sample_pushes(dry_run: DryRun, options: GoSGDConfig, pushes_per_step: int) -> Iterator[tuple[int, int]]:
    """Yield (sender, receiver) ranks of simulated gossip messages. An unsent message has receiver == sender."""
    peer_policy = UNIFORM if options.peers == ADAPTIVE else options.peers
    generator = random.Random(0)
    for rank in range(dry_run.workers):
        choose_peer = chooser(peer_policy, options.leave_host, partial(dry_run.same_node, rank))
        for push_index in range(ROUNDS * math.ceil(_NUM_SAMPLED_PUSHES / ROUNDS / dry_run.workers)):
            if push_index % pushes_per_step == 0:
                candidates = [other for other in range(dry_run.workers) if other != rank]
            peer = choose_peer(candidates, rank, push_index, generator)
            if peer is not None:
                candidates.remove(peer)
            yield rank, rank if peer is None else peer


def async_diloco(dry_run: DryRun, options: AsyncDiLoCoConfig) -> StepCost:
    """Predict the period and the bits at which `PeriodController` settles. Each packet goes to every other worker."""
    if options.period == AUTO:
        dry_run.require_bandwidth("period: auto")
    options = with_optimizer_of(dry_run.run, options)
    cluster, step_s = dry_run.cluster, np.median(dry_run.sampled_step_s, axis=0)  # as the controller measures it
    packets = packet_bytes(dry_run, bits=1)
    remote_peers = dry_run.workers - cluster.workers_per_node
    transfer_s = cluster.workers_per_node * remote_peers * sum(packets) / min(dry_run.link_bytes_per_s())
    latency_s = len(packets) * cluster.latency_s if remote_peers else 0.0
    one_bit_periods = (transfer_s + latency_s) / target_utilization(packets) / step_s
    if options.period == AUTO:
        periods = np.maximum(options.shortest_period, step_s.max() / step_s)
        has_two_bits = 2 * one_bit_periods <= np.maximum(periods, MAX_TWO_BIT_PERIOD)
    else:
        periods = np.full(dry_run.workers, options.period)
        has_two_bits = 2 * one_bit_periods <= periods
    bits = 1 + has_two_bits if options.bits == AUTO else np.full(dry_run.workers, options.bits)
    if options.period == AUTO or (bits * transfer_s > periods * step_s).any():
        periods = np.maximum(periods, bits * one_bit_periods)
    bytes_per_peer = np.where(bits == 1, sum(packets), sum(packet_bytes(dry_run, bits=2))) / periods
    step_s = dry_run.mean_step_s + (dry_run.workers - 1) * bytes_per_peer * cluster.broadcast_seconds(1)
    if dry_run.message_s:  # a worker merges its own packets too
        rounds_per_s = 1 / (periods * step_s)
        merges = rounds_per_s.sum() * step_s
        step_s = step_s + dry_run.computation.write_s / periods + merges * dry_run.computation.merge_s
    nodes = [cluster.node_index(rank) for rank in range(dry_run.workers)]
    bytes_per_s = np.bincount(nodes, bytes_per_peer / step_s) * (dry_run.workers - np.bincount(nodes))
    return StepCost(float(bytes_per_s.max()) * job_step_s(step_s), job_step_s(step_s), period=float(periods.max()))


def packet_bytes(dry_run: DryRun, bits: int) -> list[float]:
    """Return the simulated size of each packet of `async_diloco`."""
    flat = dry_run.flat
    matrices = [*split_large_matrices(declared_matrices(flat), flat.parameter_size)]
    blocks = split_into_blocks(flat.parameter_size, flat.dimension - flat.parameter_size, matrices)
    return [float(dry_run.simulated_bytes(block.packet_bytes(bits, base_dtype(flat.vector.dtype)))) for block in blocks]


def parameter_server(dry_run: DryRun, options: MethodConfig) -> StepCost:
    """Replay the requests to a parameter server, whose network link is the bottleneck."""
    cluster, computation, schedule = dry_run.cluster, dry_run.computation, options.exchanges(dry_run.workers)
    queue = EventQueue(dry_run.workers, cluster.network())
    server, nbytes = cluster.server, dry_run.simulated_bytes(dry_run.flat.vector.nbytes)
    rates = [float(rule.rate) for rule in schedule]
    rounds = max(4, min(ROUNDS, _NUM_REPLAYED_REQUESTS // dry_run.workers))
    job_steps = dry_run.workers * round(min(rounds / min(rates), 4 * rounds / max(rates)))
    request_sizes = [0 if isinstance(rule.move(1), Copy) else nbytes for rule in schedule]
    reply_sizes = [0 if isinstance(rule.move(1), PushAccumulator) else nbytes for rule in schedule]
    first_step = min(rule.next_due(0) for rule in schedule)
    steps, end_times = [0] * dry_run.workers, np.zeros(dry_run.workers)

    def replay_worker(rank: int) -> Iterator[None]:
        while sum(steps) < job_steps:
            step, busy_s = first_step + steps[rank], 0.0
            for rule, request, reply in zip(schedule, request_sizes, reply_sizes, strict=True):
                for message in [(rank, server, request), (server, rank, reply)] if rule.due(step) else []:
                    queue.wait_for_message((rank, 0), *message)
                    yield
                work_s = bool(request) * computation.write_s + bool(reply) * computation.merge_s
                busy_s += rule.due(step) * (cluster.broadcast_seconds(reply) + work_s)
            local_steps = range(step, min(rule.next_due(step + 1) for rule in schedule))
            steps[rank] += len(local_steps)
            compute_s = dry_run.compute_time(rank, local_steps)
            end_times[rank] = queue.network.now + busy_s + compute_s
            queue.wait_until((rank, 0), end_times[rank])
            yield

    workers = [replay_worker(rank) for rank in range(dry_run.workers)]
    while (process := queue.pop()) is not None:
        next(workers[process[0]], None)
    max_node_bytes = max(
        dry_run.workers * np.dot(rates, reply_sizes), cluster.workers_per_node * np.dot(rates, request_sizes)
    )
    return StepCost(float(max_node_bytes), job_step_s(end_times / np.array(steps, float)))
