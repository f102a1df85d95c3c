"""bench.training.step's count of operations, its choice of cores, and its rivals' dtype."""

import numpy as np
import pytest

from bench.harness import cores
from bench.training import step_limit
from hpcai import nn
from hpcai.comm import threads
from hpcai.nn.gpt_model import Shape, gpt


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


@pytest.mark.parametrize("model", ["mlp", "gpt"])
@pytest.mark.parametrize("dtype, torch_dtype", [("f32", "float32"), ("bf16", "bfloat16")])
def test_pytorch_has_the_dtype_of_hpcai(monkeypatch, model, dtype, torch_dtype):
    torch = pytest.importorskip("torch")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # else the import sets it for all later tests
    from bench.training import step

    sizes = "--hidden 16 --layers 1 --width 16 --heads 2 --context 8 --batch 4 --steps 1"
    flags = f"--model {model} --dtype {dtype} --against torch {sizes}"
    arguments = step.parser().parse_args(flags.split())
    seen = set()
    with torch.nn.modules.module.register_module_forward_hook(
        lambda layer, _, y: seen.add(y.dtype) if isinstance(layer, torch.nn.Linear) else None
    ):
        threads.run(1, lambda comm: step.checked_sides(arguments, comm, torch.get_num_threads()))
    assert step.chosen(arguments).dtype == dtype
    assert seen == {getattr(torch, torch_dtype)}


def test_ranks_get_cores_of_their_own_within_the_launchers_choice():
    assert cores.choose_cpus([{0: "0,2", 1: "1,3", 2: "0,2", 3: "1,3"}] * 3) == [0, 1, 2]
    assert cores.choose_cpus([{0: "0-1", 1: "0-1", 2: "2-3", 3: "2-3"}] * 2) == [0, 2]
    assert cores.choose_cpus([{5: "5"}, {4: "4"}]) == [5, 4]
