"""What Lightning's checkpoint lacks for a resume that equals the undisturbed run.

Lightning saves no random states and no metrics, and only rank 0's loaders. It also cannot know
where in its loops a checkpoint was written, so after a resume it repeats or omits validations and
steps of schedulers. hpcai saves between two batches or epochs, so Lightning needs no restart logic.
"""

from __future__ import annotations

import ast
import base64
import contextlib
import inspect
import sys
import zlib
from typing import Any, NotRequired, TypedDict

import numpy as np
import torch
import torch.distributed as dist
from torch.utils._pytree import tree_map_only

from hpcai.errors import CheckpointError, DataError
from hpcai.run.tracked import generators
from hpcai.torch.data import StatefulDataLoader
from hpcai.torch.frameworks.lightning_loaders import (
    PlainLoaders,
    Position,
    inner_sampler,
    is_stateful,
    loaders_of,
    shuffling_generator,
)

MAX_GENERATOR_BYTES = 2**20
"""The limit of a stored generator's unpacked text. The longest, PyTorch's, has less than 26 kB."""


class RankFitState(TypedDict):
    """One rank's part of a checkpoint. Loaders go by their number.

    Attributes:
        reload_generators: the global generators before the latest call of `train_dataloader` or
            `val_dataloader`, if Lightning reloads its loaders.
    """

    generators: dict[str, str]
    reload_generators: NotRequired[dict[str, dict[str, str]]]
    loaders: dict[int, Any]
    plain_loaders: NotRequired[dict[int, Position]]
    metrics: dict[str, tuple[Any, torch.dtype]]


class FitState(TypedDict):
    """hpcai's part of a Lightning checkpoint, in types that `weights_only` admits.

    Attributes:
        pace: the seconds of a validation, and of an epoch's end.
    """

    step: int
    pace: tuple[float, float]
    within_epoch: bool
    world_size: int
    should_stop: bool
    reload_epoch: int
    validation_reload_epoch: NotRequired[float]
    has_validation_workers: list[bool]
    ranks: dict[int, RankFitState]


def is_supported(trainer: Any) -> bool:
    """Return whether the loops are those of Lightning 2.2 and later."""
    return hasattr(trainer.fit_loop, "_combined_loader_states_to_load")


def is_a(value: Any, *names: str) -> bool:
    """Return whether a value has a class of such a name, from either package of Lightning."""
    return any(cls.__name__ in names for cls in type(value).__mro__)


def note_reload(trainer: Any, plain: PlainLoaders, hook: str) -> None:
    """Note the global generators, if Lightning's next use of this hook's loaders reloads them.

    A restart calls the hook again, and must draw the same data, such as an epoch's negatives.
    """
    if is_supported(trainer) and _is_reload_due(trainer, hook):
        plain.rewinds[hook] = generators.keep(_global_generators(trainer).values())


def rewind_to_reload(trainer: Any, plain: PlainLoaders, state: FitState, hook: str) -> bool:
    """Set the global generators as `note_reload` found them. Return whether `state` has them."""
    if state["world_size"] != trainer.world_size:
        return False
    texts = state["ranks"][trainer.global_rank].get("reload_generators", {}).get(hook)
    if texts:
        named = _global_generators(trainer)
        _decode_all(named, texts)
        plain.rewinds[hook] = generators.keep(named.values())  # for another preemption
    return bool(texts)


def _is_reload_due(trainer: Any, hook: str) -> bool:
    if hook == "train_dataloader":
        return bool(trainer.fit_loop._should_reload_train_dl)
    return bool(trainer.fit_loop.epoch_loop.val_loop._should_reload_val_dl)


def _encode_reloads(trainer: Any, plain: PlainLoaders) -> dict[str, dict[str, str]]:
    """Return the noted generators of the loaders that stay in use, by their hook."""
    named = _global_generators(trainer)
    put_back = generators.keep(named.values())
    found = {}
    for hook, rewind in plain.rewinds.items():
        if not _is_reload_due(trainer, hook):
            rewind()
            found[hook] = _encode_all(named)
    put_back()
    return found


