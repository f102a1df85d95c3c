"""Variational Monte Carlo in JAX, with complex gradients summed by hpcai.

mpirun -n 2 python examples/jax_gradients.py
"""

import jax
import jax.numpy as jnp
import numpy as np

import hpcai

comm = hpcai.init()
rng, a = np.random.default_rng(comm.rank), np.complex64(2 + 1j)  # each rank draws its own samples


@jax.jit
def moments(a, x):
    """Return this rank's means of E, O* and O* E, where O = d log psi / da.

    The wave function is psi = exp(-a x^2), in a harmonic well.
    """
    derivative = jax.grad(lambda a, x: -a * x**2, holomorphic=True)
    log_derivative = jax.vmap(derivative, (None, 0))(a, x).conj()
    energy = a + x**2 * (0.5 - 2 * a**2)
    return jnp.stack([energy.mean(), log_derivative.mean(), (log_derivative * energy).mean()])


for _ in range(200):
    x = rng.normal(0, 0.5 / np.sqrt(a.real), 1000)  # from |psi|^2
    energy, log_derivative, product = comm.allreduce(np.array(moments(a, x)), "mean", out="new")
    a -= 0.5 * (product - log_derivative * energy)  # the same complex gradient on every rank
if comm.rank == 0:
    print(f"{comm.size} ranks: energy {energy.real:.2f} at a = {a:.3f}")
