"""Records what a script observes, and delays or kills its process when a test requests it.

Environment variables:
    NOTES: folder for the records. A restarted script's records are discarded while it replays earlier epochs.
    LEAD: `EPOCH:COUNT`. Rank 1 waits in its first batch of this epoch until rank 0 has started COUNT batches.
    DEATH: `RANK:EPOCH:BATCH` or `RANK:end`. This rank is killed once, in that batch or before the final save.
"""

import collections
import hashlib
import json
import os
import shutil
import signal
import time
from pathlib import Path

_PATIENCE_S = 120.0
_begun = collections.Counter()


def batch(epoch, rows, optimizer=None):
    """Record a batch before training on it, inject the requested fault or delay, and make rank 1 the straggler."""
    _die_if_asked(f"{epoch}:{_begun[epoch]}")
    _begun[epoch] += 1
    _append("batch", epoch=epoch, rows=rows.tolist(), rates=_rates(optimizer))
    if lead := os.environ.get("LEAD"):
        _give_lead(epoch, *map(int, lead.split(":")))
    if _rank() == 1:
        time.sleep(0.002)


def same(name, value):
    """Record a value that must equal the one that this rank gets with DDP under torchrun."""
    _append("same", name=name, value=value)


def agreed(name, value):
    """Record a value that must be equal on all ranks, but depends on the step order and so may differ from DDP's."""
    _append("agreed", name=name, value=value)


def metric(path, loss):
    """Record the test loss that the script reports for the model saved at `path`."""
    _append("metric", path=str(path), loss=float(loss))


def end(model, *optimizers):
    """Record a hash of the weights and the learning rates after training, just before the script saves its model."""
    _die_if_asked("end")
    _append("end", weights=digest(model), rates=[rate for optimizer in optimizers for rate in _rates(optimizer)])


def digest(model):
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())).hexdigest()


def _rank():
    return int(os.environ["RANK"])


def _folder():
    return Path(os.environ["NOTES"])


def _rates(optimizer):
    return [float(group["lr"]) for group in optimizer.param_groups] if optimizer else []


def _append(kind, **values):
    with (_folder() / f"rank-{_rank()}.jsonl").open("a") as file:
        file.write(json.dumps({"kind": kind, "rank": _rank(), **values}) + "\n")


def _wait_for(name):
    deadline = time.monotonic() + _PATIENCE_S
    while not (_folder() / name).exists():
        if time.monotonic() > deadline:
            _append("timeout", name=name)
            return
        time.sleep(0.005)


def _give_lead(epoch, chosen_epoch, count):
    if epoch == chosen_epoch and _rank() == 0 and _begun[epoch] == count:
        (_folder() / "lead").touch()
    if epoch == chosen_epoch and _rank() == 1 and _begun[epoch] == 1:
        _wait_for("lead")


def _die_if_asked(place):
    """Kill the rank that DEATH names if it has reached the given point.

    Both ranks wait at that point, so that a fast survivor cannot take the batch in which the other rank should die.
    """
    victim, _, chosen_place = os.environ.get("DEATH", "").partition(":")
    if place != chosen_place or (_folder() / "died").exists():
        return
    if _rank() == 0:  # only rank 0 writes checkpoints, so none is half-written during this copy
        shutil.copytree(".", _folder() / "before_death")
        (_folder() / "copied").touch()
    if _rank() == int(victim):
        _wait_for("copied")
        (_folder() / "died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    _wait_for("died")
