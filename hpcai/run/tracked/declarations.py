"""How state is spread over the ranks: replicated, unless declared `sharded` or `per_rank`.

Only the program knows whether values that differ between ranks are a bug, parts of one array, or
each rank's own. A checkpoint must know too, to resume on another number of ranks.
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

from hpcai.common.arguments import integer, one_of, require

MergeRule = Literal["sum", "mean", "max", "min", "first", "reset"]

MAX_DIMS = 64
"""numpy's limit on the dimensions of an array, and so on a sharded axis."""


class Declaration(NamedTuple):
    """How the state of one name is spread.

    Attributes:
        spread: "a reducer" is the per-rank state of a GradientReducer, which merges it by itself.
            Checkpoints store these strings, and messages print them.
        axis: the axis along which sharded state is split.
        merge: the rule by which per-rank state goes to another number of ranks.
    """

    spread: Literal["replicated", "sharded", "per rank", "a reducer"] = "replicated"
    axis: int | None = None
    merge: MergeRule | None = None

    @property
    def is_own(self) -> bool:
        """Whether each rank has a full value of its own, which is not compared between ranks."""
        return self.spread in ("per rank", "a reducer")


class Declared:
    """A value with its declaration, for `Run.track`."""

    __slots__ = ("declaration", "value")

    def __init__(self, value: Any, declaration: Declaration):
        self.value = value
        self.declaration = declaration

    def __repr__(self) -> str:
        return f"<{type(self.value).__name__}, {self.declaration.spread}, for Run.track>"


def is_sharded_object(value: Any) -> bool:
    """Return whether an object is sharded without a declaration.

    The `state_dict` of such an object has this rank's parts along `sharded_axis`, among the ranks
    of `comm`. So hpcai's embedding tables can be tracked without this package importing them.
    """
    # Not `hasattr`, since the `__getattr__` of some objects answers every name.
    return {"sharded_axis", "comm"} <= {*dir(value)}


def sharded(value: Any, axis: int = 0) -> Declared:
    """Declare for `Run.track` that each rank has a part of an array.

    The parts follow each other in the order of the ranks.

    Parts may be uneven or empty. At a resume each rank gives an array of the length that it wants
    then, on any number of ranks; the lengths must have the same sum as in the checkpoint.

    Args:
        value: an array, or a pytree of arrays. Its numbers, texts and arrays without dimensions are
            replicated.
        axis: the axis along which the arrays are split.
    Raises: UsageError.
    """
    require(axis=(axis, integer(-MAX_DIMS, MAX_DIMS - 1)))
    # A checkpoint stores the axis as JSON, which takes no integer of numpy.
    return Declared(value, Declaration("sharded", axis=int(axis)))


def per_rank(value: Any, merge: MergeRule | None = None) -> Declared:
    """Declare for `Run.track` that each rank has a value of its own.

    On the same number of ranks each gets its value back.

    Arrays that are equal on all ranks, such as the weights beside the buffers of a BatchNorm, are
    stored once.

    Args:
        value: anything that `Run.track` takes.
        merge: what a resume on another number of ranks does with each number and each element of an
            array. "sum": the values are spread over the new ranks, so that their total stays.
            "mean", "max", "min": all ranks get that of the former ranks. "first": all ranks get the
            value of the former rank 0. "reset": the value stays as the program has made it. None:
            such a resume is refused, unless the value has only random generators. Under every rule,
            random generators and JAX's typed keys then get a new seed for each rank.
    Raises: UsageError.
    """
    require(merge=(merge, one_of(None, "sum", "mean", "max", "min", "first", "reset")))
    return Declared(value, Declaration("per rank", merge=merge))
