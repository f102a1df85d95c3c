"""What the zoo knows of a package."""

from __future__ import annotations

import dataclasses
import importlib
import pickle
import pkgutil
import shlex
import types
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from tests.zoo import packages

Weights = Mapping[str, Any]
"""A model's `state_dict`. Only its tensors of floats are compared."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Resume:
    """How `hpcai torch --check-resume` runs on a package, and what it finds.

    Attributes:
        check_at: the step of the preemption. It follows the package's first own checkpoint, and
            an epoch ends within the ten steps that the check compares.
        restart_args, checkpoints: the check's options, as the package's manual calls for them.
        verdict: the check's first words, as in "exact" or "differs from step 5".
    """

    check_at: int
    restart_args: str = ""
    checkpoints: str = ""
    verdict: str

    @property
    def options(self) -> list[str]:
        """The options that follow `--check-resume`."""
        values = {
            "--check-at": str(self.check_at),
            "--checkpoints": self.checkpoints,
            "--restart-args": self.restart_args,
        }
        return [f"{flag}={shlex.quote(value)}" for flag, value in values.items() if value]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Package:
    """A public package, and a tiny training with it.

    Attributes:
        title: its name in the manual.
        requirement: the package itself, as in "nequip==0.19.1".
        also_requires: further requirements.
        ignores_metadata: install it without its dependencies, and whatever Python it asks for.
        unfit_libraries: patterns in site-packages, deleted after installing: optional operators
            that were compiled for another PyTorch.
        write_input: fills the current directory. It runs in the package's environment.
        command: what follows `hpcai torch`. It may name {ranks}, {nodes} and {ranks_per_node}.
        variables: its environment variables, under every launcher.
        read_weights: returns the weights of an early checkpoint and the final ones, from the
            directory of a run. It runs without the package; see `load`.
        resume: the check of its resume.
        ranks: an even number.
        oracle_nodes: the number of torchruns that share the ranks, each as one node. On fewer
            nodes each rank trains alone, as under torchrun, and hpcai must warn.
        spawns: it starts its own workers, so the oracle is the command without a launcher.
        cuda_error: what it prints under torchrun if it cannot train on CPUs. It then runs with
            `--cuda-as-cpu`, and the oracle adds `--backend gloo`.
    """

    title: str
    requirement: str
    also_requires: tuple[str, ...] = ()
    ignores_metadata: bool = False
    unfit_libraries: tuple[str, ...] = ()
    write_input: Callable[[], None]
    command: str
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)
    read_weights: Callable[[Path], tuple[Weights, Weights]]
    resume: Resume
    ranks: int = 2
    oracle_nodes: int = 1
    spawns: bool = False
    cuda_error: str = ""

    @property
    def options(self) -> list[str]:
        """The options that `hpcai torch` needs."""
        return ["--cuda-as-cpu"] if self.cuda_error else []

    def command_on(self, nodes: int) -> str:
        ranks = self.ranks
        return self.command.format(ranks=ranks, nodes=nodes, ranks_per_node=ranks // nodes)


def names() -> list[str]:
    return sorted(module.name for module in pkgutil.iter_modules(packages.__path__))


def named(name: str) -> Package:
    return importlib.import_module(f"{packages.__name__}.{name}").PACKAGE


def load(path: Path) -> Any:
    """Read the tensors and containers of a `torch.save`, without the slow import of its package."""
    import torch

    module = types.SimpleNamespace(__name__="pickle", Unpickler=_TensorUnpickler)
    return torch.load(path, pickle_module=module, weights_only=False)


class _TensorUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        is_needed = module in ("torch", "torch._utils", "collections")
        return super().find_class(module, name) if is_needed else _Placeholder


class _Placeholder:
    def __init__(self, *_: object) -> None:
        pass

    __call__ = __setstate__ = __setitem__ = append = __init__
