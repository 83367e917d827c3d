"""`balanced_sync` in simulated and in real time.

Its weights are those of DDP, so the simulation needs only a clock. The method's own `Split` divides the batches, from
the times that it would measure. The runs in real time check both the loss and the clock.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import time

from torch import Tensor

import gosgd
from benchmarks.time_to_loss.language_model import Replica, count_parameters, loss_of
from benchmarks.time_to_loss.own_methods import JITTER, WEIGHT_BYTES_PER_STEP_SECOND
from benchmarks.time_to_loss.simulated_ddp import BACKWARD_PART, all_reduce_s
from benchmarks.time_to_loss.stopwatch import Stopwatch
from benchmarks.time_to_loss.trial import EVENT_STEPS, RESTART_STEPS, Outcome, Trial
from gosgd.gossip.communication.queue.first_weights import JobOverError
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSync, BalancedSyncConfig, Part
from gosgd.gossip.methods.balanced_sync.split import Split
from gosgd.gossip.runtime.job import Job

_COMMIT_S = 0.003
"""Processor time from the sum of the gradients to the next pass, for the commit and the split; measured on an EPYC."""
_NEW_GROUP_S = 0.1
"""Measured with four workers on two cores."""
_STATE_BYTES_PER_S = 0.8e9
"""Of gloo's broadcast to a worker that joins, measured between two workers with a core each."""
_STATE_COPIES = 3
"""The weights and the two moments of AdamW. Muon has less."""


def _pass_s(trial: Trial, rank: int, samples: int, at_s: float, jitter: random.Random) -> float:
    """Return the time that a worker's GPU needs for a pass that begins at a time of the run."""
    step_s = trial.step_s * trial.conditions.step_time(rank, at_s / trial.step_s)
    return step_s * samples / trial.batch * jitter.uniform(1 - JITTER, 1 + JITTER)


def duration(trial: Trial) -> float:
    """Return the seconds of a run. As for DDP, the all-reduce of the gradients costs nothing on one host."""
    split = Split(BalancedSyncConfig(**trial.options).split)
    jitter = random.Random(trial.seed)
    all_reduce = all_reduce_s(trial, 4 * count_parameters(trial.task)) if trial.conditions.link else 0.0
    join_s = _NEW_GROUP_S + _STATE_COPIES * WEIGHT_BYTES_PER_STEP_SECOND * trial.step_s / _STATE_BYTES_PER_S
    living = set(range(trial.workers))
    timed: set[int] = set()  # the first step of a process is not measured
    kills = 0
    now = 0.0

    def compute(missing: int) -> float:
        """Divide samples among the living workers, and return the time until their sum has arrived."""
        ranks = sorted(living)
        longest = 0.0
        for rank, part in zip(ranks, split.parts(missing, ranks), strict=True):
            taken = _pass_s(trial, rank, part, now, jitter)
            samples[rank] += part
            seconds[rank] += taken
            longest = max(longest, taken)
        return longest + max(0.0, all_reduce - BACKWARD_PART * longest)

    for _ in range(trial.steps):
        samples, seconds = [0] * trial.workers, [0.0] * trial.workers
        now += compute(trial.task.sequences)
        if trial.conditions.kills and now > (kills + 1) * EVENT_STEPS * trial.step_s:
            # The others notice the death when they have computed their own parts.
            dead = kills % trial.workers
            kills += 1
            living.remove(dead)
            timed.discard(dead)
            now += _NEW_GROUP_S
            now += compute(samples[dead])
        now += _COMMIT_S
        ranks = sorted(living)
        measured = [seconds[rank] if rank in timed else 0.0 for rank in ranks]
        split.observe(ranks, [samples[rank] for rank in ranks], measured, smallest=1)
        timed |= {rank for rank in ranks if samples[rank]}
        if len(living) < trial.workers and now > (kills * EVENT_STEPS + RESTART_STEPS) * trial.step_s:
            living = set(range(trial.workers))
            now += join_s
    return now


def train(trial: Trial, job: Job, stopwatch: Stopwatch, restarts: int) -> Outcome | None:
    """Train as one worker in real time. Only the worker that reports the final model returns an outcome.

    A pass sleeps for the rest of its time on the GPU. The all-reduce and the update come on top of that time.
    """
    replica = Replica(trial, whole_batches=True)
    exchange = gosgd.attach(replica.model, replica.optimizer, method=trial.engine, job=job, **trial.options)
    assert isinstance(exchange, BalancedSync)
    jitter = random.Random(repr((trial.seed, job.rank, restarts)))
    batches: list[tuple[Tensor, Tensor]] = [*itertools.islice(replica.batches, trial.steps)]

    def backward(part: Part) -> None:
        inputs, targets = (tensor[part.samples] for tensor in batches[part.step])
        ends_at = time.monotonic() + _pass_s(trial, job.rank, len(inputs), stopwatch.elapsed(), jitter)
        (part.fraction * loss_of(replica.model, inputs, targets)).backward()  # type: ignore[no-untyped-call]
        time.sleep(max(0.0, ends_at - time.monotonic()))

    with contextlib.suppress(JobOverError), exchange:  # the others may finish while this worker is restarted
        exchange.start()
        stopwatch.start(job.rank)
        while exchange.steps < trial.steps:
            exchange.compute_gradient(backward, samples=trial.task.sequences)
            replica.update(exchange.steps)
        stopwatch.stop(job.rank)
    return Outcome(replica.held_out_loss(), stopwatch.seconds) if exchange.holds_consensus else None
