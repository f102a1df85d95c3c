"""Runs the benchmark with planted faults: `python -m tests.bench.faulty ARGUMENTS`, on 2 ranks."""

import sys

import numpy as np

from hpcai.bench import __main__ as command
from hpcai.bench import compression, site_mpi, step
from hpcai.comm.communicator import Communicator

allgather = Communicator.allgather
allreduce = Communicator.allreduce
mean = compression.RepeatedMean.__call__
prepare = site_mpi.SiteMpi.prepare


def swapping_allgather(comm, x, **options):
    """The chunks of a flat f32 array change places on rank 1."""
    allgather(comm, x, **options)
    if comm.rank == 1 and x.dtype == np.float32 and x.ndim == 1:
        x[:] = np.roll(x, x.size // 2)
    return x


def adding_allreduce(comm, x, op="sum", **options):
    """One element of 256 is too large on each rank."""
    allreduce(comm, x, op, **options)
    if x.size == 256:
        x[7] += 1
    return x


def forgetful_mean(repeated):
    """The codec loses its residual."""
    result = mean(repeated)
    repeated.restart()
    return result


def idle_out_of_place(mpi, kind, x, out=None):
    """MPI's all-to-all does nothing if it has a second array."""
    call, result = prepare(mpi, kind, x, out)
    return (int, result) if kind.name == "alltoall" and out is not None else (call, result)


if __name__ == "__main__":
    Communicator.allgather = swapping_allgather
    Communicator.allreduce = adding_allreduce
    compression.RepeatedMean.__call__ = forgetful_mean
    site_mpi.SiteMpi.prepare = idle_out_of_place
    step.TrainerStep.__call__ = lambda own: None
    sys.exit(command.main())
