"""The optimizers that --optimizer names. An entry's `make(layout, **values)` returns an Optimizer for this parameter layout."""

from __future__ import annotations

from typing import Any

from hpcai.core.arena import Layout
from hpcai.core.choices import Choice
from hpcai.optim import optimizers
from hpcai.optim.optimizers import Optimizer


def _sgd(layout: Layout, momentum: float, weight_decay: float) -> Optimizer:
    return _momentum(layout, momentum, weight_decay) if momentum else optimizers.sgd(weight_decay=weight_decay)


def _momentum(layout: Layout, momentum: float, weight_decay: float) -> Optimizer:
    return optimizers.momentum(mu=momentum, weight_decay=weight_decay)


def _nesterov(layout: Layout, momentum: float, weight_decay: float) -> Optimizer:
    return optimizers.nesterov(mu=momentum, weight_decay=weight_decay)


def _adam(layout: Layout, weight_decay: float) -> Optimizer:
    return optimizers.adam(weight_decay=weight_decay)


def _adamw(layout: Layout, weight_decay: float) -> Optimizer:
    return optimizers.adamw(weight_decay=weight_decay)


def _lamb(layout: Layout, weight_decay: float) -> Optimizer:
    return optimizers.lamb(layout, weight_decay=weight_decay)


def _muon(layout: Layout, momentum: float, weight_decay: float) -> Optimizer:
    """Return the optimizer of all arrays but hidden matrices, which strategies/wrappers/orthogonalised.py updates."""
    return optimizers.adamw(weight_decay=weight_decay)._replace(name="muon")


def _refuses_muon(options: Any, axes: Any) -> str:
    if options.elastic != "never":
        return "--optimizer muon lets one rank work on each matrix, and a step is lost with that rank; leave --elastic out"
    if options.redundancy:
        return "--redundancy repeats the update of another rank's shard, but muon updates whole matrices; leave it out"
    return ""


def _wants_whole_arrays(options: Any, axes: Any) -> str:
    if options.zero > 0:
        return f"--optimizer lamb needs norms of whole arrays, but --zero {options.zero} splits them"
    return "--optimizer lamb needs norms of whole arrays, but tp splits them" if axes is not None and axes.tp > 1 else ""


OPTIMIZERS = {
    "sgd": Choice("gradient descent", _sgd, {"lr": 0.1, "momentum": 0.0, "weight_decay": 0.0}),
    "momentum": Choice("heavy ball", _momentum, {"lr": 0.02, "momentum": 0.9, "weight_decay": 0.0}, source="Polyak 1964"),
    "nesterov": Choice(
        "Nesterov's momentum", _nesterov, {"lr": 0.02, "momentum": 0.9, "weight_decay": 0.0}, source="Nesterov 1983"
    ),
    "adam": Choice("adaptive moments", _adam, {"lr": 1e-3, "weight_decay": 0.0}, source="arXiv:1412.6980"),
    "adamw": Choice("Adam with decoupled weight decay", _adamw, {"lr": 1e-3, "weight_decay": 0.01}, source="arXiv:1711.05101"),
    "lamb": Choice(
        "AdamW with a learning rate for each array",
        _lamb,
        {"lr": 5e-3, "weight_decay": 0.01},
        _wants_whole_arrays,
        source="arXiv:1904.00962",
    ),
    "muon": Choice(
        "orthogonalised momentum for the matrices between the first and the last layer, AdamW for the rest",
        _muon,
        {"lr": 1e-3, "momentum": 0.95, "weight_decay": 0.01},
        _refuses_muon,
        source="Jordan et al. 2024",
    ),
}
"""Optimizer name -> entry. An entry's `options` are the arguments of `make` and lr, the default learning rate."""
