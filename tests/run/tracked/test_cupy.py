"""Arrays on a GPU stay there."""

import pytest

import hpcai
from tests.support import command, torch_cuda
from tests.support.device import library, only_standin
from tests.support.run.helpers import after_failure, no_step, train

pytestmark = pytest.mark.slow


def make(comm):
    cupy = library("cupy")
    return {
        "x": [cupy.zeros(3), cupy.zeros((2, 4), "f4")[:, ::2]],
        "part": hpcai.sharded(cupy.zeros(2 // comm.size)),
    }


def step(state, number, comm):
    for x in (*state["x"], state["part"]):
        x.fill(comm.rank + 1 if x is state["part"] else 7)
    state["x"].append(state["x"][0].copy())


def test_arrays_are_restored_in_place(tmp_path):
    cupy = library("cupy")
    train(tmp_path, 2, make, step, 1)
    given = []

    def noting(comm):
        state = make(comm)
        given.extend(state["x"])
        return state

    (state,) = train(tmp_path, 1, noting, no_step, 1)
    assert [x.get().tolist() for x in (*given, state["x"][2], state["part"])] == [
        [7] * 3,
        [[7, 7]] * 2,
        [7] * 3,
        [1, 2],
    ]
    assert isinstance(state["x"][2], cupy.ndarray)


def test_arrays_return_to_the_start_of_the_step():
    library("cupy")
    (values,) = after_failure(
        2, [], make, lambda values, comm: step(values, 0, comm), lambda values, comm: values
    )[:1]
    assert [x.get().sum() for x in (*values["x"], values["part"])] == [0, 0, 0]


@only_standin
def test_steps_on_another_stream_are_in_the_checkpoint(tmp_path, monkeypatch):
    cupy = library("cupy")
    monkeypatch.setattr(cupy.cuda.machine, "LATE_S", 5.0)
    stream = cupy.cuda.Stream(non_blocking=True)

    def count(steps):
        with stream:
            w = cupy.zeros(3)
        with hpcai.Run(tmp_path, comm=hpcai.comm.alone()) as run:
            run.track(w=w)
            for _ in run.steps(steps):
                with stream:
                    w += 1
        stream.synchronize()
        return w.tolist()

    assert (count(3), count(5)) == ([3] * 3, [5] * 3)


ON_ONE_GPU = """
import sys, cupy, hpcai
for steps, gpu in (1, 1), (2, 2):
    with cupy.cuda.Device(gpu):
        history = [cupy.zeros(3)]
    with hpcai.Run(sys.argv[1], resume="auto", quiet=True) as run:
        run.track(history=history)
        for _ in run.steps(steps):
            with cupy.cuda.Device(gpu):
                history.append(cupy.zeros(3))
print([x.device.id for x in history])
"""


@command.needs_mpirun
def test_added_arrays_follow_the_rank_to_another_gpu(tmp_path):
    variables = torch_cuda.environment(devices=3)
    _, out, err = command.run(1, tmp_path, program=("-c", ON_ONE_GPU), **variables)
    assert "[2, 2, 2]" in out, err
