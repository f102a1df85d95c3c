"""Whether a runtime gives the answers of hpcai for a file of ONNX. The package onnxruntime is used here alone."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib.util import find_spec

import numpy as np

from hpcai.core.xp import Array
from hpcai.data.preprocessing import encoded
from hpcai.errors import CheckpointError
from hpcai.export.onnx import graph
from hpcai.export.onnx.samples import Encoding
from hpcai.inference.columns import input_reader
from hpcai.inference.model import Restored
from hpcai.inference.scores import scores
from hpcai.ops.reference.sparse import packed

ROWS = (1, 7)
"""Sizes of the batches that are compared."""

CLOSE = {"f32": 1e-5, "f64": 1e-5, "f16": 1e-2, "bf16": 1e-1, "int4": 1e-4, "int8": 1 / 32}
"""The limit for the difference, in parts of the largest score. A model of 16 bits rounds each layer's output here, ONNX none.
With weights of 4 bits inputs are rounded to 16 bits here. With levels of 8 bits, an input between two of them may become either;
the limit is four of 256 steps over the range of scores.
"""

EXACT = ("session.x64quantprecision", "session.qdq_matmulnbits_accuracy_level")
"""Options of onnxruntime with which products of 8 bits are not cut to 16 by AVX2, and inputs of weights of 4 bits stay f32."""

Arrays = Mapping[str, Array]
Run = Callable[[Arrays], Arrays]
"""Computes a file: from inputs by name to outputs by name."""


def require(content: bytes, restored: Restored, nothing: Callable[[int], Arrays] | None = None) -> None:
    """Compare the answers for random samples, by onnxruntime if it is installed, else by ONNX's own evaluator.

    nothing(rows): returns the keys and values of no tokens, for a gpt that takes them. Raises: CheckpointError if answers differ.
    """
    run, rng = runner(content), np.random.default_rng(0)
    encoding, most = restored.encoding, CLOSE[restored.identity.get("quantized", restored.identity["dtype"])]
    for rows in ROWS:
        if encoding["context"]:
            tokens = rng.integers(0, encoding["classes"], (rows, encoding["context"]))
            found = _in_two_parts(run, tokens, nothing(rows)) if nothing else run({"input_ids": tokens})["logits"]
            wanted = scores(restored, tokens).reshape(found.shape)
        else:
            feeds = example(encoding, rows, rng)
            found, wanted = answer(encoding, run(feeds)), scores(restored, samples(encoding, feeds))
        off = np.abs(found - wanted).max() / np.abs(wanted).max()
        if not off <= most:
            raise CheckpointError(
                f"{restored.path}: its answers in ONNX differ from hpcai's by {off:.1e} of the largest one, where {most:.0e} is "
                "the limit; nothing is written. Please report this model"
            )


def runner(content: bytes, threads: int = 0) -> Run:
    """Return what computes a file, on so many threads; 0: as many as the runtime likes."""
    if find_spec("onnxruntime") is None:
        evaluator = graph.reference(content)
        return lambda feeds: dict(zip(evaluator.output_names, evaluator.run(None, dict(feeds)), strict=True))
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = threads
    for name in EXACT:
        options.add_session_config_entry(name, "1")
    session = onnxruntime.InferenceSession(content, options, providers=["CPUExecutionProvider"])
    names = [one.name for one in session.get_outputs()]
    return lambda feeds: dict(zip(names, session.run(names, dict(feeds)), strict=True))


def example(encoding: Encoding, rows: int, rng: np.random.Generator) -> dict[str, Array]:
    """Return random samples like those of training, as a file takes them."""
    if encoding["features"]:
        return {
            "features": rng.integers(0, encoding["features"], (rows, 5)),
            "values": rng.standard_normal((rows, 5), np.float32),
        }
    if not encoding.get("columns"):
        shape = (rows, *encoding["shape"])
        bytes_ = encoding["scale"] != 1
        return {"input": rng.integers(0, 256, shape, np.uint8) if bytes_ else rng.standard_normal(shape, np.float32)}
    found = dict[str, Array]()
    for one in encoding["columns"]:
        if one["kind"] == "number":
            values = one["mean"] + one["deviation"] * rng.standard_normal(rows)
            found[one["name"]] = np.ldexp(values, one.get("exponent", 0))
            if "impute" in encoding:
                found[one["name"]][rng.random(rows) < 0.1] = np.nan
        else:
            found[one["name"]] = rng.choice(np.array(["", *one["values"]], object), rows)
    return found


def samples(encoding: Encoding, feeds: Arrays) -> Array:
    """Return samples as `scores` takes them."""
    return packed(feeds["features"], feeds["values"]) if encoding["features"] else input_reader(encoding)[0](feeds)


def answer(encoding: Encoding, outputs: Arrays) -> Array:
    """Return what a file computed as `scores` has it, (rows, outputs)."""
    first = next(iter(outputs.values()))  # the logits or the quantity, by whatever name
    return first if encoding["classes"] else encoded(first, encoding["label"])


def _in_two_parts(run: Run, tokens: Array, nothing: Arrays) -> Array:
    """Return the logits if a runtime computes the first half of the tokens before the others."""
    cut = tokens.shape[1] // 2
    first = run({"input_ids": tokens[:, :cut], **nothing})
    past = {name.replace("present", "past_key_values"): array for name, array in first.items() if name != "logits"}
    return np.concatenate([first["logits"], run({"input_ids": tokens[:, cut:], **past})["logits"]], 1)
