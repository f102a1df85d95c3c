"""bench.training.step's count of operations and its choice of cores."""

import numpy as np

from bench.harness import cores
from bench.training import step_limit
from hpcai import nn
from hpcai.nn.gpt import Shape, gpt


def test_operations_equal_a_count_by_hand():
    loss = nn.softmax_cross_entropy()
    mlp = nn.mlp((5,), 3, loss, (7,))
    assert step_limit.operations(mlp, np.zeros((11, 5), np.float32)) == 11 * 2 * (
        2 * 5 * 7 + 3 * 7 * 3
    )
    cnn = nn.cnn((4, 4), 3, loss, (2,), 5)
    assert step_limit.operations(cnn, np.zeros((1, 4, 4), np.float32)) == 2 * (
        2 * 16 * 9 * 2 + 3 * (8 * 5 + 5 * 3)
    )
    model = gpt(Shape(layers=1, width=8, heads=2, context=4, tokens=10))
    pairs = 4 + 3 + 2 + 1
    assert step_limit.operations(model, np.zeros((1, 4), np.int64)) == 3 * 2 * (
        4 * (12 * 8 * 8 + 8 * 10) + 2 * pairs * 8
    )


def test_ranks_get_cores_of_their_own_within_the_launchers_choice():
    assert cores.choose_cpus([{0: "0,2", 1: "1,3", 2: "0,2", 3: "1,3"}] * 3) == [0, 1, 2]
    assert cores.choose_cpus([{0: "0-1", 1: "0-1", 2: "2-3", 3: "2-3"}] * 2) == [0, 2]
    assert cores.choose_cpus([{5: "5"}, {4: "4"}]) == [5, 4]