def capture(
    trainer: Any, plain: PlainLoaders, within_epoch: bool, pace: tuple[float, float]
) -> FitState:
    """Return the state for `restore`. Collective."""
    loop = trainer.fit_loop
    loaders = enumerate(loaders_of(loop))
    positions = {index: one.state_dict() for index, one in loaders if is_stateful(one)}
    own: RankFitState = {
        "generators": _encode_all(saved_generators(trainer)),
        "reload_generators": _encode_reloads(trainer, plain),
        # Rank 0 would unpickle a tensor onto this rank's GPU.
        "loaders": tree_map_only(torch.Tensor, torch.Tensor.cpu, positions),
        "plain_loaders": plain.positions() if within_epoch else {},
        "metrics": {
            name: (value.tolist(), value.dtype)
            for name, value in trainer.callback_metrics.items()
            if torch.is_tensor(value)
        },
    }
    return {
        "step": trainer.global_step,
        "pace": pace,
        "within_epoch": within_epoch,
        "world_size": trainer.world_size,
        "should_stop": bool(trainer.should_stop),
        "reload_epoch": loop._last_train_dl_reload_epoch,
        "validation_reload_epoch": loop.epoch_loop.val_loop._last_val_dl_reload_epoch,
        "has_validation_workers": [
            getattr(loader, "_iterator", None) is not None
            for loader in loaders_of(loop.epoch_loop.val_loop)
        ],
        "ranks": _gather(trainer, own),
    }


def restore(trainer: Any, plain: PlainLoaders, state: FitState) -> None:
    """Continue from a result of `capture`, just before the loop's next round. Collective."""
    loop = trainer.fit_loop
    loop._restarting = False
    loop._resuming_from_checkpoint = False
    loop.epoch_loop.restarting = False
    loop._last_train_dl_reload_epoch = state["reload_epoch"]
    trainer.should_stop |= state["should_stop"]
    for callback in trainer.callbacks:
        if is_a(callback, "GradientAccumulationScheduler"):
            callback.on_train_epoch_start(trainer, trainer.lightning_module)

    has_same_ranks = state["world_size"] == trainer.world_size
    own = state["ranks"][trainer.global_rank if has_same_ranks else min(state["ranks"])]
    device = trainer.strategy.root_device
    for name, (value, dtype) in own["metrics"].items():
        trainer.callback_metrics[name] = torch.tensor(value, dtype=dtype, device=device)
    if state["within_epoch"]:
        positions = own.get("plain_loaders", {}) if has_same_ranks else {}
        with plain.resuming(positions):
            if own["loaders"] or positions:
                _position_loaders(loop, own["loaders"], within_epoch=True)
    elif own["loaders"] and has_same_ranks and not loop._should_reload_train_dl:
        with contextlib.suppress(DataError):  # a new epoch may have another data set
            _position_loaders(loop, own["loaders"], within_epoch=False)
    if rewind_to_reload(trainer, plain, state, "val_dataloader"):
        loop.epoch_loop.val_loop._combined_loader = None  # the restart made it from other draws
    _prepare_validation(trainer, state["has_validation_workers"])
    # The restart's call of `val_dataloader` must not replace one that is due, and may draw.
    if "validation_reload_epoch" in state:
        loop.epoch_loop.val_loop._last_val_dl_reload_epoch = state["validation_reload_epoch"]
    if has_same_ranks:
        _decode_all(saved_generators(trainer), own["generators"])


def _gather(trainer: Any, own: RankFitState) -> dict[int, RankFitState]:
    """Return all ranks' states on rank 0, and elsewhere the rank's own, which ZeRO-3 writes."""
    states = [own] * trainer.world_size if trainer.is_global_zero else None
    if trainer.world_size > 1:
        dist.gather_object(own, states)
    if states is None:
        return {trainer.global_rank: own}
    for state in states:  # pickle writes one object once, and most ranks have equal generators
        for texts in (state["generators"], *state["reload_generators"].values()):
            texts.update({name: sys.intern(text) for name, text in texts.items()})
    return dict(enumerate(states))


