"""Makes the GPUs that a job reserves and the device that it computes on agree.

`hpcai.submit` does this before it queues a job. The job does it again, for scripts that were
submitted by hand and for variables of site.sh.

A reserved GPU that stays idle is paid for in vain, and an unreserved one may be another job's.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from hpcai.common.commands import module_of

MODULES = ("hpcai.train", "hpcai.bench")
"""The programs that take --device and use one GPU per rank. Of other programs nothing is known."""

CORES_PER_GPU = 4
"""One core launches kernels, two poll for hpcai and for NCCL, and one loads data."""

ONE_CORE_NOTICE = (
    "warning: a rank with a GPU keeps three threads busy, but has one core; submit with "
    f"--cpus-per-rank {CORES_PER_GPU} or more"
)


class Reservation(NamedTuple):
    """The GPUs that a job asks for."""

    per_rank: float = 0.0
    source: str = ""
    """The request in the user's words; empty if there is none."""
    whole_nodes: bool = False
    """Whether the job has whole nodes, whose GPUs it may use without a request."""
    present: bool = False
    """Whether the job is known to have got GPUs without a request."""


def total(counts: str) -> int:
    """Return the number of GPUs in Slurm's list of [TYPE:]COUNT.

    An entry without a count is one GPU.

    >>> total("4"), total("a100:2,v100:1"), total("gpu:a100")
    (4, 3, 1)
    """
    last_fields = [re.split("[:=]", entry)[-1] for entry in counts.split(",")]
    return sum(int(field) if re.fullmatch("[0-9]{1,9}", field) else 1 for field in last_fields)


def for_each_rank(option: str, value: str, ranks_per_node: int, ranks: int) -> float | None:
    """Return the GPUs that an option of sbatch reserves for each rank; None if it names none.

    >>> for_each_rank("tres-per-task", "cpu=2,gres/gpu:a100=2", 4, 8)
    2.0
    >>> for_each_rank("gres", "gpu:2", 4, 8), for_each_rank("gres", "nvme:100", 4, 8)
    (0.5, None)
    """
    sharing_ranks = {
        "gpus": ranks,
        "gpus-per-node": ranks_per_node,
        "gpus-per-socket": ranks_per_node,  # the number of sockets is not known, so one is assumed
        "gpus-per-task": 1,
        "gres": ranks_per_node,
        "tres-per-task": 1,
    }
    # This option counts ranks for each GPU, the inverse of the others.
    if option == "ntasks-per-gpu":
        # A count of 0 is left for sbatch to refuse.
        return 1 / max(1, total(value))
    if option not in sharing_ranks:
        return None
    # --gres=none is a request for no GPUs, which differs from no request.
    if value == "none":
        return 0
    # --gres says gpu, and --tres-per-task gres/gpu or gres:gpu. Both may list other resources too.
    if not option.startswith("gpus"):
        value = ",".join(re.findall(r"(?:^|,)(?:gres[/:])?(gpu\b[^,]*)", value))
    return total(value) / sharing_ranks[option] if value else None


def takes_device(command: Sequence[str]) -> bool:
    """Return whether --device decides where the command computes.

    It does for MODULES, unless the user's own model, which may choose a device itself, is trained.
    """
    module, _ = module_of(command)
    if module not in MODULES:
        return False
    given = _given_options(command)
    # A user who gives --device shows that it applies, even to a model of their own.
    if "device" in given or "model" not in given:
        return True
    # Imported late, since this runs at the start of every allocation, and most do not need it.
    from hpcai.train.options import own_name

    return not own_name.is_own(given["model"])


def given_device(command: Sequence[str]) -> str | None:
    """Return the device that a flag, a variable or a file of options names; None if none does.

    None differs from "cpu": a default may be changed to use reserved GPUs, a user's choice may not.
    """
    return _given_options(command).get("device")


def _given_options(command: Sequence[str]) -> dict[str, Any]:
    """Return at least the given device and model by name.

    The words are scanned by hand, and the trainer's parser is imported only for a file of options,
    since this runs at the start of every allocation.

    Raises: UsageError for invalid options of training.
    """
    module, words = module_of(command)
    given: dict[str, str] = {}
    # These variables are the trainer's. They are read first, so that flags override them.
    if module == "hpcai.train":
        variables = {
            name: os.environ.get(f"HPCAI_{name.upper()}") for name in ("config", "device", "model")
        }
        given = {name: value for name, value in variables.items() if value}
    for word, following in zip(words, [*words[1:], ""], strict=False):
        name, equals, value = word.partition("=")
        if name in ("--config", "--device", "--model"):
            given[name.removeprefix("--")] = value if equals else following
    # Only a file of options can name a device that the scan has missed, and only the trainer reads
    # one.
    if module != "hpcai.train" or "config" not in given:
        return given

    # Here, since most jobs can do without the import of numpy.
    from hpcai.train.options import parser
    from hpcai.train.options.options import Options

    # A command such as --help computes on no device.
    if parser.only_prints(words):
        return {}
    values, _ = parser.collect(Options, words, given)
    return values


def device_flags(device: str | None, reservation: Reservation) -> list[str]:
    """Return the flags with which a program uses the reserved GPUs, and no others.

    >>> device_flags(None, Reservation(1, "--gres=gpu:4")), device_flags("auto", Reservation())
    (['--device', 'cuda'], ['--device', 'cpu'])
    """
    # The user's choice stands; `warnings` tells if it contradicts the reservation.
    if device in ("cpu", "cuda"):
        return []
    if reservation.per_rank:
        return ["--device", "cuda"]  # auto could leave the GPUs idle
    # On a shared node, auto could take a GPU that the job has not reserved.
    return ["--device", "cpu"] if device == "auto" and not reservation.whole_nodes else []


def warnings(device: str | None, reservation: Reservation) -> Iterator[str]:
    """Yield a warning if GPUs stay idle, or are used without a reservation."""
    if reservation.per_rank and device == "cpu":
        yield f"warning: {reservation.source} reserves GPUs, which stay idle with --device cpu"
    elif reservation.per_rank > 1:
        yield (
            f"warning: {reservation.source} reserves {reservation.per_rank:g} GPUs per rank, but a "
            "rank uses one and the others stay idle; start more ranks per node, or reserve fewer"
        )
    # Not for auto, which takes the GPUs of a whole node by itself.
    elif reservation.present and device in (None, "cpu"):
        yield "warning: the job's nodes have GPUs, which stay idle without --device cuda"
    # Whole nodes bring their GPUs without a request.
    elif device == "cuda" and not reservation.per_rank and not reservation.whole_nodes:
        yield (
            "warning: expected a job with GPUs for --device cuda, got "
            f"{reservation.source or 'one without'}; reserve one GPU per rank, or whole nodes"
        )
