"""The loss of distillation is PyTorch's: cross-entropy, and the divergence of softened
probabilities.
"""

import numpy as np
import pytest

from hpcai.nn import losses
from hpcai.nn.teacher import distillation_loss

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch")


@pytest.mark.parametrize("temperature, weight", [(1.0, 1.0), (4.0, 0.7), (2.0, 0.0)])
@pytest.mark.parametrize(
    "loss, context",
    [(losses.softmax_cross_entropy(), 0), (losses.token_cross_entropy(tokens=5), 2)],
)
def test_loss_and_gradient_are_those_of_torch(temperature, weight, loss, context):
    rng = np.random.default_rng(0)
    y, t = rng.standard_normal((2, 6, 5)) * 3
    target = rng.integers(0, 5, (3, 2) if context else 6)
    samples = rng.standard_normal((6, 1))
    dy = np.empty_like(y)
    inputs = []
    actual, _ = distillation_loss(
        loss, lambda x: inputs.append(x) or t, temperature, weight
    ).in_training(dy, y, samples, target, 0.25)
    student = torch.from_numpy(y).requires_grad_()
    hard = torch.nn.functional.cross_entropy(
        student, torch.from_numpy(target.reshape(-1)), reduction="sum"
    )
    log_q = (student / temperature).log_softmax(1)
    p = torch.from_numpy(t / temperature).softmax(1)
    soft = torch.nn.functional.kl_div(log_q, p, reduction="sum") * temperature**2
    expected = (1 - weight) * hard + weight * soft
    (0.25 * expected).backward()
    assert np.isclose(actual, expected.item())
    assert np.allclose(dy, student.grad.numpy())
    assert inputs == [samples]


def test_evaluation_knows_no_teacher():
    loss = losses.softmax_cross_entropy()
    y = np.random.default_rng(0).standard_normal((4, 3))
    alone = np.empty_like(y)
    both = np.empty_like(y)
    target = np.arange(4) % 3
    assert distillation_loss(loss, None, 2.0, 0.5).evaluate(both, y, target, 1.0) == loss.evaluate(
        alone, y, target, 1.0
    )
    assert np.array_equal(alone, both)
