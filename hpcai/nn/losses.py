"""Losses: each computes its sum over the batch and its gradient in one pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, accumulation_dtype, constant, namespace, to_host
from hpcai.errors import UsageError
from hpcai.nn.layers import mark_16_bits
from hpcai.nn.split import UNSPLIT, Split
from hpcai.ops.signature import call_converting, converting, require_indices, takes


class Loss(NamedTuple):
    """A loss, and how its mean over a batch is taken.

    Attributes:
        evaluate: (dy, y, target, scale) writes dy = scale * the gradient of the summed loss, and
            returns (summed loss, correct rows). On a GPU both results are 0-d device arrays, and
            the call does not synchronize.
        counts: whether `evaluate` counts correct rows; otherwise there is no accuracy.
        weights: class weights, (classes,) f64. The sum multiplies a row's loss by the weight of its
            target, and the mean divides that sum by the sum of these weights.
        taught: (dy, y, x, target, scale) replaces `evaluate` in training with sample weights or
            with a teacher, which needs the samples x too (see teacher.py).
        weigh: target -> the divisor of the mean, if it is not the number of targets.
        trial: (params, x, target) raises UsageError if the loss is not a sum over samples (see
            external_model.py).
        is_packed: whether samples are packed windows (see packed.py).
        teacher: the flat parameters of the teacher, if there is one.
        takes_nan: whether it leaves out targets of NaN by itself (see fields.py).
        head: the layer from which on the model may run in chunks of rows (see chunked.py).
        columns: the logits of a row on the rank that has most of them, if there is a `head`.
            `evaluate` then takes y as dy too.
    """

    name: str
    evaluate: Callable[[Array, Array, Array, float], tuple[float, int]]
    counts: bool = True
    weights: Array | None = None
    taught: Callable[[Array, Array, Array, Array, float], tuple[float, int]] | None = None
    weigh: Callable[[Array], Any] | None = None
    trial: Callable[[Any, Array, Array], None] | None = None
    is_packed: bool = False
    teacher: Array | None = None
    takes_nan: bool = False
    head: str = ""
    columns: int = 0

    @property
    def is_weighted(self) -> bool:
        """Whether the mean is by weight (see `weights_of`), not by the number of targets."""
        return self.weights is not None or self.weigh is not None

    def in_training(
        self, dy: Array, y: Array, x: Array, target: Array, scale: float
    ) -> tuple[float, int]:
        """Evaluate the training loss for predictions y of samples x.

        Unlike `evaluate`, this includes a teacher's term.
        """
        if self.taught is None:
            return self.evaluate(dy, y, target, scale)
        return self.taught(dy, y, x, target, scale)


@mark_16_bits
def unweighted(dy: Array, y: Array, target: Array, scale: float) -> tuple[float, int]:
    """Evaluate softmax cross-entropy if all classes have the same weight."""
    return call_converting(ops.softmax_cross_entropy_into, dy, y, target, scale)


def softmax_cross_entropy(weights: Sequence[float] | Array | None = None) -> Loss:
    """-log softmax(y)[target] for each row; y (b, classes), target (b,) integers.

    A row whose largest y is the target is correct.

    weights: one for each class, at least 0; None: all are equal. In training the mean over a global
    batch is sum(weights[target] * loss) / sum(weights[target]), as in
    torch.nn.CrossEntropyLoss(weight), for any split into ranks and micro-batches; but a batch whose
    targets all have the weight 0 has the loss 0 and the gradient 0.
    Raises: UsageError for invalid weights.

    >>> softmax_cross_entropy(weights=[1, 4]).weights
    array([1., 4.])
    """
    if weights is None:
        return Loss("softmax_cross_entropy", unweighted)
    class_weights = np.array(weights, np.float64)
    in_range = np.isfinite(class_weights).all() and (class_weights >= 0).all()
    if class_weights.ndim != 1 or not in_range or not class_weights.any():
        raise UsageError(
            f"weights of shape {class_weights.shape} are not class weights; "
            "expected one finite number of at least 0 for each class, not all of them 0"
        )

    copies = {np: class_weights}  # by array library, so that a GPU gets them only once

    @mark_16_bits
    def evaluate(dy: Array, y: Array, target: Array, scale: float) -> tuple[float, int]:
        xp = namespace(y)
        if xp not in copies:
            copies[xp] = constant(class_weights, xp)
        return call_converting(
            ops.weighted_softmax_cross_entropy_into, dy, y, target, copies[xp], scale
        )

    return Loss("softmax_cross_entropy", evaluate, weights=class_weights)


def with_sample_weights(loss: Loss) -> Loss:
    """Return softmax_cross_entropy or mean_squared_error with a weight for each training sample.

    The targets then come from `append_sample_weights`.

    The weights have the mean 1 over the training samples, so a batch's sum is still divided by its
    number of samples.
    """

    def evaluate(
        dy: Array, y: Array, x: Array, with_weights: Array, scale: float
    ) -> tuple[float, int]:
        """Write the weighted gradient into dy; return the weighted sum of losses and correct rows.

        `with_weights` has the targets, and each sample's weight in its last column.
        """
        xp = namespace(y)
        is_regression = loss.name == "mean_squared_error"
        if with_weights.ndim < 2 or (is_regression and with_weights.shape == y.shape):
            # targets without weights, as in a rehearsal
            return loss.evaluate(dy, y, with_weights, scale)
        if is_regression:
            target = xp.ascontiguousarray(with_weights[:, :-1])
        else:
            target = with_weights[:, 0].astype(np.int64)
        weights = with_weights[:, -1]
        _, correct = loss.evaluate(dy, y, target, scale)
        dy *= weights[:, None].astype(dy.dtype)
        if is_regression:
            row_losses = ((y - target) ** 2).mean(1)
        else:
            shifted = y.astype(np.float64) - y.max(1, keepdims=True)
            row_losses = xp.log(xp.exp(shifted).sum(1)) - shifted[xp.arange(len(y)), target]
        return (weights * row_losses).sum(), correct

    return loss._replace(taught=evaluate)


def append_sample_weights(target: Array, weights: Array) -> Array:
    """Return the targets of a batch with each sample's weight in a last column, (b, k + 1) f64."""
    xp = namespace(target)
    columns = target[:, None] if target.ndim == 1 else target
    return xp.concatenate([columns, weights[:, None]], 1)


