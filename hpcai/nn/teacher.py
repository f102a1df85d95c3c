"""Distillation: a model learns from the labels and from the probabilities of a teacher model.

Source: Hinton, Vinyals & Dean, arXiv:1503.02531.
"""

from __future__ import annotations

from collections.abc import Callable

from hpcai.common.xp import Array, namespace
from hpcai.nn.losses import Loss


def distillation_loss(
    loss: Loss, teacher_logits: Callable[[Array], Array], temperature: float, weight: float
) -> Loss:
    """Return the loss of a student.

    For each row it is (1 - weight) * loss + weight * T^2 * KL(softmax(t / T), softmax(y / T)).

    Args:
        loss: of y, (rows, classes), and labels; evaluation uses only this loss.
        teacher_logits: returns the teacher's logits t, (rows, classes), for the samples x.
        temperature: T, above 0. A higher T gives more weight to the classes that the teacher finds
            unlikely.
        weight: of the teacher, from 0 to 1.
    Cost: the teacher's forward pass in each step, and four arrays as large as y.
    """

    def evaluate(dy: Array, y: Array, x: Array, target: Array, scale: float) -> tuple[float, int]:
        """Write the gradient of the blended loss into dy; return its sum and the correct rows.

        p are the teacher's softened probabilities, and q the student's.
        """
        hard_loss, correct = loss.evaluate(dy, y, target, (1 - weight) * scale)
        xp = namespace(y)
        t = y.dtype.type(temperature)
        log_p = _log_softmax(teacher_logits(x) / t)
        log_q = _log_softmax(y / t)
        p = xp.exp(log_p)
        soft_loss = temperature**2 * (p * (log_p - log_q)).sum()
        dy += y.dtype.type(weight * scale * temperature) * (xp.exp(log_q) - p)
        return (1 - weight) * hard_loss + weight * soft_loss, correct

    return loss._replace(taught=evaluate)


def _log_softmax(x: Array) -> Array:
    xp = namespace(x)
    x = x - x.max(1, keepdims=True)
    x -= xp.log(xp.exp(x).sum(1, keepdims=True))
    return x
