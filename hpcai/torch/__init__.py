"""PyTorch over MPI: a backend for torch.distributed. Importing this module registers the backend.

    import torch, hpcai.torch
    torch.distributed.init_process_group("hpcai")

Under mpirun or srun you need to set nothing else: MPI provides the ranks and the rendezvous. After
the import accelerate, Trainer and Lightning choose the backend too. `python -m hpcai.torch` runs a
program that does not import it.
"""

# Importing `availability` checks for PyTorch, so it comes first.
from hpcai.torch import availability, batch_norm, encryption, preemption, shortcut  # noqa: F401
from hpcai.torch.backends import install
from hpcai.torch.hooks import Hook, hook
from hpcai.torch.modules import load, model
from hpcai.torch.start import is_mpi_rank, keep_freed_memory, register
from hpcai.torch.symmetric import symmetric_empty

__all__ = ["Hook", "hook", "load", "model", "symmetric_empty"]

encryption.install()
register()
install()
shortcut.install()
batch_norm.install()
keep_freed_memory()
if is_mpi_rank():
    preemption.install()
