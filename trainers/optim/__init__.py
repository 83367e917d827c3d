"""Optimizers and learning-rate schedules."""

from gosgd.trainers.optim.muon import MuonAdamW
from gosgd.trainers.optim.quasi_hyperbolic_momentum import QHM
