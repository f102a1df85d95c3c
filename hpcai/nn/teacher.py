"""Distillation: a model learns from the labels and from the probabilities of a larger model, its
teacher.

Source: Hinton, Vinyals & Dean, arXiv:1503.02531.
"""

from __future__ import annotations

from collections.abc import Callable

from hpcai.core.xp import Array, namespace
from hpcai.nn.losses import Loss


def taught(loss: Loss, scores: Callable[[Array], Array], temperature: float, weight: float) -> Loss:
    """Return the loss of a student: (1 - weight) * loss + weight * T^2 * KL(softmax(t / T),
    softmax(y / T)) for each row.

    Args:
        loss: of y, (rows, classes), and labels; evaluation uses only this loss.
        scores: returns the teacher's t, (rows, classes), for the samples x.
        temperature: T, above 0. A higher T gives more weight to the classes that the teacher finds
            unlikely.
        weight: of the teacher, from 0 to 1.
    Cost: the teacher's forward pass in each step, and four arrays as large as y.
    """

    def evaluate(dy: Array, y: Array, x: Array, target: Array, scale: float) -> tuple[float, int]:
        hard, correct = loss.evaluate(dy, y, target, (1 - weight) * scale)
        xp = namespace(y)
        t = y.dtype.type(temperature)
        log_p, log_q = (_log_softmax(logits / t) for logits in (scores(x), y))
        p = xp.exp(log_p)
        soft = temperature**2 * (p * (log_p - log_q)).sum()
        dy += y.dtype.type(weight * scale * temperature) * (xp.exp(log_q) - p)
        return (1 - weight) * hard + weight * soft, correct

    return loss._replace(taught=evaluate)


def _log_softmax(x: Array) -> Array:
    xp = namespace(x)
    x = x - x.max(1, keepdims=True)
    x -= xp.log(xp.exp(x).sum(1, keepdims=True))
    return x
