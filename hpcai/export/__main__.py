"""`python -m hpcai.export`: a checkpoint in the form of another library, or the other way.

python -m hpcai.export runs/gpt --to hf-gpt2 --output gpt-folder       # transformers' AutoModelForCausalLM loads it
python -m hpcai.export runs/digits --to safetensors --output digits.safetensors
python -m hpcai.export runs/digits --to torch-state-dict --output digits.pt
python -m hpcai.export runs/digits --to onnx --output digits.onnx          # onnxruntime and others compute it without hpcai
python -m hpcai.export --from hf-gpt2 gpt-folder --output runs/gpt     # a run's folder, from which hpcai.serve answers
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from hpcai.checkpoint import finding, weights
from hpcai.comm.launch.launcher import launch
from hpcai.core.arguments import Parser, local_path
from hpcai.core.text import one_line
from hpcai.data import older, text
from hpcai.errors import HpcaiError, UsageError
from hpcai.export import gpt2, tensors, torch_layers
from hpcai.nn import quantised

FORMS = ("hf-gpt2", "onnx", "onnx-cached", "safetensors", "torch-state-dict")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command with these arguments (default: those of the command line); return the exit code. One rank does it all."""
    if launch().rank:
        return 0
    try:
        print(f"written: {_export(arguments)}")
    except (HpcaiError, OSError, MemoryError) as error:
        print(f"hpcai.export: error: {one_line(error)}", file=sys.stderr, flush=True)
        return getattr(error, "exit_code", 1)
    return 0


def _export(arguments: Sequence[str] | None) -> str:
    parser = Parser("hpcai.export", __doc__)
    parser.add_argument("source", type=local_path, help="a run's folder or a checkpoint; with --from the other library's folder")
    parser.add_argument("--to", choices=FORMS, help="the form to write; onnx-cached: a gpt that keeps keys and values")
    parser.add_argument("--from", dest="origin", choices=("hf-gpt2",), help="the form to read")
    parser.add_argument("--output", type=local_path, required=True, help="the file or folder to write, which must not exist")
    chosen = parser.parse_args(arguments)
    output = Path(chosen.output)
    if bool(chosen.to) == bool(chosen.origin):
        raise UsageError("give either --to FORM, with a checkpoint, or --from FORM, with a folder")
    if output.exists():
        raise UsageError(f"--output {output} exists; give a new name, or delete it")
    unfinished = output.with_name(f".{output.name}-{os.getpid()}")
    try:
        _bring(Path(chosen.source), unfinished) if chosen.origin else _write(chosen.source, chosen.to, unfinished)
        unfinished.rename(output)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
        if unfinished.is_file():
            unfinished.unlink()
    return str(output)


def _write(checkpoint: str, form: str, path: Path) -> None:
    found = weights.read(checkpoint, older.completed)
    if form.startswith("onnx"):
        path.touch()  # raises OSError if the file cannot be written, before the work
        tensors.needed("onnx")
        from hpcai.export.onnx import file as onnx_file

        path.write_bytes(onnx_file.content(found, cached=form == "onnx-cached"))
        return
    found = found._replace(arrays=quantised.real_arrays(found.arrays, found.identity.get("group", 0)))
    if form == "safetensors":
        tensors.write_tensors(found.arrays, path)
    elif form == "torch-state-dict":
        tensors.write_state_dict(torch_layers.state_dict(found), path)
    else:
        path.mkdir(parents=True)
        file = finding.find_file(found.path, text.FILE)
        gpt2.write(found, path, file.read_bytes() if file else None)


def _bring(folder: Path, run: Path) -> None:
    """Make a run's folder with a checkpoint, and the tokenizer if tokens are not bytes."""
    found, tokenizer = gpt2.read(folder), folder / text.FILE
    if left := gpt2.not_applied(folder):
        said = f"generation_config.json has {', '.join(left)}, which hpcai does not apply"
        print(f"hpcai.export: warning: {said}", file=sys.stderr, flush=True)
    run.mkdir(parents=True)
    weights.write(found, run)
    if tokenizer.is_file() and tokenizer.read_bytes() != gpt2.bytes_tokenizer():
        shutil.copyfile(tokenizer, run / text.FILE)
    elif not tokenizer.is_file() and found.inputs["classes"] != text.BYTES.size:
        raise UsageError(f"{folder} has {found.inputs['classes']:,} tokens but no {text.FILE}: save its tokenizer there too")


if __name__ == "__main__":
    sys.exit(main())
