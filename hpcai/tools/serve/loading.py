"""Loads a checkpoint or a registry's version for the server: its engine, and its description."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint import finding, naming
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import hub
from hpcai.common.text import one_line
from hpcai.common.xp import Array
from hpcai.data.encoding.channels import channels_in
from hpcai.data.encoding.preprocessing import label_shape
from hpcai.data.encoding.spec import DataSpec
from hpcai.data.language import chat, stored_tokenizer
from hpcai.errors import HpcaiError, UsageError
from hpcai.parallel.mesh import Mesh
from hpcai.tools.inference import columns, scores
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.grammar import JsonGrammars
from hpcai.tools.inference.model import Restored, restore, with_sparse_kernels
from hpcai.tools.inference.row_engine import RowEngine, RowModel, tensor_metadata
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.verifying import verified
from hpcai.tools.serve.completions import CompletionRequest
from hpcai.tools.serve.loop import ServedModel
from hpcai.tools.serve.settings import Settings
from hpcai.tools.serve.texts import LanguageModel

REGISTRY_POLL_S = 0.25
"""The interval at which a registry is checked for a promotion or a rollback.

Most checks open one file.
"""


def newest(path: str) -> str:
    """Return the path of the checkpoint; for a run's folder, of the newest complete one.

    Raises: CheckpointError.
    """
    return path if hub.folder_of(path) else finding.newest(path).path


def load(
    path: str,
    mesh: Mesh,
    name: str = "",
    source: CheckpointReader | None = None,
    version: str = "",
    **speed: Any,
) -> ServedModel:
    """Load a checkpoint for serving. Collective over the mesh, which has one replica.

    Args:
        path: of the checkpoint.
        mesh: the ranks that share the model.
        name: of the model, for clients; by default that on the hub, or of the run's folder.
        source: the checkpoint, if it is open already.
        version: for clients; by default the checkpoint's step.
        speed: the Engine's `quantize` and `speculate`.
    Raises: CheckpointError; UsageError for a model that cannot be served, or not on this mesh.
    """
    restored = restore(source or path, mesh, quantize=speed.get("quantize", ""))
    restored = with_sparse_kernels(restored)
    names = [name] if name else _names_of(path)
    version = version or _version_of(path)
    if restored.inputs.features:
        raise UsageError(
            f"{path} has a model of sparse rows, which is not served; use python -m hpcai.predict"
        )
    if restored.inputs.context:
        return _load_language_model(restored, path, source, names, version, speed)
    for option, value in speed.items():
        if value:
            raise UsageError(
                f"--{option}: expected a language model, got the model {restored.described.name} "
                f"in {path}; leave it out"
            )
    return _load_row_model(restored, names[0], version)


def _load_language_model(
    restored: Restored,
    path: str,
    source: CheckpointReader | None,
    names: Sequence[str],
    version: str,
    speed: Mapping[str, Any],
) -> ServedModel:
    """Return a language model's warmed-up engine, with its tokenizer and chat template."""
    engine = Engine(restored, **speed)
    _warm_up(engine, GenerationRequest((0,), min(2, engine.context), temperature=1.0, top_p=0.5))

    world = restored.mesh.world
    if source:
        tokenizer = stored_tokenizer.load_bundled_tokenizer(source, engine.vocabulary)
        template = world.on_root(lambda: stored_tokenizer.load_bundled_template(source))
    else:
        tokenizer = stored_tokenizer.load_tokenizer(path, engine.vocabulary)
        template = world.on_root(lambda: chat.find(path))

    end_tokens = (template and template.end_tokens(tokenizer)) or restored.inputs.eos_token_ids
    engine.grammars = JsonGrammars(tokenizer.source, engine.vocabulary, end_tokens)
    if template is not None:  # only chats ask for JSON
        engine.grammars.warm_up()

    name, *aliases = names
    about = LanguageModel(
        name, version, tokenizer, engine.context, _engine_request, template, aliases
    )
    positions = restored.described.transformer.max_positions  # the context depends on free memory
    return ServedModel(engine, about, signature=(positions, engine.vocabulary))


def _load_row_model(restored: Restored, name: str, version: str) -> ServedModel:
    """Return the warmed-up engine of a classifier or regressor, with its inputs and outputs."""
    engine = RowEngine(partial(_compute_outputs, restored))
    _warm_up(engine, np.zeros((1, *restored.inputs.shape)))
    read, inputs = columns.input_reader(restored.encoding)
    classes = scores.class_names(restored) or ()
    unseen = partial(columns.unseen_categories, restored.encoding)
    about = RowModel(name, version, read, inputs, _output_metadata(restored), classes, unseen)
    return ServedModel(engine, about, signature=inputs)


def _warm_up(engine: Any, request: Any) -> None:
    """Answer a first request, so that no client waits while kernels are compiled."""
    engine.submit(0, request)
    while engine.busy:
        engine.step()


