"""`hpcai export`: convert a checkpoint to another library's format, or back.

hpcai export runs/gpt --to hf --output gpt-folder            # for AutoModelForCausalLM
hpcai export runs/llama --to hf --dtype bf16 --max-shard-size 5GB --output llama-folder
hpcai export runs/lora --to peft --output adapter            # LoRA's adapters alone, for peft
hpcai export runs/lora --to checkpoint --output runs/merged  # a run that needs no base model
hpcai export runs/digits --to safetensors --output digits.safetensors
hpcai export runs/digits --to torch-state-dict --output digits.pt
hpcai export runs/digits --to onnx --output digits.onnx      # runs without hpcai
hpcai export --from hf gpt-folder --output runs/gpt          # a run's folder, for the registry
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hpcai.checkpoint import finding, privacy, weights
from hpcai.checkpoint.pretrained import config, hub
from hpcai.checkpoint.weights import Weights
from hpcai.comm.launch.launcher import launch
from hpcai.common import files, log
from hpcai.common.arguments import Parser, local_path
from hpcai.common.options import REQUIRED, flag, option, positional
from hpcai.common.text import counted, one_line, parse_bytes
from hpcai.common.xp import DTYPES, Array
from hpcai.data import migration
from hpcai.data.encoding.spec import DataSpec
from hpcai.data.language import text
from hpcai.errors import HpcaiError, UsageError
from hpcai.nn import quantized, untrained
from hpcai.tools.export import gpt2, peft, pretrained, tensors
from hpcai.tools.export.temporary import temporary, temporary_path_for

FORMATS = (
    "checkpoint",
    "hf",
    "hf-gpt2",
    "onnx",
    "onnx-cached",
    "peft",
    "safetensors",
    "torch-state-dict",
)

HF_FORMATS = ("hf", "hf-gpt2")


def _dtype(value: str) -> np.dtype:
    """bf16, f16 or f32"""
    name = value.replace("float", "f").replace("fp", "f")  # as in bfloat16 and fp16
    if name not in ("bf16", "f16", "f32"):
        raise ValueError
    return DTYPES[name]


def _size(value: str) -> int:
    """a size such as 5GB, 500MB or 2GiB"""
    nbytes = parse_bytes(value)
    if nbytes < 1:
        raise ValueError
    return nbytes


@dataclass(frozen=True, kw_only=True)
class ExportOptions:
    """The options of hpcai.export."""

    source: str = positional(
        "a run's folder or a checkpoint; with --from the other library's folder", local_path
    )
    to: str = option(
        "",
        "the format to write; hf: a gpt or a llama for transformers; onnx-cached: a gpt with a "
        "key/value cache",
        choices=FORMATS,
    )
    origin: str = option("", "the format to read", flags=["--from"], choices=HF_FORMATS)
    output: str = option(REQUIRED, "the file or folder to write, which must not exist", local_path)
    dtype: np.dtype | None = option(
        None,
        "with --to hf: store the weights as bf16, f16 or f32 (default: f32, or a pretrained "
        "model's 16 bits if that rounds no weight)",
        _dtype,
    )
    max_shard_size: int | None = option(
        None,
        "with --to hf: split the weights into files of at most this size, such as 5GB, with an "
        "index (default: one file)",
        _size,
        metavar="SIZE",
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command on rank 0, and return the exit code."""
    if launch().rank:
        return 0
    try:
        print(f"written: {_export(arguments)}")
    except (HpcaiError, OSError, MemoryError) as error:
        print(f"hpcai.export: error: {one_line(error)}", file=sys.stderr, flush=True)
        return getattr(error, "exit_code", 1)
    return 0


def _export(arguments: Sequence[str] | None) -> str:
    """Convert the model under a temporary name, rename it, and return the output's path."""
    args = Parser("hpcai.export", __doc__, ExportOptions).parse(arguments)
    output = Path(args.output)
    if bool(args.to) == bool(args.origin):
        raise UsageError("give either --to FORM, with a checkpoint, or --from FORM, with a folder")
    for name in ("dtype", "max_shard_size"):
        if getattr(args, name) is not None and args.to not in HF_FORMATS:
            given = f"--to {args.to}" if args.to else f"--from {args.origin}"
            raise UsageError(f"{flag(name)}: expected --to hf, got {given}; leave out {flag(name)}")
    if os.path.lexists(output):
        raise UsageError(f"--output {output} exists; give a new name, or delete it")
    temporary_path = temporary_path_for(output)
    with temporary(temporary_path):
        if args.origin:
            _import(args.source, temporary_path)
        else:
            _write(args, temporary_path)
            _add_ledger(args.source, args.to, temporary_path)
    files.publish(temporary_path, output)
    return str(output)


def _names(model: Weights) -> dict[str, str]:
    """Return the names of a model's columns and classes as JSON, if it has any.

    Its scales are left out.
    """
    spec = DataSpec.parse(model.encoding or {})
    names = {"columns": spec.inputs, "labels": [*map(str, spec.class_names)]}
    return {key: json.dumps(values) for key, values in names.items() if values}


