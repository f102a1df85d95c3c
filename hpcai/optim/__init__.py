"""Optimizers, schedules and clipping on flat arrays. This package knows no ranks."""

from hpcai.optim.optimizers import Optimizer, adam, adamw, lamb, momentum, muon, nesterov, sgd

__all__ = ["Optimizer", "adam", "adamw", "lamb", "momentum", "muon", "nesterov", "sgd"]
