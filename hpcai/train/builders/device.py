"""Choose the device that --device names, and move the data to it."""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np

from hpcai.comm import Communicator, votes
from hpcai.comm.launch import visible_gpus
from hpcai.common import environment, log
from hpcai.common.xp import to_library
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn.models import Model
from hpcai.ops.gpu import device
from hpcai.train.options.compatibility import cpu_only_options
from hpcai.train.settings import TrainingSettings

FREE_TO_DATA_RATIO = 4
"""The data set is kept on the device if the free memory is this many times its size.

Otherwise each batch is copied there.
"""

CUDNN_KINDS = {"attention": "attention", "grouped_attention": "attention", "conv2d": "convolutions"}
"""For the kinds of layers that cuDNN can take, their kinds of work in ops/gpu/cudnn.py."""

ARRAYS = (
    "x_train",
    "y_train",
    "x_test",
    "y_test",
    "x_validation",
    "y_validation",
    "sample_weights",
)


def library(settings: TrainingSettings, comm: Communicator, gpu: int | None = None) -> Any:
    """Select this rank's device, and return its array library, numpy or cupy. Collective.

    With --device auto, all ranks take numpy if any rank has no GPU: GPUs and CPUs round
    differently, so the replicas would drift apart.

    Args:
        gpu: the index of this rank's GPU; None to assign a node's visible GPUs round-robin, unless
            the program has chosen.
    Raises: UsageError, on all ranks alike, if --device cuda is not possible on some rank.
    """
    if settings.device == "cpu":
        return np
    if cpu_only := cpu_only_options(settings):
        return _fall_back_to_cpu(comm, f"{cpu_only} does not run on GPUs", f"omit {cpu_only}")
    xp = np
    problem = ""
    if gpu is None:
        node = comm.split_by_node()
        chosen = device.current_gpu()
        gpu = chosen if votes.any_true(node, chosen) else node.rank
    try:
        xp = device.gpu(gpu)
        visible_gpus.warn_of_late_variables()  # the files of a user's model are imported later
        formats = settings.dtype, settings.pulls, settings.compress, settings.compress_layers
        if "bf16" in str(formats):
            problem = device.bf16_problem()
    except UsageError as error:
        problem = str(error)
    failure = votes.first(comm, (comm.rank, problem) if problem else None)
    if failure is None:
        return xp
    rank, reason = failure
    where = "" if votes.all_true(comm, problem) else f" on rank {rank}"
    if settings.device != "cuda":
        cure = "check the installation with `hpcai doctor` on a GPU node"
        return _fall_back_to_cpu(comm, f"no GPU{where}: {reason}", cure)
    raise UsageError(f"--device cuda{where}: {reason}; to train on the CPU, use --device cpu")


def choose_cudnn(settings: TrainingSettings, model: Model, comm: Communicator, xp: Any) -> None:
    """Give cuDNN the model's attention and convolutions, if all ranks' trials pass. Collective."""
    from hpcai.ops.gpu import cudnn, cudnn_trial

    say = log.notice_once if comm.rank == 0 else lambda message: None
    cudnn.use.kinds = ()
    cudnn.use.on_refusal = lambda refusal: say(
        f"{refusal}, so hpcai's slower kernel runs for this shape. Results stay correct. For "
        "cuDNN, try head sizes and channel counts that are multiples of 8."
    )
    if not settings.is_half or votes.any_true(comm, environment.value_of("CUDNN") == "0"):
        return
    trusted = []
    for kind in sorted({CUDNN_KINDS[one.kind] for one in model.layers if one.kind in CUDNN_KINDS}):
        problem = cudnn_trial.problem(kind, xp, settings.storage_dtype)
        if failure := votes.first(comm, (comm.rank, problem) if problem else None):
            rank, reason = failure
            say(
                f"no cuDNN for the {kind}, so hpcai's slower kernels run: on rank {rank} {reason}. "
                "Results stay correct. To test cuDNN after a fix, run `hpcai doctor --kernels`."
            )
        else:
            say(
                f"cuDNN has passed its trial against hpcai's kernels, and computes the {kind}. No "
                "action is needed; HPCAI_CUDNN=0 turns cuDNN off."
            )
            trusted.append(kind)
    cudnn.use.kinds = trusted


def _fall_back_to_cpu(comm: Communicator, reason: str, cure: str) -> Any:
    if comm.rank == 0:
        log.notice(
            f"--device auto takes the CPU: {reason}. If the CPU is fast enough, no action is "
            f"needed. To train on GPUs, {cure}."
        )
    return np


def gpu_after_failure(settings: TrainingSettings, comm: Communicator, joins: bool) -> int | None:
    """Return the number of this rank's GPU on a changed set of ranks; None on CPUs. Collective.

    A survivor keeps the GPU that holds its state. A rank that `joins` keeps its own if that is
    free, and else takes the first free one. Survivors come first in `comm`.
    """
    if settings.device == "cpu":
        return None
    node = comm.split_by_node()
    assigned = list[int]()
    for current_gpu, is_new in node.allgather_object((device.current_gpu(), joins)):
        first_free = next(number for number in itertools.count() if number not in assigned)
        assigned.append(first_free if is_new and current_gpu in assigned else current_gpu)
    return assigned[node.rank]


def library_of(name: str) -> Any:
    """Return cupy for --device cuda, else numpy.

    Not collective: `library` has chosen this rank's GPU.
    """
    return device.import_cupy() if name == "cuda" else np


def to_device(dataset: Dataset, xp: Any) -> Dataset:
    """Return the data set with its arrays on the device of `xp`, if they fit; else unchanged.

    Packed windows stay on the host, which derives their spans while it prefetches a batch.
    """
    if xp is np or not dataset.source().in_memory or dataset.is_packed:
        return dataset
    arrays = arrays_of(dataset)
    nbytes = sum(array.nbytes for array in arrays.values())
    if FREE_TO_DATA_RATIO * nbytes > device.free_bytes(xp):
        return dataset
    on_device: dict[str, Any] = {name: to_library(array, xp) for name, array in arrays.items()}
    return dataset._replace(**on_device)


def arrays_of(dataset: Dataset) -> dict[str, Any]:
    """Return the data set's array fields by name, without those that are None."""
    return {name: getattr(dataset, name) for name in ARRAYS if getattr(dataset, name) is not None}