def _position_loaders(loop: Any, states: dict[int, Any], within_epoch: bool) -> None:
    """Make the interrupted epoch's iterators again. A new epoch replaces them, as it would have."""
    for index, loader in enumerate(loaders_of(loop)):
        if index in states and is_stateful(loader):
            loader.load_state_dict(states[index])
            if isinstance(loader, StatefulDataLoader):
                loader.set_loop_unfinished(within_epoch)
            elif not within_epoch and inspect.isgeneratorfunction(loader.__iter__):
                _end_saved_loop(loader, states[index])
    iter(loop._data_fetcher)
    loop._data_fetcher.fetched += loop.epoch_loop.batch_progress.current.ready


def _end_saved_loop(loader: Any, state: Any) -> None:
    """Let a generator find that its loop is over, or the new epoch would be that empty rest."""
    if next(iter(loader), None) is not None:  # the state was that of the next batch
        loader.load_state_dict(state)


def _prepare_validation(trainer: Any, has_workers: list[bool]) -> None:
    """Make the loaders and persistent workers that existed, since that draws random numbers."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    if has_workers and not loaders_of(loop):
        trainer.validating = True
        loop.setup_data()
        trainer.training = True
    for loader, had_them in zip(loaders_of(loop), has_workers, strict=False):
        if had_them:
            iter(loader)


def _global_generators(trainer: Any) -> dict[str, Any]:
    found = generators.global_ones()
    of_gpus = generators.of_gpus()
    own = trainer.strategy.root_device.index or 0  # it may be another one after a resume
    for gpu, generator in enumerate(of_gpus):
        found[generators.name_of_gpu((gpu - own) % len(of_gpus))] = generator
    return found


def saved_generators(trainer: Any) -> dict[str, Any]:
    """Return the global generators, and those of the training's loaders and samplers."""
    found = _global_generators(trainer)
    for index, loader in enumerate(loaders_of(trainer.fit_loop)):
        found[f"loader {index}"] = getattr(loader, "generator", None)
        found[f"sampler {index}"] = getattr(getattr(loader, "sampler", None), "generator", None)
        inner = shuffling_generator(loader) or getattr(inner_sampler(loader), "generator", None)
        if not any(inner is known for known in found.values()):
            found[f"inner sampler {index}"] = inner
    return {name: one for name, one in found.items() if generators.type_of(one)}


def _encode_all(named: dict[str, Any]) -> dict[str, str]:
    return {name: _encode(generator) for name, generator in named.items()}


def _decode_all(named: dict[str, Any], texts: dict[str, str]) -> None:
    for name, generator in named.items():
        if name in texts:
            _decode_into(generator, texts[name])


def _encode(generator: Any) -> str:
    """Return a generator's state as a short text, since every rank reads those of all ranks."""

    def literal(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: literal(part) for name, part in value.items()}
        return value.tolist() if isinstance(value, np.ndarray | torch.Tensor) else value

    kind: Any = generators.type_of(generator)
    text = repr(literal(kind.get_state(generator)))
    return base64.b64encode(zlib.compress(text.encode())).decode()


def _decode_into(generator: Any, text: str) -> None:
    stream = zlib.decompressobj()
    unpacked = stream.decompress(base64.b64decode(text), MAX_GENERATOR_BYTES)
    if not stream.eof:
        raise CheckpointError(
            "the checkpoint is damaged: a random generator's state is cut off, or unpacks to more "
            f"than {MAX_GENERATOR_BYTES:,} bytes. Pass an earlier checkpoint as ckpt_path"
        )
    state = ast.literal_eval(unpacked.decode())
    if isinstance(generator, torch.Generator):
        state = torch.tensor(state, dtype=torch.uint8, device="cpu")
    kind: Any = generators.type_of(generator)
    kind.set_state(generator, state)
