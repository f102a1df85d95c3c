"""What ops/test_signature.py shares with other tests."""

import numpy as np

from hpcai import ops
from hpcai.common.xp import bfloat16
from hpcai.ops import integers
from hpcai.ops.reference.sparse import packed

RNG = np.random.default_rng(0)


def f(*shape):
    return RNG.normal(size=shape).astype(np.float32)


def i(*values, dtype=np.int64):
    return np.array(values, dtype)


def half(*shape):
    return f(*shape).astype(np.float16)


def u8(*shape, below=256):
    return RNG.integers(0, below, shape).astype(np.uint8)


def wide(*shape):
    return f(*shape).astype(np.float64)


FIRST = ("first dim short", "first dim long", "empty")

ALONE = {("x", fault) for fault in ("other dtype", *FIRST)}

TABLE = {("rows", fault) for fault in ("first dim long", "other dtype")}

SAMPLES = {
    "cells": packed(np.array([0, 2, 1]), np.ones(3)),
    "starts": i(0, 2, 2, 3),
    "heads": i(0, 0, 0),
    "labels": i(0, 1, 1),
    "rows": i(2, 0, 1, 0),
    "ends": i(3, 4),
    "rates": wide(2),
    "losses": wide(2),
    "taken": i(0),
}

SPARSE = {("cells", "first dim long"), ("rows", "first dim long")}

SPANS = i(0, 2, 0, 2, 2, 3, 0, 3, 0, 3, 0, 3, dtype=np.int32).reshape(6, 2)

HEAD_NORM = {"inverse": f(3, 2, 4), "x": f(3, 2, 4, 5)}

