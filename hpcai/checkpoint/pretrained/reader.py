"""Opens a pretrained model as a checkpoint of step 0.

Parameters are converted while they are read; nothing is written.
"""

from __future__ import annotations

import contextlib
import json
import operator
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from hpcai.checkpoint import boxes, format
from hpcai.checkpoint.assembly import Readers
from hpcai.checkpoint.boxes import ArrayPart
from hpcai.checkpoint.contents import FlatLayout, Manifest
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.pretrained import gpt2, hub, llama, parallel_read, safetensors
from hpcai.checkpoint.pretrained.config import (
    ModelConfig,
    TensorRows,
    Translation,
    eos_tokens,
    read_object,
)
from hpcai.checkpoint.pretrained.safetensors import StoredTensor
from hpcai.checkpoint.shards import checksum
from hpcai.checkpoint.streams import Block
from hpcai.comm import WorkGroup
from hpcai.common import arena, progress
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError

HEAD = "lm_head.weight"

SAMPLED_ELEMENTS = 1024
"""A sampled digest covers this many elements at each end of a tensor."""

RUN_PLACEHOLDERS = {
    "hidden": [],
    "channels": [],
    "activation": "relu",
    "batch": 1,
    "optimizer": "none",
    "reduction": "mean",
    "seed": 0,
}
"""Placeholders for the fields of an identity that only have a meaning in a training run."""


def translate(config: ModelConfig) -> Translation:
    """Return the model that a config.json describes.

    Raises: CheckpointError, which names what hpcai does not support.
    """
    kind = "gpt2"
    if "model_type" in config.fields:
        kind = config.choice("model_type", ("gpt2", *llama.FAMILIES))
    if config.fields.get("quantization_config"):
        raise CheckpointError(
            f"{config.path} has a quantization_config; expected weights of bf16, f16 or f32: take "
            "the original"
        )
    if not config.flag("is_causal", True):
        raise config.field_error(
            "is_causal", "true, since in hpcai a token sees only earlier tokens"
        )
    if config.fields.get("transformers_weights") not in (None, hub.WEIGHTS, hub.INDEX):
        raise config.field_error(
            "transformers_weights",
            f"{hub.WEIGHTS} or {hub.INDEX}; rename the file, and remove the field",
        )
    return gpt2.translate(config) if kind == "gpt2" else llama.translate(config)


