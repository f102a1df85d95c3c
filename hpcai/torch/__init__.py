"""PyTorch over MPI: a backend for torch.distributed. Importing this module registers the backend.

    import torch, hpcai.torch
    torch.distributed.init_process_group("hpcai")

Under mpirun or srun you need to set nothing else: MPI provides the ranks and the rendezvous. After
the import accelerate, Trainer and Lightning choose the backend too. `python -m hpcai.torch` runs a
program that does not import it.

Each entry imports only those below it:

__main__.py      the command `hpcai torch`
horovod/         Horovod's API, and the command that runs its programs
resume_check/    --check-resume: save, go on, start again, and compare the weights
launcher/        what the command does in place of torchrun: variables, spawn, threads, the end
frameworks/      preemption for Lightning and Trainer
sharded/         FSDP2's collectives beside the computation
gradients/       `hook`: the gradients of DDP and FSDP2, compressed or in symmetric memory
fit/             `model` and `load`: PyTorch modules that `hpcai.fit` trains
data/            a loader that resumes on any number of ranks
backend/         the process group: its calls and their queue, its start, the choice of backend
allocator.py     malloc's settings, and huge pages
availability.py  the error if PyTorch is missing
"""

# Importing `availability` checks for PyTorch, so it comes first.
from hpcai.torch import availability  # noqa: F401

# isort: split
from hpcai.torch import allocator, frameworks, sharded
from hpcai.torch.backend import batch_norm, encryption, shortcut
from hpcai.torch.backend.backends import install
from hpcai.torch.backend.start import is_mpi_rank, register
from hpcai.torch.fit.modules import load, model
from hpcai.torch.gradients.hooks import Hook, hook
from hpcai.torch.gradients.symmetric import symmetric_empty

__all__ = ["Hook", "hook", "load", "model", "symmetric_empty"]

encryption.install()
register()
install()
shortcut.install()
batch_norm.install()
sharded.install()
allocator.keep_freed_memory()
allocator.ask_for_huge_pages()
if is_mpi_rank():
    frameworks.install()
