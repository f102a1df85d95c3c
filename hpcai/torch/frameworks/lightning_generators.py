"""Finds the random generators of a `fit`, and turns their states into text for a checkpoint."""

from __future__ import annotations

import ast
import base64
import itertools
import zlib
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from hpcai.errors import CheckpointError
from hpcai.run.loaders.loader_parts import samplers_of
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
    found: ByName = {}
    level = {}
    for index, loader in enumerate(loaders):
        _, sampler = samplers_of(loader)
        level[f"loader {index}"] = getattr(loader, "generator", None)
        level[f"sampler {index}"] = getattr(getattr(loader, "sampler", None), "generator", None)
        level[f"inner sampler {index}"] = getattr(samplers.unwrapped(sampler), "generator", None)
        level[str(index)] = loader
    for _ in range(SEARCH_DEPTH):
        found |= _only_generators(level)
        members = (_members(path, value).items() for path, value in level.items())
        level = dict(itertools.islice(itertools.chain(*members), SEARCH_WIDTH**2))
    return found


def _members(path: str, value: Any) -> ByName:
    if type(value) in (list, tuple):
        value = dict(enumerate(value[:SEARCH_WIDTH]))
    members = value if type(value) is dict else getattr(value, "__dict__", {})
    return {f"{path}.{key}": one for key, one in itertools.islice(members.items(), SEARCH_WIDTH)}


def _only_generators(values: ByName) -> ByName:
    return {name: value for name, value in values.items() if generators.type_of(value)}


def encode(states: ByName) -> dict[str, str]:
    """Return states as short texts, since every rank reads those of all ranks."""
    literals = tree_map_only((np.ndarray, torch.Tensor), lambda array: array.tolist(), states)
    packed = {name: zlib.compress(repr(one).encode()) for name, one in literals.items()}
    return {name: base64.b64encode(one).decode() for name, one in packed.items()}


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
        generators.set_states(named, {name: state})
