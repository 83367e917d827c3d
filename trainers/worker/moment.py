"""Puts together the one moment from which an asynchronous job resumes.

Its workers save at slightly different times, and a parameter server at others again. The latest checkpoint sets the
moment: the step count, the position of the batch pool and the central weights. Each worker adds its own weights,
optimizer state and unsent updates as far as they fit, and repeats the steps up to that moment that they lack.
"""

import logging
from dataclasses import dataclass
from typing import Any

from gosgd.gossip.communication.parameter_server import snapshots
from gosgd.gossip.methods import Exchange
from gosgd.trainers.checkpoints.selection import Checkpoint, Checkpoints
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.worker.backlog import Arrears, BacklogRecord, find_arrears
from gosgd.trainers.worker.options import WorkerOptions

_log = logging.getLogger("gosgd")
_MAX_WEIGHT_LAG_STEPS = 10
"""A worker resumes from its own weights if they lag the newest checkpoint by at most this many global steps."""
_SERVER_STATE_KEYS = ("center", "version")
"""Checkpoint keys for the parameter server's weights and their update counter, which any worker may restore."""
_UPDATE_KEYS = ("updates", "updates_version")


@dataclass(frozen=True)
class Moment:
    """What one worker restores.

    Attributes:
        checkpoint: the worker's own if possible, with the parts that other files replace.
        arrears: None if the checkpoints do not record the workers' backlogs.
        is_from_server: whether the weights and the step count are those of a snapshot that no checkpoint matches.
        is_stale: whether this worker's own weights were too old, and a peer's replace them.
    """

    checkpoint: Checkpoint | None
    arrears: Arrears | None = None
    is_from_server: bool = False
    is_stale: bool = False


def server_state(state: dict[str, Any]) -> dict[str, Any]:
    """Return the parameter server's weights and update counter from a checkpoint, or {} if the run has no server."""
    exchange_state = state["exchange"]
    return {name: exchange_state[name] for name in _SERVER_STATE_KEYS} if "version" in exchange_state else {}


def find_moment(files: Checkpoints, exchange: Exchange, directory: RunDirectory, options: WorkerOptions) -> Moment:
    """Return this worker's part of the moment, and remove the server's snapshots that lie after it."""
    own = files.newest()
    moment = Moment(None) if own is None else _join_checkpoints(files, exchange, own)
    if not exchange.traits.servers or 0 not in exchange.job.local_ranks:
        return moment
    saves_regularly = options.run.checkpoint_every != 0  # otherwise the snapshots are all that a crash leaves
    if moment.checkpoint is None:
        if saves_regularly and not files.exist():
            snapshots.remove_unfinished(directory.snapshots, after_step=-1)
        return Moment(None, is_from_server=snapshots.newest_step(directory.snapshots) > 0)
    metadata, state = moment.checkpoint
    if not (job_step := state["exchange"].get("job_step")):
        return moment
    if saves_regularly and server_state(state) and metadata.method == options.method:
        covers_all_workers = moment.arrears is not None and exchange.job.hosts is None
        snapshots.remove_unfinished(directory.snapshots, after_step=-1 if covers_all_workers else job_step)
    if exchange.job.hosts is not None or snapshots.newest_step(directory.snapshots) <= job_step:
        return moment
    snapshot = snapshots.load_newest(directory.snapshots, exchange.flat.dimension, exchange.flat.fingerprint)
    if snapshot is None or snapshot.job_step <= job_step or snapshot.version <= state["exchange"].get("version", -1):
        return moment
    _log.info("worker %d: loading the newer weights of the server, from step %d", exchange.me.rank, snapshot.job_step)
    method_state = _without(state["exchange"], _UPDATE_KEYS) | {"job_step": snapshot.job_step}
    return Moment((metadata, state | {"vector": snapshot.vector, "exchange": method_state}), is_from_server=True)


def _join_checkpoints(files: Checkpoints, exchange: Exchange, own: Checkpoint) -> Moment:
    metadata, state = own
    rank = exchange.me.rank
    # A worker may have left, failed or stalled before its peers saved. Its stale weights would undo their progress.
    newer = files.load_newer_checkpoint(metadata, _MAX_WEIGHT_LAG_STEPS if exchange.resumption.keeps_own_weights else 0)
    if newer is not None:
        _log.info("worker %d: loading the newer weights of worker %d", rank, newer[0].worker)
        state = _with_weights_of(newer, own)
    is_stale = newer is not None and exchange.resumption.keeps_own_weights
    if (
        "backlog" not in state
        or rank not in exchange.job.local_ranks
        or (latest := _find_latest(files, own, newer, [*exchange.job.local_ranks])) is None
    ):
        return Moment((metadata, state), is_stale=is_stale)
    record: BacklogRecord = latest[1]["backlog"]
    is_own = metadata.worker == rank and state["backlog"]["ranks"] == record["ranks"]
    own_record: BacklogRecord | None = state["backlog"] if is_own else None
    method_state = state["exchange"] | {"job_step": max(state["exchange"].get("job_step", 0), latest[0].job_step)}
    if center := server_state(latest[1]):
        method_state |= center
        index = record["ranks"].index(rank)
        if own_record is None or own_record["kept"][index] != record["kept"][index]:  # it has sent in between
            method_state, own_record = _without(method_state, _UPDATE_KEYS), None
        elif "updates" in method_state:
            method_state["updates_version"] = center["version"]
    if newer is not None and "updates" not in method_state:
        own_record = None
    arrears = find_arrears(rank, record, own_record)
    return Moment((metadata, state | {"exchange": method_state}), arrears, is_stale=is_stale)


def _with_weights_of(newer: Checkpoint, own: Checkpoint) -> dict[str, Any]:
    (metadata, state), (newer_metadata, newer_state) = own, newer
    method_state = state["exchange"]
    if "job_step" in method_state:
        center = max(server_state(state), server_state(newer_state), key=lambda center: center.get("version", -1))
        method_state = method_state | center | {"job_step": max(metadata.job_step, newer_metadata.job_step)}
    replaced = {name: newer_state.get(name) for name in ("vector", "model", "packets")}
    return state | replaced | {"exchange": method_state}


def _find_latest(files: Checkpoints, own: Checkpoint, newer: Checkpoint | None, ranks: list[int]) -> Checkpoint | None:
    """Return the last checkpoint of the host with these ranks, or None if the job had other hosts or workers."""

    def progress(checkpoint: Checkpoint) -> tuple[int, ...] | None:
        record: BacklogRecord | None = checkpoint[1].get("backlog")
        if record is None or record["ranks"] != ranks:
            return None
        claimed = sum(pool["claimed"] for pool in record["pools"])
        return checkpoint[0].job_step, claimed, sum(record["counted"]), sum(record["kept"])

    return files.load_best(own[0].job, progress, loaded=[own] if newer is None else [own, newer])


def _without(state: dict[str, Any], keys: tuple[str, ...]) -> dict[str, Any]:
    return {name: value for name, value in state.items() if name not in keys}
