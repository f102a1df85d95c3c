"""The optimizers that --optimizer names. An entry's `make(layout, **values)` returns an Optimizer for this parameter layout."""

from __future__ import annotations

from hpcai.core.arena import Layout
from hpcai.core.choices import OFF, Choice, because, other_than
from hpcai.optim import optimizers
from hpcai.optim.optimizers import Optimizer


def _make_sgd(layout: Layout, **values: float) -> Optimizer:
    mu, weight_decay = values["momentum"], values["weight_decay"]
    return optimizers.momentum(mu, weight_decay) if mu else optimizers.sgd(weight_decay)


def _make_muon(layout: Layout, **values: float) -> Optimizer:
    """Return the optimizer of all arrays except hidden matrices, which strategies/wrappers/orthogonalised.py updates."""
    return optimizers.adamw(weight_decay=values["weight_decay"])._replace(name="muon")


ELEMENTWISE = ("sgd", "momentum", "nesterov", "adam", "adamw")
"""The optimizers that update each element on its own, so that parameter servers can split arrays anywhere."""

OPTIMIZERS = {
    "sgd": Choice("gradient descent", _make_sgd, {"lr": 0.1, "momentum": 0.0, "weight_decay": 0.0}),
    "momentum": Choice(
        "heavy ball",
        lambda layout, **values: optimizers.momentum(values["momentum"], values["weight_decay"]),
        {"lr": 0.02, "momentum": 0.9, "weight_decay": 0.0},
        source="Polyak 1964",
    ),
    "nesterov": Choice(
        "Nesterov's momentum",
        lambda layout, **values: optimizers.nesterov(values["momentum"], values["weight_decay"]),
        {"lr": 0.02, "momentum": 0.9, "weight_decay": 0.0},
        source="Nesterov 1983",
    ),
    "adam": Choice(
        "adaptive moments",
        lambda layout, **values: optimizers.adam(**values),
        {"lr": 1e-3, "weight_decay": 0.0},
        source="arXiv:1412.6980",
    ),
    "adamw": Choice(
        "Adam with decoupled weight decay",
        lambda layout, **values: optimizers.adamw(**values),
        {"lr": 1e-3, "weight_decay": 0.01},
        source="arXiv:1711.05101",
    ),
    "lamb": Choice(
        "AdamW with a learning rate for each array",
        optimizers.lamb,
        {"lr": 5e-3, "weight_decay": 0.01},
        requires={"zero": because(0, "it takes norms of whole arrays"), "tp": because(1, "it takes norms of whole arrays")},
        source="arXiv:1904.00962",
    ),
    "muon": Choice(
        "orthogonalised momentum for the matrices between the first and the last layer, AdamW for the rest",
        _make_muon,
        {"lr": 1e-3, "momentum": 0.95, "weight_decay": 0.01},
        requires={
            "elastic": because("never", "one rank updates each matrix, and its failure would lose the step"),
            "redundancy": because(OFF, "that option repeats the update of a shard, but muon updates whole matrices"),
            "prune_importance": because(other_than("movement"), "muon does not update each weight by its own gradient"),
        },
        source="Jordan et al. 2024",
    ),
}
"""The choices of --optimizer. `make(layout, **values)` returns an Optimizer; `options` has their defaults, and lr's."""
