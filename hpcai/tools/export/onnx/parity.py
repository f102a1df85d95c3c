"""Checks that an ONNX file gives the same outputs as hpcai.

This is the only module that imports the package onnxruntime.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib.util import find_spec

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.preprocessing import array_scale, encoded
from hpcai.data.encoding.spec import DataSpec
from hpcai.errors import CheckpointError
from hpcai.ops.reference.sparse import packed
from hpcai.tools.export.onnx import graph
from hpcai.tools.export.onnx.samples import Encoding
from hpcai.tools.inference.columns import input_dtype, input_reader
from hpcai.tools.inference.model import Restored
from hpcai.tools.inference.scores import scores

BATCH_SIZES = (1, 7)
"""Sizes of the batches that are compared."""

TOLERANCES = {"f32": 1e-5, "f64": 1e-5, "f16": 1e-2, "bf16": 1e-1, "int4": 1e-4, "int8": 1 / 32}
"""Tolerances, relative to the largest score.

For a 16-bit model hpcai rounds each layer's output and ONNX does not. With int4 weights hpcai
rounds inputs to 16 bits. With int8, an input between two levels may round to either; the tolerance
is 4 of 256 steps over the range of scores.
"""

EXACT_OPTIONS = ("session.x64quantprecision", "session.qdq_matmulnbits_accuracy_level")
"""Options that keep onnxruntime exact.

Without them it saturates int8 products to 16 bits on AVX2, and rounds the inputs of int4 products.
"""

Arrays = Mapping[str, Array]
RunFile = Callable[[Arrays], Arrays]
"""Runs an ONNX file: maps inputs by name to outputs by name."""


def require(
    content: bytes, restored: Restored, empty_cache: Callable[[int], Arrays] | None = None
) -> None:
    """Compare the file's outputs with hpcai's, for random samples.

    empty_cache(rows): for a gpt with a key/value cache.
    Raises: CheckpointError if the outputs differ.
    """
    run = runner(content)
    rng = np.random.default_rng(0)
    encoding = restored.encoding
    described = restored.described
    tolerance = TOLERANCES[described.quantized or described.dtype]
    for rows in BATCH_SIZES:
        if described.inputs.context:
            tokens = rng.integers(0, described.inputs.classes, (rows, described.inputs.context))
            if empty_cache:
                actual = _in_two_parts(run, tokens, empty_cache(rows))
            else:
                actual = run({"input_ids": tokens})["logits"]
            expected = scores(restored, tokens).reshape(actual.shape)
        else:
            feeds = example(encoding, rows, rng)
            actual = answer(encoding, run(feeds))
            expected = scores(restored, samples(encoding, feeds))
            if mask := DataSpec.parse(encoding).label.get("mask"):
                actual = np.where(mask.values, expected, actual)
        error = np.abs(actual - expected).max() / np.abs(expected).max()
        if not error <= tolerance:
            raise CheckpointError(
                f"{restored.path}: its answers in ONNX differ from hpcai's by {error:.1e} of the "
                f"largest one, where {tolerance:.0e} is the limit; nothing is written. Please "
                "report this model"
            )


def runner(content: bytes, threads: int = 0) -> RunFile:
    """Return a function that runs an ONNX file on this many threads; 0: the runtime's default.

    It uses onnxruntime if that is installed, else ONNX's reference evaluator.
    """
    if find_spec("onnxruntime") is None:
        evaluator = graph.reference(content)

        def run_reference(feeds: Arrays) -> Arrays:
            outputs = evaluator.run(None, dict(feeds))
            return dict(zip(evaluator.output_names, outputs, strict=True))

        return run_reference
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = threads
    for name in EXACT_OPTIONS:
        options.add_session_config_entry(name, "1")
    session = onnxruntime.InferenceSession(content, options, providers=["CPUExecutionProvider"])
    names = [output.name for output in session.get_outputs()]
    return lambda feeds: dict(zip(names, session.run(names, dict(feeds)), strict=True))


def example(encoding: Encoding, rows: int, rng: np.random.Generator) -> dict[str, Array]:
    """Return random samples that resemble the training data, as the file's inputs."""
    sparse_features = encoding["features"]  # 0 for a dense model
    if sparse_features:
        entries_per_row = 5  # any small number will do
        return {
            "features": rng.integers(0, sparse_features, (rows, entries_per_row)),
            "values": rng.standard_normal((rows, entries_per_row), np.float32),
        }
    if not encoding.get("columns"):
        shape = (rows, *encoding["shape"])
        if "scales" in encoding:  # each feature is standardized
            x = array_scale(encoding).restore(rng.standard_normal(shape))
            return {"input": x.astype(input_dtype(encoding))}
        takes_bytes = encoding["scale"] != 1
        if takes_bytes:
            return {"input": rng.integers(0, 256, shape, np.uint8)}
        return {"input": rng.standard_normal(shape, np.float32)}
    feeds = dict[str, Array]()
    for column in encoding["columns"]:
        if column["kind"] == "number":
            values = column["mean"] + column["deviation"] * rng.standard_normal(rows)
            # Mean and std of extreme columns are stored in units of 2 ** exponent.
            feeds[column["name"]] = np.ldexp(values, column.get("exponent", 0))
            if "impute" in encoding:
                feeds[column["name"]][rng.random(rows) < 0.1] = np.nan
        else:
            feeds[column["name"]] = rng.choice(np.array(["", *column["values"]], object), rows)
    return feeds


def samples(encoding: Encoding, feeds: Arrays) -> Array:
    """Return samples as `scores` takes them."""
    if encoding["features"]:
        return packed(feeds["features"], feeds["values"])
    if not encoding.get("columns"):
        read, _ = input_reader(encoding)
        return read(feeds)
    parts = []
    for column in encoding["columns"]:
        cells = feeds[column["name"]][:, None]
        if column["kind"] == "number":
            parts.append(cells)
        else:
            parts.append(cells == np.array(column["values"], object))
    return np.concatenate(parts, 1, dtype=np.float64)


def answer(encoding: Encoding, outputs: Arrays) -> Array:
    """Return the file's outputs in the form that `scores` returns, (rows, outputs)."""
    first_output = next(
        iter(outputs.values())
    )  # the logits or the regression output, under any name
    if encoding["classes"]:
        return first_output
    return encoded(first_output, DataSpec.parse(encoding).output_label)


def _in_two_parts(run: RunFile, tokens: Array, empty_cache: Arrays) -> Array:
    """Return the logits from two calls, of which the second uses the KV cache of the first."""
    split_position = tokens.shape[1] // 2
    first_outputs = run({"input_ids": tokens[:, :split_position], **empty_cache})
    past = {
        name.replace("present", "past_key_values"): array
        for name, array in first_outputs.items()
        if name != "logits"
    }
    second_outputs = run({"input_ids": tokens[:, split_position:], **past})
    return np.concatenate([first_outputs["logits"], second_outputs["logits"]], 1)
