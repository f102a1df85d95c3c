"""PyTorch over MPI: a backend for torch.distributed. Importing this module registers the backend.

    import torch, hpcai.torch
    torch.distributed.init_process_group("hpcai")

Under mpirun or srun you need to set nothing else: MPI provides the ranks and the rendezvous. After
the import accelerate, Trainer and Lightning choose the backend too. `python -m hpcai.torch` runs a
program that does not import it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from hpcai import released

# Importing `availability` checks for PyTorch, so it comes first.
from hpcai.torch import availability, encryption  # noqa: F401
from hpcai.torch.backends import install
from hpcai.torch.hooks import Hook as Hook
from hpcai.torch.hooks import hook as hook
from hpcai.torch.modules import load as load
from hpcai.torch.modules import model as model
from hpcai.torch.start import keep_freed_memory, register
from hpcai.torch.symmetric import symmetric_empty as symmetric_empty

if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        if name != "data":
            return released.old_attribute(__name__, name)
        import hpcai.torch.data  # here, since it imports the loader

        return hpcai.torch.data


encryption.install()
register()
install()
keep_freed_memory()