def _version_of(path: str) -> str:
    """Return the step in a checkpoint's name as its version; "1" if the name has no step."""
    _, name = naming.split(path)
    return str(naming.step_of(name)) if naming.CHECKPOINT_NAME.fullmatch(name) else "1"


def _names_of(path: str) -> list[str]:
    """Return the default name of a model, and then its aliases.

    A model on the hub is OWNER/MODEL, with the aliases OWNER/MODEL@REVISION and MODEL.
    """
    if hub.is_name(path):
        return [path.partition("@")[0], path, _folder_name(path)]
    return [_folder_name(path)]


def _folder_name(path: str) -> str:
    """Return the name of the run's folder, reduced to characters that are safe in a URL."""
    parts = [
        part
        for part in Path(path).absolute().parts
        if part != "checkpoints" and not naming.CHECKPOINT_NAME.fullmatch(part)
    ]
    return re.sub(r"[^A-Za-z0-9._-]", "-", parts[-1]).strip("-.") or "model"


def _engine_request(
    prompt: Sequence[int], max_tokens: int, body: CompletionRequest, seed: int
) -> GenerationRequest:
    """Return the engine's request for one prompt, with the sampling options of the HTTP body."""
    return GenerationRequest(
        prompt=tuple(prompt),
        max_tokens=max_tokens,
        temperature=1.0 if body.temperature is None else body.temperature,
        top_k=max(body.top_k or 0, 0),  # vLLM's -1 means all tokens too
        top_p=1.0 if body.top_p is None else body.top_p,
        seed=seed,
        stop=tuple((token,) for token in body.stop_token_ids or ()),
        ignore_eos=bool(body.ignore_eos),
        top_logprobs=body.logprobs or 0,
    )


def _output_metadata(restored: Restored) -> list[dict[str, Any]]:
    """Return the name, datatype and shape of each output of a row model; -1 stands for the rows.

    Regression has "quantity". Classification has "label" and "probabilities".
    """
    classes = restored.inputs.classes
    if not classes:
        label = DataSpec.parse(restored.encoding).output_label
        channels = channels_in(label)
        shape = channels.shape if channels else label_shape(label)
        return [tensor_metadata("quantity", "FP64", -1, *shape)]
    return [
        tensor_metadata("label", "BYTES", -1),
        tensor_metadata("probabilities", "FP32", -1, classes),
    ]


def _compute_outputs(restored: Restored, x: Array) -> Mapping[str, Array]:
    """Return each row's label and probabilities, or its regression target in the data's unit."""
    logits = scores.scores(restored, x)
    predicted = scores.predictions(restored, logits)
    if not restored.encoding["classes"]:
        predicted[~np.isfinite(logits).reshape(len(x), -1).all(1)] = np.nan  # see `has_answer`
        return {"quantity": predicted.astype(np.float64)}
    if predicted.dtype == bool:  # a label is spelled as in the model's list of classes
        predicted = np.array(scores.class_names(restored))[logits.argmax(1)]
    exponentials = np.exp(logits - logits.max(1, keepdims=True))
    probabilities = exponentials / exponentials.sum(1, keepdims=True)
    return {
        "label": predicted.astype(str).astype(object),
        "probabilities": probabilities.astype(np.float32),
    }


def registry_source(
    settings: Settings, rank: int = 0
) -> tuple[Callable[[], str], Callable[[str, Mesh], ServedModel]]:
    """Return the functions `newest` and `load` for server.serve, to serve from a registry.

    The first finds the version to serve, as NAME/NUMBER. The second verifies and loads it.

    rank: among all ranks of the server; only rank 0 writes the audit log.
    """
    audit = Registry(settings.audit, settings.identity) if settings.audit and rank == 0 else None
    # Two objects, since the functions run on different threads.
    watched_registry = Registry(settings.registry, settings.identity)
    loading_registry = Registry(settings.registry, settings.identity)

    def find_version() -> str:
        is_first_call = not watched_registry.last.number
        state = watched_registry.read() if is_first_call else watched_registry.poll()
        return str(state.find(settings.model))

    def load_version(reference: str, mesh: Mesh) -> ServedModel:
        """Verify and load a version, and write the success or the refusal to the audit log."""
        try:
            key = settings.public_key or None
            version, source = verified(loading_registry, reference, key, mesh.world)
            name = settings.name or version.name
            served = load(reference, mesh, name, source, str(version.number), **settings.speed)
        except HpcaiError as error:
            _audit(audit, reference, one_line(error))
            raise
        _audit(audit, reference, refused="")
        return served

    return find_version, load_version


def _audit(audit: Registry | None, version: str, refused: str) -> None:
    """Record in the audit log that the server serves a version, or why it has refused it.

    Raises: OSError. The version is then not served, since no history would account for its answers.
    """
    if audit is not None:
        audit.begin()
        audit.commit(lambda state: {"action": "serve", "version": version, "refused": refused})