def weights_of(loss: Loss, target: Array) -> list[float]:
    """Return [the total weight of these targets] if the mean is weighted, else an empty list."""
    if loss.weigh is not None:
        return [float(loss.weigh(target))]
    return [] if loss.weights is None else [float(loss.weights[to_host(target)].sum())]


def targets_in(target: Array) -> int:
    """Return the number of targets over which a mean is taken: tokens of a text, else samples."""
    return int(target.size) if target.ndim == 2 and target.dtype.kind == "i" else len(target)


@mark_16_bits
def squared_error(dy: Array, y: Array, target: Array, scale: float) -> tuple[float, int]:
    """Evaluate `mean_squared_error`."""
    return call_converting(ops.mean_squared_error_into, dy, y, target, scale)


def mean_squared_error() -> Loss:
    """Mean over columns of (y - target)**2 for each row; y, target (b, k)."""
    return Loss("mean_squared_error", squared_error, counts=False)


def token_cross_entropy(split: Split = UNSPLIT, tokens: int = 256) -> Loss:
    """Vocabulary-parallel softmax cross-entropy: each rank has the logits of some tokens.

    y is (rows, tokens / split.parts), and target is (b, context). Ranks combine the rows' maxima
    and sums, 3 numbers a row, and all of them get the full sum of the losses.
    Source: Shoeybi et al., arXiv:1909.08053.
    """
    first_token = split.share(tokens).start

    @mark_16_bits
    @converting
    @takes(
        dy="S rows columns",
        y="S rows columns",
        target="i64 b context",
        writes="dy",
        same="dy y",
        strided="dy y",
        where={"rows == b * context": "as many targets as rows"},
    )
    def evaluate(dy: Array, y: Array, target: Array, scale: float) -> tuple[float, int]:
        """Write the gradient of this rank's logits into dy; return summed loss and correct rows.

        Collective among the ranks of the split.
        """
        labels = target.reshape(-1)
        require_indices("token_cross_entropy", "token", labels, tokens)
        xp = namespace(y)
        row_max = xp.empty(len(y), accumulation_dtype(y.dtype))
        row_max = split.max_into(ops.row_max_into(row_max, y))
        totals = xp.empty((2, len(y)))  # one array, so that one all-reduce sums both rows
        exp_sums = totals[0]
        target_logits = totals[1]  # minus the row's maximum; 0 if another rank has the target
        ops.exponentials_into(dy, exp_sums, target_logits, y, row_max, labels, first_token)
        split.sum_into(totals)
        ops.cross_entropy_backward_into(dy, exp_sums, labels, first_token, scale)
        return ops.cross_entropy_totals(exp_sums, target_logits)

    return Loss("token_cross_entropy", evaluate)
