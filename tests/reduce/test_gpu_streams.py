"""A law: what keeps GPU memory between calls gives the same results on two streams as on one."""

import contextlib

import numpy as np
import pytest

import hpcai
from hpcai import nn
from hpcai.common.xp import to_host
from hpcai.nn import grouped
from hpcai.nn.rotary import Rotary
from tests.support import device
from tests.support.comm.executor import run_on_gpus

pytestmark = [pytest.mark.slow, device.only_standin]

N = 4096


def reducer_means(compress, starts=False, weight=None):
    def make(comm):
        reducer = hpcai.GradientReducer(comm, compress, min_elements=0)

        def call(x):
            if not starts:
                return reducer.mean(x.reshape(64, -1), weight)
            reducer.start(x)
            return reducer.wait()[0]

        return call

    return make


def residuals_after_a_mean(comm):
    reducer = hpcai.GradientReducer(comm, "int4", min_elements=0)

    def call(x):
        saved = reducer.state_dict()["own"]  # of the mean on the other stream
        reducer.mean(x)
        return np.concatenate([[0.0], *(np.ravel(array) for array in saved.values())])

    return call


def reducers_that_are_dropped(comm):
    """Each is used on the next stream, and its memory then goes to the next of its own stream."""
    reducers = []

    def call(x):
        reducers.append(hpcai.GradientReducer(comm))
        reducers[-1].mean(x.copy())
        return reducers.pop(0).mean(x) if len(reducers) > 1 else x

    return call


def weighted_loss(comm):
    loss = nn.softmax_cross_entropy(np.arange(1, 65))

    def call(x):
        xp = device.library("cupy")
        dy = xp.empty((64, 64), np.float32)
        loss.evaluate(dy, x.reshape(64, 64), xp.arange(64), 1.0)
        return dy

    return call


def rotary_attention(comm):
    layer = grouped.attention(
        "attention", grouped.Heads(2, 2, 8, Rotary(np.arange(4, dtype="f4"))), context=16
    )
    return lambda x: layer.forward({}, {}, x.reshape(64, 64))


KEEPERS = {
    "communicator": lambda comm: lambda x: comm.allreduce(x, out=x),
    **{
        f"reducer, {name}": reducer_means(name)
        for name in ("none", "fp8", "topk:0.1", "powersgd:2")
    },
    "reducer with a weight": reducer_means("none", weight=2),
    "reducer's start": reducer_means("bf16", starts=True),
    "reducer's state": residuals_after_a_mean,
    "dropped reducers": reducers_that_are_dropped,
    "class weights": weighted_loss,
    "rotary tables": rotary_attention,
}


@pytest.mark.parametrize("algorithm", ["auto", "nccl"])
@pytest.mark.parametrize("name", KEEPERS)
def test_two_streams_by_turns_give_the_results_of_one(monkeypatch, name, algorithm):
    monkeypatch.setenv("HPCAI_ALGORITHM", algorithm)
    xp = device.library("cupy")
    monkeypatch.setattr(xp.cuda.machine, "LATE_S", 5.0)  # work runs when somebody waits for it

    def program(comm, has_streams):
        rng = np.random.default_rng(comm.rank)
        arrays = [xp.asarray(rng.normal(size=N).astype(np.float32)) for _ in range(5)]
        xp.cuda.get_current_stream().synchronize()
        streams = [xp.cuda.Stream(non_blocking=True) for _ in range(2)]
        turns = [streams[k % 2] if has_streams else contextlib.nullcontext() for k in range(5)]
        call = KEEPERS[name](comm)
        results = []
        for x, stream in zip(arrays, turns, strict=True):
            with stream:
                results.append(call(x))
        for stream in reversed(streams):  # the later stream first
            stream.synchronize()
        return [to_host(x).tobytes() for x in results]

    assert run_on_gpus(2, program, True) == run_on_gpus(2, program, False)
