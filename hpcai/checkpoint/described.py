"""Typed views of a manifest's `meta`: the model, its inputs and adapters, and the run that made it.

manifest.schema.json has checked the fields. Optional ones get their defaults here.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

from hpcai.nn.models import Model
from hpcai.nn.split import UNSPLIT, Split
from hpcai.nn.table import LANGUAGE, MODELS, ModelSpec
from hpcai.nn.transformer import BYTE_TOKENS, Transformer


class ModelInputs(NamedTuple):
    """The samples that a model takes. The first eight fields are those of data.Dataset.inputs.

    Attributes:
        own_model: the user's function built the model, so hpcai cannot build it from the manifest.
        eos_token_ids: the tokens that end a text.
        config: the config.json of a model that came from transformers.
        target_shape: that of a field.
        grid: the fields of nn.fields.Grid, if the files named their variables.
    """

    shape: tuple[int, ...] = ()
    classes: int = 0
    scale: float = 1.0
    shift: float = 0.0
    context: int = 0
    features: int = 0
    class_weights: Sequence[float] | None = None
    targets: int = 1
    own_model: bool = False
    eos_token_ids: tuple[int, ...] = ()
    config: dict[str, Any] | None = None
    target_shape: tuple[int, ...] = ()
    grid: Mapping[str, Any] | None = None

    @classmethod
    def parse(cls, fields: Mapping[str, Any]) -> ModelInputs:
        """Return the view of a manifest's `inputs`."""
        known = {name: fields[name] for name in cls._fields if fields.get(name) is not None}
        for name in ("shape", "target_shape", "eos_token_ids"):
            known[name] = tuple(known.get(name, ()))
        if not isinstance(known.get("config"), dict):
            known["config"] = None
        return cls(**known)

    @property
    def model_shape(self) -> tuple[int, ...]:
        """The shape for which the model is built: a sample's, or (features,) for sparse samples."""
        return (self.features,) if self.features else self.shape


class StoredAdapters(NamedTuple):
    """The adapters of a LoRA run.

    Attributes:
        tokens: the tokens whose rows are trained.
        base_digest: the digest of the frozen model.
    """

    rank: int
    alpha: float
    tokens: tuple[int, ...]
    base_digest: str


@dataclass(frozen=True)
class StoredModel:
    """The model of a checkpoint.

    Attributes:
        name: the value of --model, or the name of the user's own model.
        dtype: the value of --dtype.
        inputs: the defaults if the manifest has none; `data.migration.complete_manifest` adds them.
        quantized: "int8" or "int4" if the weights are quantized, else "".
        group: how many levels of int4 share a scale; 0 in other models.
        trained_quantized: the value of --quantize in training, else "".
        adapters: None without LoRA.
        identity: as stored, for code that passes the options on.
    """

    name: str
    dtype: str
    inputs: ModelInputs
    quantized: str
    group: int
    trained_quantized: str
    adapters: StoredAdapters | None
    identity: Mapping[str, Any] = field(repr=False)

    @classmethod
    def parse(cls, identity: Mapping[str, Any], inputs: Mapping[str, Any] | None) -> StoredModel:
        """Return the view of a manifest's `identity` and `inputs`."""
        name = identity["model"]
        if inputs is None:  # in checkpoints without `inputs`, all language models are byte-level
            inputs = {"classes": BYTE_TOKENS} if name in LANGUAGE else {}
        adapters = None
        if "base" in identity:
            tokens = tuple(identity.get("lora_tokens", ()))
            adapters = StoredAdapters(
                identity["lora_rank"], identity["lora_alpha"], tokens, identity["base"]
            )
        return cls(
            name=name,
            dtype=identity["dtype"],
            inputs=ModelInputs.parse(inputs),
            quantized=identity.get("quantized", ""),
            group=identity.get("group", 0),
            trained_quantized=identity.get("quantize") or "",
            adapters=adapters,
            identity=identity,
        )

    @property
    def is_builtin(self) -> bool:
        """Whether hpcai can build the model.

        The name does not tell: a user's own model may be called mlp or gpt too.
        """
        return self.name in MODELS and not self.inputs.own_model

    @property
    def is_language(self) -> bool:
        """Whether the model is a built-in gpt or llama."""
        return self.is_builtin and self.name in LANGUAGE

    @property
    def label(self) -> str:
        """The model's name, for messages."""
        if self.inputs.own_model and self.name in MODELS:
            return f"{self.name} (your own)"
        return self.name

    @cached_property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shape of each stored parameter, in order. A LoRA run stores only its adapters."""
        return {name: tuple(shape) for name, shape in self.identity["parameters"]}

    @cached_property
    def spec(self) -> ModelSpec:
        """The name and settings of a built-in model."""
        assert self.is_builtin, self.name
        return ModelSpec.from_settings(self.name, self.identity, self.identity.get("seed", 0))

    @cached_property
    def transformer(self) -> Transformer:
        """The description of a language model. Raises: UsageError."""
        return self.spec.transformer(self.inputs.classes)

    def build(self, split: Split = UNSPLIT) -> Model:
        """Return a built-in model, without adapters. Raises: UsageError."""
        return self.spec.build(
            self.inputs.model_shape,
            self.inputs.classes,
            split,
            self.inputs.target_shape or self.inputs.targets,
            self.inputs.grid,
        )

    def with_context(self, context: int) -> StoredModel:
        """Return a language model for windows of another length. It keeps its positions."""
        architecture = self.transformer.with_context(context).architecture
        identity = {**self.identity, "context": context, "architecture": architecture.to_json()}
        inputs = self.inputs._replace(context=context, shape=(context,))
        return replace(self, identity=identity, inputs=inputs)


class StoredMesh(NamedTuple):
    """The sizes of the mesh that wrote a checkpoint."""

    dp: int
    tp: int
    pp: int


class RunMetadata(NamedTuple):
    """The run that wrote a checkpoint.

    A model without a run has one rank, and nothing in the other fields.

    Attributes:
        parents: the checkpoints from which this one was made, each with `relation`, `digest` and
            `path`.
        cut: start and stop of the layers of each pipeline stage; empty without a pipeline.
        base_places: where the base model of a LoRA run was; see adapters.source_paths.
        provenance: all options, the versions of packages, the commit, the machine and the user.
        data: the fingerprint of the data set.
        history: a record of each epoch.
    """

    ranks: int
    mesh: StoredMesh
    parents: tuple[dict[str, Any], ...]
    cut: Sequence[Sequence[int]]
    base_places: tuple[str, ...]
    provenance: Mapping[str, Any]
    data: dict[str, Any] | None
    history: Sequence[dict[str, Any]]

    @classmethod
    def parse(cls, meta: Mapping[str, Any]) -> RunMetadata:
        """Return the view of a manifest's `meta`."""
        ranks = meta.get("ranks", 1)
        return cls(
            ranks=ranks,
            mesh=StoredMesh(**meta["mesh"]) if "mesh" in meta else StoredMesh(ranks, 1, 1),
            parents=tuple(meta.get("parents") or ()),
            cut=meta.get("cut") or (),
            base_places=tuple(meta.get("base") or ()),
            provenance=meta.get("provenance") or {},
            data=meta.get("data"),
            history=meta.get("progress", {}).get("history", ()),
        )

    @property
    def options(self) -> dict[str, Any] | None:
        """All options of the run; None if they were not recorded."""
        return self.provenance.get("options")
