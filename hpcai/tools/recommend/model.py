"""Logistic matrix factorization.

A row holds factors and a bias; a click's logit is the factors' product plus both biases.
"""

from __future__ import annotations

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.xp import Array
from hpcai.embeddings.tables import Embeddings
from hpcai.tools.recommend.clicks import Clicks, ClickSource


def logits(user: Array, item: Array) -> Array:
    """Return the logits of pairs of rows.

    Unlike with BLAS, a logit's bits do not depend on the other pairs.
    """
    return (user[:, :-1] * item[:, :-1]).sum(1) + user[:, -1] + item[:, -1]


def probabilities(logit: Array) -> Array:
    """Return the sigmoid, without overflow."""
    return 0.5 + 0.5 * np.tanh(logit / 2)


def train_step(tables: Embeddings, clicks: Clicks, batch: int, lr: float, l2: float) -> float:
    """Make a step on the batch's mean of cross-entropy + l2 / 2 |factors|^2. Collective.

    Args:
        tables: the users' and the items' rows.
        clicks: this rank's samples.
        batch: the number of samples on all ranks.
        lr: the learning rate.
        l2: the weight of the penalty on factors.
    Returns: this rank's part of the batch's mean cross-entropy.
    """
    rows = tables.lookup(clicks.ids)
    gradients = {}
    with np.errstate(over="ignore", invalid="ignore"):  # `update` refuses such gradients
        logit = logits(rows["user"], rows["item"])
        error = (probabilities(logit) - clicks.clicked) / batch
        for table, other in (("user", "item"), ("item", "user")):
            gradients[table] = error[:, None] * rows[other] + l2 / batch * rows[table]
            gradients[table][:, -1] = error  # the bias
        # This is np.logaddexp(0, logit), which has no vector instructions.
        softplus = np.maximum(logit, 0) + np.log(1 + np.exp(-np.abs(logit)))
        loss = float((softplus - logit * clicks.clicked).sum()) / batch
    tables.update(clicks.ids, gradients, lr)
    return loss


def evaluate(tables: Embeddings, source: ClickSource, comm: Communicator) -> dict[str, float]:
    """Return test loss and AUC, also of the true logits if the source knows them. Collective."""
    local = comm.chunk(source.test_samples)
    clicks = source.test(np.arange(local.start, local.stop))

    def all_gather(values: Array) -> Array:
        full = np.zeros(source.test_samples)
        full[local] = values
        comm.allgather(full)
        return full

    rows = tables.lookup(clicks.ids)
    clicked = all_gather(clicks.clicked) > 0
    local_logits = {"test": logits(rows["user"], rows["item"])}
    if clicks.logit is not None:
        local_logits["best"] = clicks.logit
    metrics = dict[str, float]()
    for name, local_logit in local_logits.items():
        logit = all_gather(local_logit)
        cross_entropy = np.logaddexp(0, np.where(clicked, -logit, logit))
        metrics[f"{name}_loss"] = float(cross_entropy.mean())
        metrics[f"{name}_auc"] = auc(logit, clicked)
    return metrics


def auc(scores: Array, clicked: Array) -> float:
    """Return the area under the ROC curve.

    This is the fraction of (click, no click) pairs in which the click has the higher score.
    A tie counts half.

    >>> auc(np.array([1, 2, 2, 3]), np.array([False, False, True, True]))
    0.875
    """
    positive = np.sort(scores[clicked])
    negative = np.sort(scores[~clicked])
    wins = negative.searchsorted(positive, "left").sum()
    wins_and_ties = negative.searchsorted(positive, "right").sum()
    return float((wins + wins_and_ties) / (2 * len(positive) * len(negative)))


def best_items(
    tables: Embeddings, user: int, known: Array, count: int, comm: Communicator
) -> list[tuple[int, float]]:
    """Return (item, probability) of a user's likeliest clicks, except `known` items. Collective.

    Each rank scores the items that it owns, so only the user's row and each rank's best items are
    sent.
    """
    local, rows = tables.shard("item")
    logit = logits(tables.lookup({"user": [user]})["user"], rows)
    items = np.arange(local.start, local.stop)
    order = np.argsort(-logit, kind="stable")
    is_new = ~np.isin(items[order], known)
    best = order[is_new][:count]

    # Pairs of (-logit, item) sort with the best first, and ties by item.
    candidates = list(zip((-logit[best]).tolist(), items[best].tolist(), strict=True))
    overall = comm.allreduce_object(candidates, lambda left, right: sorted(left + right)[:count])
    return [(item, float(probabilities(np.array(-negated)))) for negated, item in overall]
