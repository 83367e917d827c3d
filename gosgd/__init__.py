"""Decentralized multi-GPU training for PyTorch: local SGD, gossip and custom topologies.

Public names are loaded at their first use, so that the command line starts without torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from gosgd.utils import errors as _errors

if TYPE_CHECKING:
    from gosgd import regularizers
    from gosgd.extras.run.job_sampler import JobSampler
    from gosgd.gossip import (
        EASGD,
        METHODS,
        AdPsgd,
        AsyncDiLoCo,
        BalancedSync,
        ChocoSign,
        ChocoTopK,
        Compressor,
        DiLoCo,
        DivergedError,
        Downpour,
        Exchange,
        FedProx,
        FullySync,
        GoSGD,
        GradientTracking,
        Job,
        MatrixExchange,
        NoExchange,
        PeerRule,
        PeerToPeer,
        PerSyn,
        ReplicatedExchange,
        Scaffold,
        StreamingDiLoCo,
        UpdateRule,
        attach,
        between_micro_batches,
        build,
        consensus_error,
        consensus_of,
    )
    from gosgd.gossip.weights.orthogonal_updates import orthogonalize
    from gosgd.launch.errors import RunFailedError
    from gosgd.launch.python_api.training import train
    from gosgd.trainers.evaluation.stored_run import Run, open_run
    from gosgd.trainers.loop.worker import Worker
    from gosgd.trainers.optim.muon import MuonAdamW

__version__ = "0.14.0"

__all__ = [
    "EASGD",
    "METHODS",
    "AdPsgd",
    "AsyncDiLoCo",
    "BalancedSync",
    "ChocoSign",
    "ChocoTopK",
    "Compressor",
    "DiLoCo",
    "DivergedError",
    "Downpour",
    "Exchange",
    "FedProx",
    "FullySync",
    "GoSGD",
    "GradientTracking",
    "Job",
    "JobSampler",
    "MatrixExchange",
    "MuonAdamW",
    "NoExchange",
    "PeerRule",
    "PeerToPeer",
    "PerSyn",
    "ReplicatedExchange",
    "Run",
    "RunFailedError",
    "Scaffold",
    "StreamingDiLoCo",
    "UpdateRule",
    "Worker",
    "attach",
    "between_micro_batches",
    "build",
    "consensus_error",
    "consensus_of",
    "open_run",
    "orthogonalize",
    "regularizers",
    "train",
]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name == "regularizers":
        return importlib.import_module("gosgd.regularizers")
    if name == "orthogonalize":
        return importlib.import_module("gosgd.gossip.weights.orthogonal_updates").orthogonalize
    if name != "MuonAdamW":
        _errors.require_linux()
    if name == "JobSampler":
        return importlib.import_module("gosgd.extras.run.job_sampler").JobSampler
    if name in ("Run", "open_run"):
        return getattr(importlib.import_module("gosgd.trainers.evaluation.stored_run"), name)
    if name in ("RunFailedError", "train"):
        return getattr(importlib.import_module("gosgd.launch.python_api.training"), name)
    if name == "Worker":
        return importlib.import_module("gosgd.trainers.loop.worker").Worker
    if name == "MuonAdamW":
        return importlib.import_module("gosgd.trainers.optim").MuonAdamW
    return getattr(importlib.import_module("gosgd.gossip"), name)


def __dir__() -> list[str]:
    return __all__