class PretrainedReader(CheckpointReader):
    """Reads a folder of transformers. `described.inputs.config` keeps its config.json for exports.

    The weights of a model on the hub are downloaded only when they are first needed, so that an
    unsuitable model can be rejected first.
    """

    was_untied = False
    """Whether config.json ties the head to the embedding, but the files have different matrices."""

    def __init__(self, path: str, folder: Path):
        """Read the JSON files, and the headers of a local model. `path` is as the user gave it.

        Raises: CheckpointError.
        """
        self._path = path
        self.folder = folder
        self._tensors = dict[str, StoredTensor]()
        self._checksums = dict[str, str]()
        fields = read_object(folder / hub.CONFIG)
        self._config = ModelConfig(fields, f"{path.rstrip('/')}/{hub.CONFIG}")
        self._describe(translate(self._config))
        if (folder / hub.ADAPTER).is_file():  # transformers would add the adapter's terms
            raise CheckpointError(
                f"{path} has {hub.ADAPTER}, and hpcai reads no adapters of PEFT; merge them "
                "first, with PEFT's merge_and_unload"
            )
        if not hub.is_name(path):
            self.fetch()

    def _describe(self, model: Translation) -> None:
        """Initialize the reader with a manifest for this model."""
        context = model.transformer.context
        shapes = model.shapes
        parameters = [[name, list(shape)] for name, shape in shapes.items()]
        identity = model.options | RUN_PLACEHOLDERS | {"dtype": "f32", "parameters": parameters}
        inputs = {
            "shape": [context],
            "classes": model.transformer.tokens,
            "scale": 1.0,
            "shift": 0.0,
            "context": context,
            "features": 0,
            "class_weights": None,
            "own_model": False,
            "config": self._config.fields,
            "eos_token_ids": eos_tokens(self.folder, self._config.fields, model),
        }
        layout = format.full_layout(arena.layout(shapes))
        manifest = Manifest("model", 0, {"identity": identity, "inputs": inputs}, [layout])
        super().__init__(LocalStore(self.folder.parent), self.folder.name, manifest)
        self.model = model
        self.dtypes = {"params": np.dtype(np.float32)}

    @property
    def path(self) -> str:
        """The folder, or the name on the hub."""
        return self._path

    @property
    def digest(self) -> str:
        """A checksum of the config and of every element.

        Except after `hash_together` it reads the whole model, so ask on one rank.
        """
        tensors = self.fetch()._tensors
        described = {
            name: [tensor.dtype, self._checksums.get(name) or tensor.checksum()]
            for name, tensor in tensors.items()
        }
        return checksum(json.dumps([self._config.fields, described], sort_keys=True).encode())

    def hash_together(self, ranks: WorkGroup) -> None:
        """Divide the reading for `digest` among the ranks, by whole tensors. Collective."""

        def hash_own() -> dict[str, str]:
            tensors = self.fetch()._tensors
            by_size = sorted(tensors, key=lambda name: -tensors[name].nbytes)
            # What this node cannot read is left to `digest`, which reports errors.
            with contextlib.suppress(CheckpointError):
                return {
                    name: tensors[name].checksum() for name in by_size[ranks.rank :: ranks.size]
                }
            return {}

        own = ranks.on_all(hash_own, "hashing the weights")
        self._checksums = ranks.allreduce_object(own, operator.or_)

    def has_digest(self, digest: str) -> bool:
        """Return whether a stored digest, full or sampled, is that of this model."""
        if self._checksums:  # then the full digest takes no reading
            return digest == self.digest or digest == self.sampled_digest()
        return digest == self.sampled_digest() or digest == self.digest

    def sampled_digest(self) -> str:
        """Return a quick digest, of the config and the tensors' ends."""
        tensors = self.fetch()._tensors
        chunks = [json.dumps(self._config.fields, sort_keys=True).encode()]
        for tensor in tensors.values():
            flat = tensor.mapped().reshape(-1)
            chunks += [flat[:SAMPLED_ELEMENTS].tobytes(), flat[-SAMPLED_ELEMENTS:].tobytes()]
        return checksum(b"".join(chunks))

    @property
    def stored_bytes(self) -> int:
        """The bytes of the parameters in the files."""
        return sum(tensor.mapped().nbytes for tensor in self.fetch()._tensors.values())

    def fetch(self) -> PretrainedReader:
        """Download the weights if necessary, and compare their headers with the config.

        Returns self.
        Raises: CheckpointError.
        """
        if self._tensors:
            return self
        folder = self.folder
        prefix = self.model.prefix
        if hub.is_name(self.path):
            for file in safetensors.indexed_files(folder) or [hub.WEIGHTS]:
                progress.advance()
                with progress.waiting_for(f"the download of {file}"):
                    hub.download(self.path, file, folder.name)
        stored = {
            name.removeprefix(prefix): tensor
            for name, tensor in safetensors.stored_tensors(folder).items()
        }
        if self.model.transformer.tied and HEAD in stored:
            # A tied model may store either of the two matrices, or both.
            embedding_name = self.model.pieces[0].theirs.removeprefix(prefix)
            embedding = stored.setdefault(embedding_name, stored[HEAD])
            if _differ(stored[HEAD], embedding):  # transformers keeps both too
                self._untie()
        self._check(stored)
        self._tensors = {
            piece.theirs: stored[piece.theirs.removeprefix(prefix)] for piece in self.model.pieces
        }
        return self

    def _untie(self) -> None:
        """Give the model a head of its own, whatever config.json says."""
        self.was_untied = True
        fields = self._config.fields | {"tie_word_embeddings": False}
        self._config = self._config._replace(fields=fields)
        self._describe(translate(self._config))

    def _check(self, stored: dict[str, StoredTensor]) -> None:
        """Raise CheckpointError unless the stored tensors are those that the config describes."""
        model = self.model
        if model.transformer.family == "gpt":
            block_prefix = "h."
            layers_field = "n_layer"
            class_name = "GPT2LMHeadModel"
        else:
            block_prefix = "layers."
            layers_field = "num_hidden_layers"
            class_name = llama.FAMILIES[self._config.fields["model_type"]].name

        blocks = {name.split(".")[1] for name in stored if name.startswith(block_prefix)}
        if len(blocks) != model.transformer.layers:
            raise CheckpointError(
                f"{self.path} has {counted(len(blocks), 'block')} where config.json says "
                f"{layers_field} {model.transformer.layers}"
            )
        expected = {piece.theirs.removeprefix(model.prefix): piece.shape for piece in model.pieces}
        extra = stored.keys() - expected.keys() - {HEAD}
        unknown = [name for name in extra if not model.unused.fullmatch(name)]
        if unknown:
            raise CheckpointError(
                f"{self.path} has {min(unknown)}, which hpcai's {model.transformer.family} lacks; "
                f"give a folder of a {class_name}"
            )
        for name, shape in expected.items():
            if name not in stored or stored[name].shape != shape:
                problem = f"has shape {stored[name].shape}" if name in stored else "is missing"
                raise CheckpointError(
                    f"{self.path}: {name} {problem}, where config.json promises {shape}"
                )
            if stored[name].dtype not in safetensors.FLOATS:
                raise CheckpointError(
                    f"{self.path}: expected {name} in {', '.join(safetensors.FLOATS)}, got "
                    f"{stored[name].dtype}"
                )

    def blocks(self, target: FlatLayout, readers: Readers, dtype: np.dtype) -> Iterator[Block]:
        """Yield this rank's portion of the blocks that `target` needs. Raises: CheckpointError."""
        for run in parallel_read.requests(self.fetch().model.pieces, target, readers):
            stored = self._tensors[run.piece.theirs].read(run.start, run.stop)
            for name, box, values in run.blocks(stored):
                converted = np.empty(values.shape, dtype)
                self._convert(run.piece, values, converted)
                yield Block(name, box, converted)

    def fill(
        self,
        into: Array,
        array: str,
        target: FlatLayout,
        slices: Sequence[slice],
        partial: bool = False,
        like: int = 0,
    ) -> None:
        """Fill these slices of flat parameters with the layout `target`.

        `array`, `partial` and `like` are ignored: the model has only parameters, all of them.

        Raises: CheckpointError.
        """
        by_name = dict[str, list[TensorRows]]()
        for piece in self.fetch().model.pieces:
            by_name.setdefault(piece.ours, []).append(piece)
        for part in target.parts:
            for piece in by_name.get(part.name, []):
                source = ArrayPart(part.name, part.shape, piece.box, 0)
                for common in boxes.intersections([source], [part], slices):
                    self._copy_box(piece, source, common.box, part.view(into, common.box))

    def _copy_box(self, piece: TensorRows, source: ArrayPart, box: boxes.Box, out: Array) -> None:
        """Copy a box of a piece from its tensor to `out`."""
        rows = self._tensors[piece.theirs].mapped()[piece.rows]
        if piece.transposed:
            rows = rows.T
        self._convert(piece, rows.reshape(source.extent)[source.index_of(box)], out)

    def _convert(self, piece: TensorRows, values: Array, out: Array) -> None:
        """Copy values of a piece to `out`, and check that they are finite there."""
        with np.errstate(over="ignore"):
            out[...] = values
        if not np.isfinite(out).all():
            name = piece.theirs.removeprefix(self.model.prefix)
            raise CheckpointError(f"{self.path}: {name} has values that are not finite")


def _differ(a: StoredTensor, b: StoredTensor) -> bool:
    """Return whether two tensors are floats with different values."""
    if a == b or not {a.dtype, b.dtype} <= safetensors.FLOATS.keys():
        return False
    return not np.array_equal(a.mapped(), b.mapped())
