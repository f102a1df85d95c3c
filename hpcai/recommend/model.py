"""Logistic matrix factorization.

A row holds factors and a bias; a click's logit is the factors' product plus both biases.
"""

from __future__ import annotations

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array
from hpcai.embeddings.tables import Embeddings
from hpcai.recommend.clicks import Clicks, ClickSource


def logits(user: Array, item: Array) -> Array:
    """Return the logits of pairs of rows.

    A logit's bits do not depend on the other pairs, as those of BLAS would.
    """
    return (user[:, :-1] * item[:, :-1]).sum(1) + user[:, -1] + item[:, -1]


def probabilities(logit: Array) -> Array:
    """Return the sigmoid, without overflow."""
    return 0.5 + 0.5 * np.tanh(logit / 2)


def train_step(tables: Embeddings, clicks: Clicks, batch: int, lr: float, l2: float) -> float:
    """Make a step on the batch's mean of cross-entropy + l2 / 2 |factors|^2. Collective.

    clicks: this rank's samples. Returns: their part of the batch's mean cross-entropy.
    """
    rows = tables.lookup(clicks.ids)
    gradients = {}
    with np.errstate(over="ignore", invalid="ignore"):  # `update` refuses such gradients
        logit = logits(rows["user"], rows["item"])
        error = (probabilities(logit) - clicks.clicked) / batch
        for table, other in (("user", "item"), ("item", "user")):
            gradients[table] = error[:, None] * rows[other] + l2 / batch * rows[table]
            gradients[table][:, -1] = error
        # np.logaddexp has no vector instructions
        softplus = np.maximum(logit, 0) + np.log(1 + np.exp(-np.abs(logit)))
        loss = float((softplus - logit * clicks.clicked).sum()) / batch
    tables.update(clicks.ids, gradients, lr)
    return loss


def evaluate(tables: Embeddings, source: ClickSource, comm: Communicator) -> dict[str, float]:
    """Return loss and AUC on the test samples, and those of the true logits if the source knows
    them.

    Collective.
    """
    own = comm.chunk(source.test_samples)
    clicks = source.test(np.arange(own.start, own.stop))

    def gathered(values: Array) -> Array:
        whole = np.zeros(source.test_samples)
        whole[own] = values
        return comm.allgather(whole)

    rows = tables.lookup(clicks.ids)
    clicked = gathered(clicks.clicked) > 0
    scores = dict[str, float]()
    for name, logit in {"test": logits(rows["user"], rows["item"]), "best": clicks.logit}.items():
        if logit is not None:
            logit = gathered(logit)
            scores |= {
                f"{name}_loss": float(np.logaddexp(0, np.where(clicked, -logit, logit)).mean()),
                f"{name}_auc": auc(logit, clicked),
            }
    return scores


def auc(scores: Array, clicked: Array) -> float:
    """Return the area under the ROC curve: the fraction of (click, no click) pairs that the click
    wins.

    A tie counts half.

    >>> auc(np.array([1, 2, 2, 3]), np.array([False, False, True, True]))
    0.875
    """
    positive = np.sort(scores[clicked])
    negative = np.sort(scores[~clicked])
    twice_won = (
        negative.searchsorted(positive, "left").sum()
        + negative.searchsorted(positive, "right").sum()
    )
    return float(twice_won / (2 * len(positive) * len(negative)))


def best_items(
    tables: Embeddings, user: int, known: Array, count: int, comm: Communicator
) -> list[tuple[int, float]]:
    """Return the items that a user most likely clicks, except the known ones, with their
    probabilities.

    Collective.

    Each rank scores the items that it owns, so only the user's row and each rank's best items
    travel.
    """
    own, rows = tables.shard("item")
    logit = logits(tables.lookup({"user": [user]})["user"], rows)
    items = np.arange(own.start, own.stop)
    order = np.argsort(-logit, kind="stable")
    best = order[~np.isin(items[order], known)][:count]
    candidates = list(zip((-logit[best]).tolist(), items[best].tolist(), strict=True))
    overall = comm.allreduce_object(
        candidates, lambda first, second: sorted(first + second)[:count]
    )
    return [(item, float(probabilities(np.array(-negated)))) for negated, item in overall]