CASES = {
    "fold_into": ({"acc": f(9), "x": f(9)}, ("sum",), set()),
    "fold_into half": ({"acc": f(9), "x": half(9)}, ("max",), set()),
    "cast_into": ({"out": half(9), "x": f(9)}, (), set()),
    "cast_into bf16": ({"out": f(9), "x": f(9).astype(bfloat16)}, (), set()),
    "divide_into": ({"x": f(9)}, (3,), {*ALONE, ("x", "one dim more")}),
    "matmul_into": (
        {"out": f(3, 4), "a": f(3, 5), "b": f(5, 4)},
        (),
        {("a", "not contiguous"), ("b", "not contiguous")},
    ),
    "matmul_into bias": (
        {"out": f(3, 4), "a": f(3, 5), "b": f(5, 4), "bias": f(4)},
        (),
        {("a", "not contiguous"), ("b", "not contiguous")},
    ),
    "gather_into": (
        {"out": f(3, 4), "rows": f(5, 4), "index": i(0, 4, 4)},
        (0.5, 1.0),
        {*TABLE, ("out", "other dtype")},
    ),
    "gather_into bytes": (
        {"out": f(3, 4), "rows": u8(5, 4), "index": i(0, 4, 4)},
        (0.5, 1.0),
        {("rows", "first dim long"), ("rows", "NaN"), ("out", "other dtype")},
    ),
    "gather_into bools": (
        {"out": f(3, 4), "rows": u8(5, 4, below=2).astype(bool), "index": i(0, 4, 4)},
        (0.5, 1.0),
        {("rows", "first dim long"), ("out", "other dtype")},
    ),
    "add_bias_into": ({"y": f(3, 4), "bias": f(4)}, (), {("y", fault) for fault in FIRST[:2]}),
    "add_into": ({"out": f(3, 4), "a": f(3, 4), "b": f(3, 4)}, (), set()),
    "cross_entropy_totals": ({"sums": abs(wide(3)), "picked": wide(3)}, (), set()),
    "relu_into": ({"out": f(3, 4), "x": f(3, 4)}, (), set()),
    "relu_backward_into": ({"dx": f(3, 4), "dy": f(3, 4), "y": f(3, 4)}, (), set()),
    "gelu_into": ({"out": f(3, 4), "x": f(3, 4)}, (), set()),
    "gelu_backward_into": ({"dx": f(3, 4), "dy": f(3, 4), "x": f(3, 4)}, (), set()),
    "softmax_cross_entropy_into": (
        {"dlogits": f(3, 4), "logits": f(3, 4), "labels": i(0, 3, 1)},
        (1.0,),
        set(),
    ),
    "weighted_softmax_cross_entropy_into": (
        {"dlogits": f(3, 4), "logits": f(3, 4), "labels": i(0, 3, 1), "weights": wide(4)},
        (1.0,),
        set(),
    ),
    "mean_squared_error_into": (
        {"dy": f(3, 4), "y": f(3, 4), "target": wide(3, 4)},
        (1.0,),
        {("target", "other dtype")},
    ),
    "im2col_into": ({"cols": f(2 * 4 * 3, 18), "x": f(2, 4, 3, 2)}, (3, 1), set()),
    "col2im_into": ({"dx": f(2, 4, 3, 2), "cols": f(2 * 4 * 3, 18)}, (3, 1), set()),
    "conv2d_into": (
        {"y": f(2, 4, 3, 5), "x": f(2, 4, 3, 2), "weight": f(18, 5), "bias": f(5)},
        (3, 1, 1),
        set(),
    ),
    "conv2d_into with pooling": (
        {
            "y": f(2, 2, 1, 6),
            "x": f(2, 4, 2, 2),
            "weight": f(9, 6),
            "bias": f(6),
            "winner": u8(2, 2, 1, 6),
        },
        (3, 1, 1, 2, 2, True),
        {("x", "1. dim long"), ("x", "2. dim long")},
    ),
    "conv2d_gradients_into": (
        {"dweight": f(18, 5), "dbias": f(5), "dy": f(2, 4, 3, 5), "x": f(2, 4, 3, 2)},
        (3, 1, 1),
        set(),
    ),
    "conv2d_backward_into": (
        {"dx": f(2, 4, 3, 2), "dy": f(2, 4, 3, 5), "weight": f(18, 5)},
        (3, 1, 1),
        set(),
    ),
    "group_norm_into": (
        {
            "y": f(2, 4, 3, 6),
            "mean": f(2, 6),
            "inverse": f(2, 6),
            "x": f(2, 4, 3, 6),
            "weight": f(6),
            "bias": f(6),
        },
        (2,),
        set(),
    ),
    "group_norm_gradients_into": (
        {
            "dweight": f(2, 6),
            "dbias": f(2, 6),
            "dy": f(2, 4, 3, 6),
            "x": f(2, 4, 3, 6),
            "mean": f(2, 6),
            "inverse": f(2, 6),
        },
        (),
        set(),
    ),
    "group_norm_summed_gradients_into": (
        {
            "dweight": f(6),
            "dbias": f(6),
            "dy": f(2, 4, 3, 6),
            "x": f(2, 4, 3, 6),
            "mean": f(2, 6),
            "inverse": f(2, 6),
        },
        (),
        set(),
    ),
    "group_norm_backward_into": (
        {
            "dx": f(2, 4, 3, 6),
            "dy": f(2, 4, 3, 6),
            "x": f(2, 4, 3, 6),
            "mean": f(2, 6),
            "inverse": f(2, 6),
            "weight": f(6),
        },
        (2,),
        set(),
    ),
    "avg_pool_into": (
        {"out": f(2, 2, 2, 3), "x": f(2, 4, 6, 3)},
        (2, 3),
        {("x", "1. dim long"), ("x", "2. dim long")},
    ),
    "avg_pool_backward_into": (
        {"dx": f(2, 4, 6, 3), "dy": f(2, 2, 2, 3)},
        (2, 3),
        {("dx", "1. dim long"), ("dx", "2. dim long")},
    ),
    "max_pool_into": (
        {"out": f(2, 2, 1, 3), "winner": u8(2, 2, 1, 3), "x": f(2, 5, 3, 3)},
        (2,),
        {("x", "1. dim short"), ("x", "2. dim short")},
    ),
    "max_pool_backward_into": (
        {"dx": f(2, 5, 3, 3), "dy": f(2, 2, 1, 3), "winner": u8(2, 2, 1, 3, below=4)},
        (2,),
        {("dx", "1. dim short"), ("dx", "2. dim short")},
    ),
    "sum_of_squares": ({"x": f(9)}, (), ALONE),
    "sgd_into": ({"p": f(9), "g": f(9)}, (0.1, 1.0, 0.0), set()),
    "momentum_into": ({"p": f(9), "g": f(9), "m": f(9)}, (0.1, 0.9, 1.0, 0.0), set()),
    "nesterov_into": ({"p": f(9), "g": f(9), "m": f(9)}, (0.1, 0.9, 1.0, 0.0), set()),
    "adam_into": (
        {"p": f(9), "g": f(9), "m": f(9), "v": f(9)},
        (0.1, 0.9, 0.99, 1e-8, 0.1, 0.1, 1.0, 0.0, False),
        set(),
    ),
    "lamb_direction_into": (
        {"u": f(9), "p": f(9), "g": f(9), "m": f(9), "v": f(9)},
        (0.9, 0.99, 1e-8, 0.1, 0.1, 1.0, 0.0),
        set(),
    ),
    "lamb_step_into": ({"p": f(9), "u": f(9)}, (0.1,), set()),
    "embed_into": (
        {"y": f(3, 4), "tokens": i(0, 4, 4), "table": f(5, 4), "positions": f(2, 4)},
        (),
        {(x, w) for x in ("table", "positions") for w in FIRST[:2]},
    ),
    "embed_gradients_into": (
        {"dtable": f(5, 4), "dpositions": f(2, 4), "dy": f(3, 4), "tokens": i(0, 4, 4)},
        (),
        {(x, w) for x in ("dtable", "dpositions") for w in FIRST[:2]},
    ),
    "dropout_into": ({"y": f(3, 4), "x": f(3, 4)}, (7, 0, 0.5), set()),
    "cross_entropy_backward_into": (
        {"out": f(3, 4), "sums": 1 + wide(3) ** 2, "labels": i(0, 3, 9)},
        (0, 1.0),
        {("out", w) for w in ("1. dim short", "1. dim long", "other dtype")},
    ),
    "bias_gelu_into": ({"y": f(3, 4), "slope": f(3, 4), "bias": f(4)}, (), set()),
    "bias_gelu_into by tanh": ({"y": f(3, 4), "slope": f(3, 4), "bias": f(4)}, (True,), set()),
    "multiply_and_sum_into": ({"x": f(3, 4), "by": f(3, 4), "sums": f(4)}, (), set()),
    "column_sums_into": ({"sums": f(4), "x": f(3, 4)}, (), {("x", w) for w in FIRST[:2]}),
    "row_max_into": (
        {"top": f(3), "x": f(3, 4)},
        (),
        {("x", w) for w in ("1. dim short", "1. dim long")},
    ),
    "exponentials_into": (
        {
            "out": f(3, 4),
            "sums": wide(3),
            "picked": wide(3),
            "x": f(3, 4),
            "top": f(3),
            "labels": i(0, 3, 9),
        },
        (),
        set(),
    ),
    "layer_norm_into": (
        {"y": f(3, 4), "mean": f(3), "inverse": f(3), "x": f(3, 4), "weight": f(4), "bias": f(4)},
        (),
        set(),
    ),
    "gate_into": ({"y": f(3, 4), "x": f(3, 8)}, (), set()),
    "gate_backward_into": ({"dx": f(3, 8), "dy": f(3, 4), "x": f(3, 8)}, (), set()),
    "rotary_into": ({"y": f(3, 48), "x": f(3, 2, 4, 4), "cos": f(3, 2), "sin": f(3, 2)}, (), set()),
    "rotary_backward_into": (
        {"dx": f(3, 2, 4, 4), "dy": f(3, 48), "cos": f(3, 2), "sin": f(3, 2)},
        (),
        set(),
    ),
    "layer_norm_backward_into": (
        {"dx": f(3, 4), "dy": f(3, 4), "x": f(3, 4), "mean": f(3), "inverse": f(3), "weight": f(4)},
        (True,),
        set(),
    ),
    "layer_norm_gradients_into": (
        {
            "dweight": f(4),
            "dbias": f(4),
            "dy": f(3, 4),
            "x": f(3, 4),
            "mean": f(3),
            "inverse": f(3),
        },
        (),
        set(),
    ),
    "pack_into": (
        {"packed": f(64), "weight": f(4, 5)},
        (),
        {("weight", w) for w in ("1. dim short", "1. dim long", "not contiguous")},
    ),
    "packed_matmul_into": (
        {"out": f(3, 5), "x": f(3, 4), "packed": f(64), "bias": f(5)},
        (),
        set(),
    ),
    "pack_int8_into": (
        {"packed": u8(128), "weight": u8(4, 5).astype(np.int8)},
        (),
        {
            ("weight", w)
            for w in ("first dim short", "1. dim short", "1. dim long", "not contiguous")
        },
    ),
    "int8_matmul_into": (
        {"out": f(3, 5), "x": f(3, 4), "packed": u8(128), "scales": f(5), "bias": f(5)},
        {"scale": 0.1, "zero": 3},
        {("x", "1. dim short")},
    ),
    "pack_int4_into": (
        {"packed": u8(1, 2, 128), "levels": u8(16, 5, below=8).astype(np.int8), "scales": f(2, 5)},
        (8,),
        {("levels", "first dim short"), ("levels", "not contiguous"), ("scales", "not contiguous")},
    ),
    "int4_matmul_into": (
        {"out": f(3, 5), "x": f(3, 16), "packed": u8(1, 2, 128), "bias": f(5)},
        {"group": 8},
        {("x", "1. dim short")},
    ),
    "pack_lowbit_into": (
        {"packed": u8(1, 1, 1152), "weight": f(4, 5)},
        (4,),
        {
            ("weight", w)
            for w in (
                "first dim short",
                "first dim long",
                "1. dim short",
                "1. dim long",
                "not contiguous",
            )
        },
    ),
    "lowbit_matmul_into": (
        {"out": f(3, 5), "x": f(3, 4), "packed": u8(1, 1, 1152, below=60), "bias": f(5)},
        {"bits": 4},
        {("x", "1. dim short"), ("x", "1. dim long")},
    ),
    "grouped_attention_into": (
        {
            "y": f(3, 16),
            "keys": f(3, 2, 4, 16),
            "values": f(3, 2, 16, 16),
            "x": f(3, 2, 4, 4),
            "slots": i(0, 1, 1),
            "positions": i(0, 3, 4),
            "tables": i(0, 1, 2, 0, dtype=np.int32).reshape(2, 2),
            "angles": f(3, 2, 2),
            "norms": f(2, 4),
        },
        (0.5, 0, 0.0, 1e-5),
        {("tables", w) for w in ("first dim long", "1. dim short", "1. dim long")}
        | {("angles", "2. dim short")},
    ),
    "pruned_matmul_into": (
        {
            "out": f(3, 5),
            "x": f(3, 9),
            "ends": i(2),
            "starts": i(0, 1, dtype=np.int32),
            "places": i(5, 9, dtype=np.int32),
            "values": f(2, 8),
            "bias": f(5),
        },
        (),
        {("x", "1. dim long")},
    ),
    "paged_attention_into": (
        {
            "y": f(3, 8),
            "keys": f(3, 2, 4, 16),
            "values": f(3, 2, 16, 16),
            "x": f(3, 24),
            "slots": i(0, 1, 1),
            "positions": i(0, 3, 4),
            "tables": i(0, 1, 2, 0, dtype=np.int32).reshape(2, 2),
        },
        (),
        {("tables", w) for w in ("first dim long", "1. dim short", "1. dim long")},
    ),
    "attention_into": ({"y": f(6, 4), "norms": f(2, 2, 3), "x": f(6, 12)}, (2,), set()),
    "attention_backward_into": (
        {"dx": f(6, 12), "dy": f(6, 4), "y": f(6, 4), "norms": f(2, 2, 3), "x": f(6, 12)},
        (2,),
        set(),
    ),
    "attention_into packed": (
        {"y": f(6, 4), "norms": f(2, 2, 3), "x": f(6, 12), "spans": SPANS},
        (2,),
        set(),
    ),
    "gqa_into": (
        {"y": f(6, 16), "norms": f(2, 4, 3), "x": f(6, 2, 4, 4), "spans": SPANS},
        (2, 1.5),
        set(),
    ),
    "gqa_backward_into": (
        {
            "dx": f(6, 2, 4, 4),
            "dy": f(6, 16),
            "y": f(6, 16),
            "norms": f(2, 4, 3),
            "x": f(6, 2, 4, 4),
            "spans": SPANS,
        },
        (2, 1.5),
        set(),
    ),
    "spans_into": ({"spans": SPANS, "target": i(5, -2, 5, -1, 5, -2).reshape(2, 3)}, (), set()),
    "count_targets_into": (
        {"count": wide(1), "target": i(5, -2, 0, -1)},
        (),
        {("target", w) for w in (*FIRST, "one dim more")},
    ),
    "rotate_into": (
        {"y": f(6, 2, 4, 4), "x": f(6, 2, 4, 4), "cos": f(3, 2), "sin": f(3, 2), "spans": SPANS},
        (0.5, True),
        set(),
    ),
    "head_norm_into": (
        {"y": f(3, 2, 4, 5), **HEAD_NORM, "query": f(5), "key": f(5)},
        (1.0, 1e-5),
        set(),
    ),
    "head_norm_backward_into": (
        {"dx": f(3, 2, 4, 5), "dy": f(3, 2, 4, 5), **HEAD_NORM, "query": f(5), "key": f(5)},
        (1.0,),
        set(),
    ),
    "head_norm_gradients_into": (
        {"dquery": f(5), "dkey": f(5), "dy": f(3, 2, 4, 5), **HEAD_NORM},
        (),
        set(),
    ),
    "scale_into": ({"y": f(3, 4), "x": f(3, 4)}, (0.3,), set()),
    "soft_cap_into": ({"y": f(3, 4), "tanh": f(3, 4), "x": f(3, 4)}, (2.0,), set()),
    "soft_cap_backward_into": ({"dx": f(3, 4), "dy": f(3, 4), "tanh": f(3, 4)}, (), set()),
    "select_above": ({"x": f(70), "memory": f(70)}, {"threshold": 1.0, "room": 5}, set()),
    "scatter_add_into": (
        {"acc": f(9), "index": i(0, 8, 3, dtype=np.uint32), "value": f(3)},
        (),
        {("acc", "first dim long")},
    ),
    "scatter_zero_into": (
        {"out": f(9), "index": i(0, 8, 3, dtype=np.uint32)},
        (),
        {("out", "first dim long"), *(("index", w) for w in FIRST)},
    ),
    "gather_rows_into": (
        {"rows": f(3, 4), "x": f(18), "index": i(0, 2, 4, dtype=np.uint32)},
        (),
        {("x", "first dim short"), ("x", "first dim long"), ("rows", "1. dim short")},
    ),
    "scatter_add_rows_into": (
        {"x": f(18), "rows": f(3, 4), "index": i(0, 2, 4, dtype=np.uint32)},
        (),
        {("x", "first dim short"), ("x", "first dim long"), ("rows", "1. dim short")},
    ),
    "scatter_zero_rows_into": (
        {"x": f(18), "index": i(0, 2, 4, dtype=np.uint32)},
        (4,),
        {("x", "first dim short"), ("x", "first dim long"), *(("index", w) for w in FIRST)},
    ),
    "put_first_into": (
        {
            "cells": SAMPLES["cells"],
            "heads": i(0, 0, 0),
            "starts": SAMPLES["starts"],
            "kept": i(-1, 1),
        },
        (),
        {("cells", "first dim long"), ("kept", "first dim short")},
    ),
    "sparse_steps_into": (
        {"weight": f(4), "shared": f(2, 3), "curvature": f(2), **SAMPLES, "factors": f(4, 2)},
        (2, 3),
        SPARSE,
    ),
    "orthonormalize_into": (
        {"p": f(7, 2)},
        ((3, 4),),
        {("p", "1. dim short"), ("p", "1. dim long")},
    ),
    "block_absmax_into": ({"tops": f(2), "x": f(257), "memory": f(257)}, (), set()),
    "encode_lanes_into": ({"lanes": u8(257), "scales": f(2), "memory": f(257)}, (63,), set()),
    "decode_lanes_into": ({"out": f(257), "lanes": u8(257), "scales": f(2)}, (63, 2), set()),
    "add_fixed_into": ({"sums": i(*range(9)), "x": f(9)}, (-20,), set()),
    "from_fixed_into": ({"out": f(9), "sums": i(*range(9))}, (-20,), set()),
}


def operation(name):
    return getattr(integers, name, None) or getattr(ops, name)
