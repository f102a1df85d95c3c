"""Which arrays --no-decay spares from weight decay, and the line that tells it."""

from __future__ import annotations

from fnmatch import fnmatchcase

from hpcai.common import choices
from hpcai.common.arena import Slot
from hpcai.common.text import counted, name_list
from hpcai.errors import UsageError
from hpcai.nn import models
from hpcai.nn.models import Model
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.train.settings import TrainingSettings

KINDS = ("norms", "biases", "embeddings")


def _matching(full_model: Model, word: str) -> set[str]:
    """Return the names of the arrays of one of KINDS, or of those that match a pattern.

    Kinds go by names, which tell them in all of hpcai's models; `describe` warns of others.
    """
    names = models.parameters(full_model)
    if word == "norms":
        return {name for name in names if "norm" in name.lower()}
    if word == "biases":
        return {name for name in names if "bias" in name.lower()}
    if word == "embeddings":
        return {name for name in names if "embed" in name.lower()}
    return {name for name in names if fnmatchcase(name, word)}


def spared_names(settings: TrainingSettings, full_model: Model) -> set[str]:
    """Return the names of the arrays without decay. Raises: UsageError for an idle pattern."""
    spared: set[str] = set()
    for word in settings.no_decay:
        matching = _matching(full_model, word)
        if not matching and word not in KINDS:
            raise UsageError(
                f"--no-decay: expected {', '.join(KINDS)} or a pattern of the model's arrays, "
                f"which are {name_list([*models.parameters(full_model)])}; got {word}"
            )
        spared |= matching
    return spared


def spared_slots(settings: TrainingSettings, model: Model, full_model: Model) -> list[Slot]:
    """Return the slots without decay in the layout of `model`, a part of `full_model`."""
    if not settings.no_decay:
        return []
    spared = spared_names(settings, full_model)
    pieces = zip(model.layout.slots, models.pieces(model, full_model), strict=True)
    return [slot for slot, (name, *_) in pieces if name in spared]


def describe(settings: TrainingSettings, full_model: Model) -> str:
    """Return a line that says what the run decays; "" if it decays nothing and spares nothing."""
    if settings.own_optimizer:
        return ""
    decay = choices.values(OPTIMIZERS[settings.optimizer], settings)["weight_decay"]
    if not decay:
        idle = "--no-decay does nothing without --weight-decay, so you can remove it"
        return idle if settings.no_decay else ""
    names = list(models.parameters(full_model))
    spared = spared_names(settings, full_model)
    if not settings.no_decay:
        return (
            f"weight decay {decay:g} applies to all {counted(len(names), 'array')}; to spare some, "
            "add --no-decay norms,biases"
        )
    listed = name_list([name for name in names if name in spared]) if spared else "none"
    line = (
        f"weight decay {decay:g} applies to {len(names) - len(spared):,} of "
        f"{counted(len(names), 'array')}; --no-decay spares {listed}"
    )
    known = spared | _matching(full_model, "biases")
    shapes = {slot.name: slot.shape for slot in full_model.layout.slots}
    vectors = [name for name in shapes if len(shapes[name]) == 1 and name not in known]
    if settings.own_model and "norms" in settings.no_decay and vectors:
        line += (
            ". It knows norms only by their names, so these vectors decay; add them if they are "
            f"norms: {name_list(vectors)}"
        )
    return line
