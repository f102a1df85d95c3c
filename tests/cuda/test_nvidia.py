"""NVIDIA's compiler takes the text for each architecture: registers suffice, and memory moves by 16
bytes where that is promised.
"""

from __future__ import annotations

import os

import pytest

from tests.support.kernels import nvidia
from tests.support.kernels.cuda_nvidia import FILES

WITH_FALLBACK = ("groups.cu", "integers.cu", "low_rank.cu", "wire.cu", "wire_stages.cu")
"""Files whose code differs before sm_80, by Warp::max."""

WIDE = {
    "fold.cu": {
        "fold_f32": (2, 1),
        "fold_bf16": (1, 1),
        "fold_ranks_f32": (2, 1),
        "fold_ranks_bf16": (2, 1),
        "narrow_f16": (1, 0),
    },
    "collectives.cu": {
        "fold_pair_f32": (2, 1),
        "fold_pair_bf16": (2, 1),
        "copy_spans": (1, 1),
        "spread": (1, 1),
        "swap_rows": (2, 2),
    },
    "copy.cu": {"copy_arrays": (11, 11)},
    "groups.cu": {"group_scales": (4, 2), "group_planes": (2, 2), "decode_groups": (2, 2)},
    "integers.cu": {"block_tops": (4, 2), "encode_u8": (2, 2), "decode_u8": (0, 2)},
    "llama.cu": {
        "gate_f32": (2, 1),
        "gate_backward_f32": (3, 2),
        "rotate_f32": (4, 2),
        "soft_cap_bf16": (1, 2),
    },
    "optimizers.cu": {"adam_f32": (4, 3), "adam_bf16": (3, 3), "sum_of_squares_f32": (1, 0)},
    "select.cu": {"find_largest": (2, 1), "count_chosen": (4, 0)},
    "rows.cu": {
        "layer_norm_f32": (2, 1),
        "bias_gelu_f32": (2, 2),
        "add_bf16": (2, 1),
        "gelu_f16": (1, 1),
    },
    "images.cu": {
        **dict.fromkeys(("im2col_16", "col2im_f32", "pixel_sums_f32", "add_parts_f32"), (1, 1)),
        **dict.fromkeys(
            ("max_pool_f32", "max_pool_backward_f32", "avg_pool_f32", "avg_pool_backward_f32"),
            (1, 1),
        ),
        "group_moments_f32": (2, 2),
        "group_norm_f32": (3, 3),
        "group_slopes_f32": (4, 2),
        "group_norm_backward_f32": (5, 1),
    },
}
"""Loads and stores of 16 bytes that a kernel has at least: all of its f32 arrays, and 16-bit ones
that are alone.
"""


@pytest.mark.skipif(
    # as in .ci/run, where it would not be seen
    nvidia.nvrtc_library() is None and os.environ.get("HPCAI_KERNELS") != "required",
    reason="nvidia-cuda-nvrtc is not installed",
)
@pytest.mark.parametrize("file", FILES)
def test_each_kernel_compiles_for_each_architecture_and_spills_nothing(file):
    for architectures in [(75,), (80, 90, 100)] if file in WITH_FALLBACK else [(75, 90, 100)]:
        assert_compiles(file, architectures)


@pytest.mark.skipif(
    nvidia.nvrtc_library(volta=True) is None, reason="nvidia-cuda-nvrtc-cu12 is not installed"
)
@pytest.mark.parametrize("file", FILES)
def test_each_kernel_compiles_for_volta(file):
    assert_compiles(file, (70,))


def assert_compiles(file: str, architectures: tuple[int, ...]) -> None:
    build = nvidia.made(file, architectures)
    assert build.ptx
    assert any("redux.sync" in ptx for ptx in build.ptx.values()) == (architectures[0] >= 80)
    for architecture in architectures:
        assert {
            name: spilled for name, spilled in build.spilled[architecture].items() if spilled
        } == {}
        assert build.spilled[architecture].keys() == build.ptx.keys()
    for name, expected in WIDE.get(file, {}).items():
        actual = nvidia.wide(build.ptx[name])
        assert min(a - b for a, b in zip(actual, expected, strict=True)) >= 0, (
            f"{name}: {actual} loads and stores of 16 bytes"
        )
