"""The calls that check each kernel. The tests and `make gpu-check` use them too.

A row names operations, and the values of their dims and scalars. Arrays are random, with the
shapes and each of the dtypes that the operation declares (ops/signature.py).

    n=1|257     the first call takes 1 and the second 257; a shorter list repeats
    many        the number of threads that the GPU runs at a time; with more work they loop
    bias=None   leaves an optional array out; `...` keeps it
    labels=9    an array of integers below 9
    v=positive  an array from that function of operations.py
    A=f32       the only dtype for that letter
"""

from __future__ import annotations

from typing import NamedTuple


class KernelRow(NamedTuple):
    """Calls of some operations.

    Attributes:
        operations: their names, without `_into`.
        exact: whether they promise the bits of the reference. Never true for sums of floats in
            another order, cuBLAS, or CUDA's math functions.
        label: tells the cases of an operation with several rows apart.
    """

    operations: str
    values: str
    exact: bool = False
    label: str = ""


FLAT = "n=1|255|1030|8*many+5|0"
FOLD = f"{FLAT} op='prod'|'max'|'min'|'sum' x=extreme"
UPDATE = (
    f"{FLAT} lr=0.1 step=0.3 mu=0.9 beta1=0.9 beta2=0.99 eps=1e-3 fix1=0.2 fix2=0.1 scale=0.5 "
    "decay=0.01 decoupled=False|True v=positive"
)
ROWS = "rows=1|2|3|many//32+67 columns=1|1030|260|5 width=columns b=rows classes=columns"
PACKED = "sequences=2 context=1|37|70 rows=sequences*context spans=None|packed_spans"
HEADS = f"{PACKED} kv_heads=2|1|1 members=3|4 d=130|16|6"
IMAGES = "n=1|2|2|1 h=3|7|13|6 w=4|5|11|9 c=1|6|4|40 groups=1|3|1|5"
CONVOLUTION = f"{IMAGES} k=1|9|16|5 kernel=1|3|3|2 pad=0|1 stride=1|2|1 winner=None"
MATMUL = "m=1|9|37 k=8|131|64 n=1|33|70 bias=None|...|..."

EVERYWHERE = (
    # Collectives and codecs.
    KernelRow("fold", f"{FOLD} A=accumulation_dtype(B)", exact=True),
    *(
        KernelRow("cast", f"{FLAT} x=extreme {dtypes}", exact=True, label=dtypes)
        for dtypes in ("A=f32 B=f16", "A=f32 B=bf16", "A=f16 B=f32", "A=bf16 B=f32")
    ),
    KernelRow("divide", f"{FLAT} x=extreme divisor=3", exact=True),
    KernelRow(
        "block_absmax encode_lanes decode_lanes add_fixed from_fixed",
        f"{FLAT} scales=small limit=63 ranks=2 exponent=-40 sums=2**60",
        exact=True,
    ),
    KernelRow(
        "largest scatter_add scatter_zero gather_rows scatter_add_rows scatter_zero_rows",
        f"{FLAT} k=(n+8)//9 width=1|7|4 weight=0.3 memory=None|...",
        exact=True,
    ),
    KernelRow("orthonormalize", "n=331 columns=1|4|7 lengths=(30,0,301)"),
    # Optimizers.
    KernelRow("sgd momentum nesterov adam lamb_step", UPDATE, exact=True),
    KernelRow("lamb_direction sum_of_squares", UPDATE),
    # Layers.
    KernelRow("matmul", MATMUL),
    KernelRow(
        "add relu relu_backward scale dropout",
        f"{FLAT} factor=0.3 key=2**63+5 first=2**40+3 rate=0.3",
        exact=True,
    ),
    KernelRow("gelu gelu_backward soft_cap soft_cap_backward", f"{FLAT} cap=1.5"),
    KernelRow(
        "bias_gelu gate gate_backward column_sums multiply_and_sum row_max",
        f"{ROWS} by_tanh=False|True gelu=False|True",
    ),
    KernelRow(
        "layer_norm layer_norm_backward layer_norm_gradients",
        f"{ROWS} bias=None|... dbias=bias centred=False|True offset=0.0|1.0|0.0",
    ),
    KernelRow(
        "softmax_cross_entropy weighted_softmax_cross_entropy exponentials "
        "cross_entropy_backward cross_entropy_totals",
        f"{ROWS} labels=columns first=0|2 scale=0.5 sums=positive weights=positive top=positive",
    ),
    KernelRow(
        "embed embed_gradients",
        f"{PACKED} n=9 width=1030|5|12 tokens=14 first=3 positions=None|...|... "
        "dpositions=positions",
    ),
    KernelRow("gather", "n=50 b=1|3|41 k=1|1030|12 scale=0.3 shift=0.1"),
    *(
        KernelRow(
            "gqa gqa_backward",
            f"d={width}|{width - 3} sequences=2|1 context=3|37 rows=sequences*context "
            "spans=None|packed_spans kv_heads=2|1 members=3|4 heads=2 size=heads*d window=0|9 "
            "cap=0.0|2.0 norms=positive",
            label=f"width {width}",
        )
        for width in (32, 64, 128, 256)
    ),
    KernelRow("attention attention_backward", f"{PACKED} heads=2|1 width=80|7|16 norms=positive"),
    KernelRow(
        "rotate head_norm head_norm_backward head_norm_gradients",
        f"{HEADS} angles=context half=65|4|3 scale=0.3 back=False|True offset=1.0 epsilon=1e-3",
    ),
    KernelRow(
        "im2col col2im conv2d conv2d_gradients conv2d_backward",
        f"{CONVOLUTION} relu=False|True rectified=None|...",
    ),
    KernelRow("max_pool max_pool_backward", f"{IMAGES} size=3|2 winner=size*size", exact=True),
    KernelRow(
        "avg_pool avg_pool_backward group_norm group_norm_gradients group_norm_backward",
        f"{IMAGES} rows=2|3|h columns=2|2|w",
    ),
)

ON_GPUS = (
    KernelRow("windows", "n=704 b=1|90 context=7 phase=3", exact=True),
    KernelRow(
        "spans count_targets", "windows=3 context=1|70|300 n=context target=targets", exact=True
    ),
    KernelRow("mixed_update", f"{FLAT} v=positive", exact=True),
    KernelRow("decision", f"{FLAT} sums=positive limit=1e9|0.5 weighted=False|True|True"),
    KernelRow("mean_squared_error", "b=1|3 k=1|8201|260 scale=0.5"),
    KernelRow("fold_pair", FOLD, exact=True),
    KernelRow("ordered_integers", FLAT, exact=True),
    KernelRow("copies", "n=1|37|130 k=5|70|33", exact=True),
    KernelRow("span_copies move_outside", "n=9|255|5001", exact=True),
)

ON_CPUS = (
    KernelRow("group_scales", FLAT, exact=True),
    KernelRow(
        "rotary rotary_backward",
        f"{HEADS} size=3*kv_heads*(members-2)*d angles=context half=65|4|3 scale=0.3",
    ),
    KernelRow("packed_matmuls", f"{MATMUL} bits=4|8|16"),
    KernelRow("lossless_round_trip", f"{FLAT} x=extreme", exact=True),
    KernelRow(
        "paged_attention grouped_attention",
        "rows=1 heads=2 members=4 each=6|64|70 half=3 pages=5 sequences=1 longest=4 scale=0.3 "
        "window=0|9 cap=0.0|2.0 epsilon=1e-3",
    ),
)