def _write(args: ExportOptions, path: Path) -> None:
    """Write a checkpoint's model to `path` in the format of --to."""
    checkpoint = args.source
    form = args.to
    if form == "peft":
        peft.write(checkpoint, path)
        return
    # The libraries that write the other formats need the whole model.
    lazily = form in ("checkpoint", *HF_FORMATS, "safetensors")
    model = weights.read(checkpoint, migration.complete_manifest, lazily)
    if form == "checkpoint":
        model.require_unquantized("exported as a checkpoint")
        parent = privacy.parent("export", finding.newest(model.path))
        path.mkdir(parents=True)
        weights.write(model._replace(parents=(*model.parents, parent)), path)
        pretrained.copy_files(model.path, path)
        return
    if form.startswith("onnx"):
        path.touch()  # raises OSError if the file cannot be written, before the work
        tensors.import_optional("onnx")
        from hpcai.tools.export.onnx import file as onnx_file

        path.write_bytes(onnx_file.content(model, cached=form == "onnx-cached"))
        return
    arrays = quantized.dequantize_all(model.arrays, model.described.group)
    parameters = untrained.ParametersWithState(arrays, model.untrained)
    model = model._replace(arrays=untrained.for_file(parameters))
    if form == "safetensors":
        tensors.write_tensors(model.arrays, path, _names(model))
    elif form == "torch-state-dict":
        tensors.write_state_dict(state_dict(model), path)
    else:
        if form == "hf-gpt2":
            gpt2.require(model)
        path.mkdir(parents=True)
        pretrained.write(model, path, args.dtype, args.max_shard_size)


def _add_ledger(checkpoint: str, form: str, path: Path) -> None:
    """Write the model's privacy ledger into an exported folder; warn that a file lacks it."""
    starts = privacy.spent(finding.newest(checkpoint))
    if not starts or form == "checkpoint":  # a checkpoint has them in its manifest
        return
    if path.is_dir():
        (path / privacy.FILE).write_text(json.dumps({"starts": starts}, indent=1))
        return
    steps = counted(sum(start["steps"] for start in starts), "private step")
    message = (
        f"--to {form} drops the privacy ledger of {steps}; a run that starts from this file will "
        "not count them"
    )
    log.warn(message, "hpcai.export")


def _import(source: str, run: Path) -> None:
    """Create a run's folder from a model of transformers, with its tokenizer if it needs one."""
    model = gpt2.read(Path(source), lazily=True)
    folder = hub.folder_of(source) or Path(source)
    if ignored := config.ignored_generation_settings(folder):
        message = f"generation_config.json has {', '.join(ignored)}, which hpcai does not apply"
        log.warn(message, "hpcai.export")
    vocab_size = model.described.inputs.classes
    if not (folder / text.FILE).is_file() and vocab_size != text.BYTES.size:
        raise UsageError(
            f"{source} has {vocab_size:,} tokens but no {text.FILE}: save its tokenizer there too"
        )
    original = finding.newest(source)
    if privacy.spent(original):
        model = model._replace(parents=(*model.parents, privacy.parent("import", original)))
    run.mkdir(parents=True)
    weights.write(model, run)
    pretrained.copy_files(source, run)
    copied_tokenizer = run / text.FILE
    # The tokenizer of bytes, which an export writes, is not needed in a run's folder.
    if (
        vocab_size == text.BYTES.size
        and copied_tokenizer.is_file()
        and copied_tokenizer.read_bytes() == gpt2.bytes_tokenizer()
    ):
        copied_tokenizer.unlink()


def state_dict(weights: Weights) -> dict[str, Array]:
    """Return the parameters as `load_state_dict` of a torch module takes them.

    For a gpt the module is transformers' GPT2LMHeadModel, for a llama its class of transformers.
    Otherwise it has an nn.Linear, nn.Conv2d or nn.GroupNorm with the name of each such layer, and
    its images are (channels, height, width). Parameters of other layers, and of a user's own model,
    are unchanged.
    """
    described = weights.described
    if not described.is_builtin:
        return weights.arrays
    if described.name == "llama":
        converted = pretrained.tensors(weights)
        return {"lm_head.weight": converted["model.embed_tokens.weight"]} | converted
    if described.name == "gpt":
        converted = gpt2.tensors(weights)
        head = converted.get("lm_head.weight", converted["transformer.wte.weight"])
        return converted | {"lm_head.weight": head}
    converted = dict(weights.arrays)
    channels = 0  # the output channels of the previous matrix, if it was a convolution
    for layer in described.build().layers:
        if not layer.matrix:
            continue
        name = f"{layer.name}.{layer.matrix}"
        matrix = converted[name].T if layer.transposed else converted[name]
        outputs = matrix.shape[1]
        if layer.kind == "conv2d":
            kernel = layer.settings["kernel"]
            matrix = matrix.reshape(kernel, kernel, -1, outputs).transpose(3, 2, 0, 1)
            channels = outputs
        elif channels:  # hpcai flattens images pixel by pixel, torch channel by channel
            matrix = matrix.reshape(-1, channels, outputs).transpose(2, 1, 0).reshape(outputs, -1)
            channels = 0
        else:
            matrix = matrix.T
        converted[name] = np.ascontiguousarray(matrix)
    return converted
