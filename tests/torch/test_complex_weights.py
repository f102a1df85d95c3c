"""Complex weights train as pairs of reals, with and without a codec."""

import numpy as np
import pytest

import hpcai
from tests.support.pytorch.complex_weights import TRAINERS, Fourier, by_hand

torch = pytest.importorskip("torch")
pytest.importorskip("hpcai.torch")


@pytest.mark.mpi
@pytest.mark.parametrize("name", TRAINERS)
def test_a_neural_operator_learns_in_fp8_as_without_a_codec(world, name):
    plain, fp8 = (TRAINERS[name](codec, 20) for codec in ("none", "fp8"))
    assert plain == pytest.approx(by_hand(Fourier(), 20, slice(None)), abs=0.02)
    assert fp8 == pytest.approx(plain, rel=0.05)


@pytest.mark.parametrize("library", ["numpy", "torch", "jax.numpy"])
def test_the_reducer_takes_complex_arrays_of_any_strides(library):
    xp = pytest.importorskip(library)
    values = np.arange(6, dtype=np.complex64).reshape(2, 3) * (1 + 2j)

    def program(comm):
        grads = [xp.asarray(2 * comm.rank * values).T, xp.asarray([-2j * comm.rank]).conj()]
        return [x.tolist() for x in hpcai.GradientReducer(comm).mean(grads)]

    assert hpcai.run_threads(2, program) == [[values.T.tolist(), [1j]]] * 2
