"""The settings of each MPI that rivals.py and layouts.py try, as variables of the environment."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

MPIS = ("openmpi", "mpich", "intel")

TUNED = {
    "allreduce": range(1, 7),
    "reduce_scatter_block": range(1, 5),
    "allgather": range(1, 8),
    "bcast": range(1, 10),
    "alltoall": range(1, 6),
}
"""The numbers of Open MPI's algorithms in its component `tuned`."""

INTEL = {
    "allreduce": (1, 2, 7, 8, 10, 11),
    "reduce_scatter_block": (1, 2, 3),
    "allgather": (1, 2, 3, 4),
    "bcast": (1, 2, 3, 8),
    "alltoall": (1, 2, 3, 4),
}
"""The numbers of Intel MPI's algorithms that suit one node."""

THEIRS = {"reduce_scatter": "reduce_scatter_block", "broadcast": "bcast"}
"""MPI's names of collectives, where they are other ones."""


YIELDS = {"OMPI_MCA_mpi_yield_when_idle": "1"}
"""Without it Open MPI's polling keeps the kernel from the core on which it handles packets: 1 MiB
took twenty times as long.
"""

FORCED = YIELDS | {"OMPI_MCA_coll_han_priority": "0", "OMPI_MCA_coll_tuned_use_dynamic_rules": "1"}

BETWEEN_HOSTS = {
    "openmpi": {
        "yields": YIELDS,
        **{
            f"yields, tuned {n}": FORCED | {"OMPI_MCA_coll_tuned_allreduce_algorithm": str(n)}
            for n in (3, 4, 6)
        },
        "yields, eager": YIELDS
        | {f"OMPI_MCA_btl_tcp_{name}": str(4 << 20) for name in ("eager_limit", "max_send_size")},
        "default": {},
    },
    "mpich": {
        "default": {},
        **{
            name: {"MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM": name}
            for name in ("reduce_scatter_allgather", "ring")
        },
        "eager": {"UCX_RNDV_THRESH": "inf"},
    },
}
"""The settings of all-reduces over TCP, by MPI and name."""


def _algorithms(variable: str, *values: object) -> dict[str, str]:
    """Return the variables that choose an all-reduce, a reduce-scatter and an all-gather."""
    calls = ("allreduce", "reduce_scatter_block", "allgather")
    names = [variable.format(call=call, CALL=call.upper()) for call in calls]
    return dict(zip(names, map(str, values), strict=True))


_TUNED = "OMPI_MCA_coll_tuned_{call}_algorithm"
_MPICH = "MPIR_CVAR_{CALL}_INTRA_ALGORITHM"
_NO_DEVICE = {"MPIR_CVAR_DEVICE_COLLECTIVES": "none", "MPIR_CVAR_COLLECTIVE_FALLBACK": "silent"}
_INTEL = "I_MPI_ADJUST_{CALL}"

ON_FULL_HOSTS = {
    "openmpi": {
        "default": {},
        "no han": FORCED,
        "tuned 4, 3, 4": FORCED | _algorithms(_TUNED, 4, 3, 4),
        "tuned 6, 4, 5": FORCED | _algorithms(_TUNED, 6, 4, 5),
    },
    "mpich": {
        "default": {},
        "ring, pairwise, ring": _NO_DEVICE | _algorithms(_MPICH, "ring", "pairwise", "ring"),
        "smp, noncommutative, doubling": _NO_DEVICE
        | _algorithms(_MPICH, "smp", "noncommutative", "recursive_doubling"),
    },
    "intel": {
        "default": {},
        "adjust 8, 2, 3": _algorithms(_INTEL, 8, 2, 3),
        "adjust 2, 1, 1": _algorithms(_INTEL, 2, 1, 1),
        "adjust 4, 4, 4": _algorithms(_INTEL, 4, 4, 4),
    },
}
"""The settings for hosts of several ranks, by MPI and name. The default comes first."""


_POINT_TO_POINT = {"I_MPI_FABRICS": "shm", "I_MPI_COLL_INTRANODE": "pt2pt"}

ONLY_MESSAGES = {
    "openmpi": {
        "no han": {"OMPI_MCA_coll_han_priority": "0"},
        **{
            f"tuned {n}": FORCED
            | {"OMPI_MCA_mpi_yield_when_idle": "0", _TUNED.format(call="allreduce"): str(n)}
            for n in TUNED["allreduce"]
        },
    },
    "mpich": {
        f"{name}, cma {cma}": _NO_DEVICE
        | {_MPICH.format(CALL="ALLREDUCE"): name, "MPIR_CVAR_CH4_CMA_ENABLE": cma}
        for name in ("recursive_doubling", "reduce_scatter_allgather", "ring")
        for cma in "01"
    },
    "intel": {
        "pt2pt": _POINT_TO_POINT,
        **{
            f"pt2pt, {n}": _POINT_TO_POINT | {"I_MPI_ADJUST_ALLREDUCE": str(n)}
            for n in (1, 2, 7, 8)
        },
    },
}
"""The settings of all-reduces on one node that never sum in shared memory, by MPI and name.

A real fabric offers no others.
"""


class Side(NamedTuple):
    """An MPI with its settings, as variables of the environment."""

    mpi: str
    setting: str
    variables: dict[str, str]


def settings(mpi: str, collective: str, link: str, only_messages: bool = False) -> Iterator[Side]:
    """Yield the settings of an MPI that are tried."""
    if link or only_messages:
        by_mpi = BETWEEN_HOSTS if link else ONLY_MESSAGES
        yield from (Side(mpi, name, variables) for name, variables in by_mpi[mpi].items())
        return
    theirs = THEIRS.get(collective, collective)
    if mpi == "openmpi":
        yield Side(mpi, "default", {})
        yield Side(mpi, "no han", {"OMPI_MCA_coll_han_priority": "0"})
        yield Side(
            mpi, "sm", {"OMPI_MCA_coll_han_priority": "0", "OMPI_MCA_coll_sm_priority": "90"}
        )
        forced = {"OMPI_MCA_coll_han_priority": "0", "OMPI_MCA_coll_tuned_use_dynamic_rules": "1"}
        for number in TUNED[theirs]:
            yield Side(
                mpi,
                f"tuned {number}",
                forced | {f"OMPI_MCA_coll_tuned_{theirs}_algorithm": str(number)},
            )
    elif mpi == "mpich":
        yield Side(mpi, "default", {})
        yield Side(mpi, "cma", {"MPIR_CVAR_CH4_CMA_ENABLE": "1"})
        if theirs in ("allreduce", "bcast"):
            shared = {f"MPIR_CVAR_{theirs.upper()}_POSIX_INTRA_ALGORITHM": "release_gather"}
            more = {"MPIR_CVAR_COLL_SHM_LIMIT_PER_NODE": "1048576"}
            yield Side(mpi, "release_gather", shared | more)
            cells = {
                f"MPIR_CVAR_{name}_INTRANODE_BUFFER_TOTAL_SIZE": "1048576"
                for name in ("BCAST", "REDUCE")
            }
            yield Side(mpi, "release_gather, 1 MiB", shared | more | cells)
    else:
        yield Side(mpi, "shm", {"I_MPI_FABRICS": "shm"})
        yield Side(mpi, "shm, pt2pt", _POINT_TO_POINT)
        for number in INTEL[theirs]:
            yield Side(
                mpi,
                f"shm, {number}",
                {"I_MPI_FABRICS": "shm", f"I_MPI_ADJUST_{theirs.upper()}": str(number)},
            )
