"""Finds the random generators of a `fit`, and turns their states into text for a checkpoint."""

from __future__ import annotations

import ast
import base64
import itertools
import zlib
from typing import Any

import numpy as np
import torch

from hpcai.errors import CheckpointError
from hpcai.run.tracked import generators
from hpcai.torch.data import samplers

MAX_GENERATOR_BYTES = 2**20
"""The limit of a stored generator's unpacked text. The longest, PyTorch's, has less than 26 kB."""

SEARCH_DEPTH = 7
SEARCH_WIDTH = 64
"""The levels of a loader's members, and the members of each, that are searched for generators."""

ByName = dict[str, Any]


def of_program(trainer: Any) -> ByName:
    """Return the global generators, and the attributes of the module and DataModule that are."""
    found = generators.global_ones()
    of_gpus = generators.of_gpus()
    own = trainer.strategy.root_device.index or 0  # it may be another one after a resume
    for gpu, generator in enumerate(of_gpus):
        found[generators.name_of_gpu((gpu - own) % len(of_gpus))] = generator
    found |= _members("module", trainer.lightning_module)
    found |= _members("datamodule", trainer.datamodule)
    return _only_generators(found)


def of_loaders(loaders: list[Any]) -> ByName:
    """Return the generators of loaders, samplers, data sets and transforms, by their paths."""
    found, level = {}, {}
    for index, loader in enumerate(loaders):
        sampler = samplers.unwrapped(outer_sampler(loader))
        level[f"loader {index}"] = getattr(loader, "generator", None)
        level[f"sampler {index}"] = getattr(getattr(loader, "sampler", None), "generator", None)
        level[f"inner sampler {index}"] = getattr(sampler, "generator", None)
        level[str(index)] = loader
    for _ in range(SEARCH_DEPTH):
        found |= _only_generators(level)
        members = (_members(path, value).items() for path, value in level.items())
        level = dict(itertools.islice(itertools.chain(*members), SEARCH_WIDTH**2))
    return found


def outer_sampler(loader: Any) -> Any:
    """Return the sampler within a loader's batch sampler, or else the loader's own, or None."""
    own = getattr(loader, "sampler", None)
    return getattr(getattr(loader, "batch_sampler", None), "sampler", own)


def _members(path: str, value: Any) -> ByName:
    if type(value) in (list, tuple):
        value = dict(enumerate(value[:SEARCH_WIDTH]))
    members = value if type(value) is dict else getattr(value, "__dict__", {})
    return {f"{path}.{key}": one for key, one in itertools.islice(members.items(), SEARCH_WIDTH)}


def _only_generators(values: ByName) -> ByName:
    return {name: value for name, value in values.items() if generators.type_of(value)}


def states_of(named: ByName) -> ByName:
    """Return the generators' states. That is cheap, unlike `encode`."""
    return {
        name: kind.get_state(one)
        for name, one in named.items()
        if (kind := generators.type_of(one))
    }


def encode(states: ByName) -> dict[str, str]:
    """Return states as short texts, since every rank reads those of all ranks."""
    packed = {name: zlib.compress(repr(_literal(one)).encode()) for name, one in states.items()}
    return {name: base64.b64encode(one).decode() for name, one in packed.items()}


def _literal(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _literal(part) for name, part in value.items()}
    return value.tolist() if isinstance(value, np.ndarray | torch.Tensor) else value


def decode_into(named: ByName, texts: dict[str, str]) -> None:
    """Set the generators that have a text of `encode`. Raises: CheckpointError."""
    for name in named.keys() & texts.keys():
        stream = zlib.decompressobj()
        unpacked = stream.decompress(base64.b64decode(texts[name]), MAX_GENERATOR_BYTES)
        if not stream.eof:
            raise CheckpointError(
                "the checkpoint is damaged: a random generator's state is cut off, or unpacks to "
                f"more than {MAX_GENERATOR_BYTES:,} bytes. Pass an earlier checkpoint as ckpt_path"
            )
        state = ast.literal_eval(unpacked.decode())
        if isinstance(named[name], torch.Generator):
            state = torch.tensor(state, dtype=torch.uint8, device="cpu")
        kind: Any = generators.type_of(named[name])
        kind.set_state(named[name], state)
