"""Why options do not go with parameter servers or with Hogwild!."""

from __future__ import annotations

from typing import Any

from hpcai.core.text import counted
from hpcai.nn.table import SPARSE
from hpcai.optim.table import OPTIMIZERS
from hpcai.reduce.named import codec_by_name

BY_ELEMENT = ("sgd", "momentum", "nesterov", "adam", "adamw")
"""The optimizers that update each element by itself, so that servers can divide the arrays anywhere."""


def servers(options: Any, axes: Any) -> str:
    """Return why these options do not go with parameter servers, or ""."""
    said, count = f"--strategy {options.strategy}", counted(options.servers, "server")
    refused = [
        (
            axes is not None and (axes.tp > 1 or axes.pp > 1),
            f"{said} is for whole models on each worker; leave tp and pp out of --mesh",
        ),
        (
            axes is not None and axes.dp <= options.servers,
            f"{said} with {count} needs workers too: start {options.servers + 1} ranks at least, not "
            f"{0 if axes is None else axes.dp}, or give fewer --servers",
        ),
        (options.zero > 0, f"{said} divides optimizer state among the servers already; leave --zero {options.zero} out"),
        (
            options.optimizer in OPTIMIZERS and options.optimizer not in BY_ELEMENT,
            f"--optimizer {options.optimizer} needs whole arrays, which servers divide; take {', '.join(BY_ELEMENT)}",
        ),
        (options.dtype not in ("f32", "f64"), f"{said} works on f32 and f64; leave --dtype {options.dtype} out"),
        (
            options.pulls != "exact" and (options.strategy in ("ps", "ps:sync") or options.dtype != "f32"),
            f"--pulls {options.pulls} rounds f32 for workers of ps:async and ps:ssp:S; leave it out with {said} --dtype "
            f"{options.dtype}",
        ),
        (options.device != "cpu", f"{said} keeps parameters in the host's memory; leave --device {options.device} out"),
        (
            options.compress != "none" and codec_by_name(options.compress) is None,
            f"--compress {options.compress} is for sums over all ranks; {said} takes int8, int4, topk:0.01 and other codecs",
        ),
        (bool(options.compress_layers), f"{said} compresses all arrays alike; leave --compress-layers out"),
        (options.compress_warmup_steps > 0, f"{said} compresses from the first step on; leave --compress-warmup-steps out"),
        (options.find_lr, f"--find-lr looks for a rate with all ranks; leave {said} out meanwhile"),
        (
            options.elastic != "never" and options.compress != "none",
            f"{said} with --elastic would lose what workers still owe; leave --compress {options.compress} out",
        ),
    ]
    return next((why for wrong, why in refused if wrong), "")


def passing(options: Any, axes: Any) -> str:
    """Return why these options do not go with --strategy gossip:async, or ""."""
    said = "--strategy gossip:async"
    refused = [
        (
            axes is not None and (axes.tp > 1 or axes.pp > 1),
            f"{said} is for whole models; leave tp and pp out of --mesh",
        ),
        (options.compress != "none", f"{said} sends parameters whole; leave --compress {options.compress} out"),
        (
            options.elastic != "never",
            f"{said} does not go on without failed ranks; leave --elastic out, and continue with --resume auto",
        ),
    ]
    return next((why for wrong, why in refused if wrong), "")


def hogwild(options: Any, axes: Any) -> str:
    """Return why these options do not go with --strategy hogwild, or ""."""
    said = "--strategy hogwild"
    given = {
        "--momentum": options.momentum,
        "--weight-decay": options.weight_decay,
        "--clip-norm": options.clip_norm,
        "--class-weights": options.class_weights is not None,
        "--zero": options.zero,
        "--compress": options.compress != "none",
        "--find-lr": options.find_lr,
        "--elastic": options.elastic != "never",
        "--trace-file": options.trace_file,
    }
    refused = [
        (
            options.model not in SPARSE,
            f"{said} is for models whose steps touch few parameters, {' and '.join(SPARSE)} on --data svmlight:PATH; with "
            f"--model {options.model} ranks would overwrite each other's changes",
        ),
        (options.optimizer != "sgd", f"{said} makes plain steps, one for each sample; give --optimizer sgd"),
        (axes is not None and (axes.tp > 1 or axes.pp > 1), f"{said} is for whole models; leave tp and pp out of --mesh"),
        (options.dtype not in ("f32", "f64"), f"{said} works on f32 and f64; leave --dtype {options.dtype} out"),
        (options.device != "cpu", f"{said} works in the host's memory; leave --device {options.device} out"),
        *((bool(value), f"{said} makes a step for each sample by itself; leave {name} out") for name, value in given.items()),
    ]
    return next((why for wrong, why in refused if wrong), "")
