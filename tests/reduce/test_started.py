"""`GradientReducer.start` refuses an array that is under way, and parameters out of order."""

import copy

import numpy as np
import pytest

import hpcai
from hpcai.errors import UsageError


@pytest.mark.parametrize("again", [np.s_[:], np.s_[1:], np.s_[::-1], np.s_[:, 1]])
def test_memory_that_one_rank_starts_twice_is_refused_on_all(again):
    def program(comm):
        x = np.ones((4, 2))
        reducer = hpcai.GradientReducer(comm)
        reducer.start({"w": x})
        reducer.start(x[again] if comm.rank else x[again].copy())
        with pytest.raises(UsageError, match=r"rank 1: grads\[1\]: .* of grads\[0\]\['w'\]"):
            reducer.wait()

    hpcai.run_threads(2, program)


def test_columns_of_one_array_are_different_parts():
    def program(comm):
        x = np.full((4, 2), 1.0 + comm.rank)
        reducer = hpcai.GradientReducer(comm)
        for _ in range(2):
            for column in x.T:
                reducer.start(column)
            reducer.wait()
        return set(x.flat)

    assert hpcai.run_threads(2, program) == [{1.5}] * 2


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("heads", ["different", "clones", "more hooks on one rank"])
@pytest.mark.parametrize("equal_steps", [0, 3])
def test_hooks_must_come_in_the_same_order_on_all_ranks(comm, heads, equal_steps):
    torch = pytest.importorskip("torch")
    handles = torch.utils.hooks.RemovableHandle
    handles.next_id = comm.allreduce(handles.next_id, "max") + comm.rank * ("hooks" in heads)
    first = torch.ones(3, requires_grad=True)
    second = copy.deepcopy(first) if heads == "clones" else torch.zeros(3, requires_grad=True)
    reducer = hpcai.GradientReducer(comm)
    for parameter in (first, second):
        parameter.register_post_accumulate_grad_hook(lambda p: reducer.start(p.grad))

    def step(task):
        first.grad = second.grad = None
        ((first, second)[task % 2] * comm.rank).sum().backward()
        return reducer.wait()[0].tolist()

    for task in range(0 if "hooks" in heads else equal_steps):
        assert step(task) == [(comm.size - 1) / 2] * 3
    with pytest.raises(UsageError, match="the same parameter on all ranks"):
        step(comm.rank)


@pytest.mark.slow
def test_residuals_never_go_to_another_parameter():
    torch = pytest.importorskip("torch")

    def program(comm):
        parameters = [torch.full((3,), value, requires_grad=True) for value in (0.0, 1.0)]
        reducer = hpcai.GradientReducer(comm, "int8", min_elements=0)
        for parameter in parameters:
            parameter.register_post_accumulate_grad_hook(lambda p: reducer.start(p.grad))
        parameters[0].sum().backward()
        reducer.wait()
        parameters[1].sum().backward()
        with pytest.raises(UsageError, match="the parameter of the step before"):
            reducer.wait()

    hpcai.run_threads(2, program)


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
def test_parameters_that_nothing_tells_apart_need_names(comm):
    torch = pytest.importorskip("torch")
    handles = torch.utils.hooks.RemovableHandle
    handles.next_id = comm.allreduce(handles.next_id, "max") + comm.rank
    parameter = torch.zeros(3, requires_grad=True)
    unnamed, named = hpcai.GradientReducer(comm), hpcai.GradientReducer(comm)
    with parameter.register_post_accumulate_grad_hook(lambda p: unnamed.start(p.grad)):
        parameter.sum().backward()
    with pytest.raises(UsageError, match="cannot tell parameters"):
        unnamed.wait()
    with parameter.register_post_accumulate_grad_hook(lambda p: named.start({"w": p.grad})):
        parameter.sum().backward()
    assert named.wait()[0]["w"].tolist() == [2] * 3
