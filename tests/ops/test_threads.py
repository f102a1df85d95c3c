"""Kernels on several threads: the bytes of one thread, also after forks and signals."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from hpcai import ops
from hpcai.common.xp import DTYPES
from hpcai.ops import native, records, wire
from hpcai.reduce.reducers.reproducible import largest_magnitude
from tests.support import command
from tests.support.comm.same_bytes import other_mode
from tests.support.teams import watched_team, with_threads

pytestmark = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")

N = 300_007
ROWS = 1500, 102
IMAGES = 21, 13, 12, 16
POOLED = 21, 6, 6, 16


class Random:
    """Stands for a new array of random values."""

    def __init__(self, *shape, dtype="f32", below=None):
        self.shape = shape
        self.dtype = DTYPES.get(dtype, dtype)
        self.below = below

    def draw(self, rng):
        if self.below:
            return (self.below * rng.random(self.shape)).astype(self.dtype)
        return rng.standard_normal(self.shape, np.float32).astype(self.dtype)


flat, positive, halves = Random(N), Random(N, below=1), Random(N, dtype="bf16")
rows, by_row, by_column = Random(*ROWS), Random(ROWS[0]), Random(ROWS[1])
wide, qkv, norms = Random(1500, 204), Random(1500, 306), Random(15, 3, 100)
labels, doubles = Random(1500, dtype="i64", below=102), Random(1500, dtype="f64")
grouped, turned, angles = Random(1500, 2, 4, 8), Random(1500, 96), Random(70, 4)
images, pooled, winners = Random(*IMAGES), Random(*POOLED), Random(*POOLED, dtype="u1", below=4)
filters, channels, by_image = Random(144, 16), Random(16), Random(21, 16)

CALLS = [
    ("fold_into", flat, halves, "sum"),
    ("fold_into", Random(N, dtype="f64"), Random(N, dtype="f64"), "max"),
    ("cast_into", halves, flat),
    ("cast_into", flat, halves),
    ("divide_into", flat, 3),
    ("add_into", flat, flat, flat),
    ("sum_of_squares", flat),
    ("sgd_into", flat, flat, 0.1, 1.0, 0.1),
    ("momentum_into", flat, flat, flat, 0.1, 0.9, 1.0, 0.1),
    ("relu_into", flat, flat),
    ("relu_backward_into", flat, flat, flat),
    ("gelu_into", flat, flat),
    ("gather_into", rows, Random(102, 102), labels, 2.0, 1.0),
    ("embed_into", rows, labels, Random(102, 102), 0, Random(70, 102)),
    ("gate_into", rows, wide),
    ("gate_backward_into", wide, rows, wide),
    ("rotary_into", turned, grouped, angles, angles),
    ("rotary_backward_into", grouped, turned, angles, angles),
    ("bias_gelu_into", rows, rows, by_column),
    ("column_sums_into", by_column, rows),
    ("multiply_and_sum_into", rows, rows, by_column),
    ("row_max_into", by_row, rows),
    ("exponentials_into", rows, doubles, doubles, rows, by_row, labels),
    ("layer_norm_into", rows, by_row, by_row, rows, by_column, by_column),
    ("layer_norm_backward_into", rows, rows, rows, by_row, by_row, by_column),
    ("layer_norm_gradients_into", by_column, by_column, rows, rows, by_row, by_row),
    ("layer_norm_gradients_into", by_column, None, rows, rows, by_row, by_row),
    ("attention_into", rows, norms, qkv, 3),
    ("attention_backward_into", qkv, rows, rows, norms, qkv, 3),
    ("conv2d_into", pooled, images, filters, channels, 3, 1, 1, 1, 2, winners, True),
    ("conv2d_into", Random(21, 7, 6, 16), images, Random(72, 16), channels, 3, 1, 2, 2),
    ("conv2d_backward_into", images, pooled, filters, 3, 1, 1, 1, 2, winners, pooled),
    ("group_norm_into", images, by_image, by_image, images, channels, channels, 4),
    ("group_norm_gradients_into", by_image, by_image, images, images, by_image, by_image),
    ("group_norm_backward_into", images, images, images, by_image, by_image, channels, 4),
    ("max_pool_into", pooled, winners, images, 2),
    ("max_pool_backward_into", images, pooled, winners, 2),
    ("adam_into", flat, flat, flat, positive, 0.1, 0.9, 0.99, 1e-8, 0.5, 0.5, 1.0, 0.1, True),
    ("dropout_into", flat, flat, 7, 11, 0.5),
    ("cross_entropy_backward_into", rows, doubles, labels, 0, 0.5),
]


def outcome(name, *described):
    """Call an operation; return its arrays, and its result if that is a number."""
    rng = np.random.default_rng(0)
    arguments = [x.draw(rng) if isinstance(x, Random) else x for x in described]
    result = getattr(ops, name)(*arguments)
    return [np.asarray(x) for x in (*arguments, result) if isinstance(x, np.ndarray | float)]


def assert_same_bytes_on_any_threads(compute):
    def on(team):
        with team:
            return [x.tobytes() for x in compute()]

    expected = on(with_threads(1))
    assert on(with_threads(3)) == expected
    seen = []
    assert on(watched_team(64, seen.append)) == expected
    assert seen, "the kernel took no threads"


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS, ids=lambda call: call[0])
def test_operations_have_the_bytes_of_one_thread(call):
    assert_same_bytes_on_any_threads(lambda: outcome(*call))


def test_sums_in_parts_equal_those_of_numpy():
    sums, x, _ = outcome("column_sums_into", by_column, rows)
    np.testing.assert_allclose(sums, x.sum(0, "f8"), atol=2e-4)
    x, total = outcome("sum_of_squares", flat)
    assert total == pytest.approx(np.square(x, dtype="f8").sum(), rel=1e-12)
    dweight, dbias, dy, x, mean, inverse = outcome(
        "layer_norm_gradients_into", by_column, by_column, rows, rows, by_row, by_row
    )
    np.testing.assert_allclose(dbias, dy.sum(0, "f8"), atol=2e-4)
    np.testing.assert_allclose(dweight, inverse @ (dy * (x - mean[:, None])), atol=5e-4)


@pytest.mark.parametrize("count", [3, 8])
def test_the_gradients_of_a_convolution_repeat_with_as_many_threads(count):
    call = (
        "conv2d_gradients_into",
        filters,
        channels,
        pooled,
        images,
        3,
        1,
        1,
        1,
        2,
        winners,
        pooled,
    )
    results = []
    for team in (with_threads(1), with_threads(count), watched_team(count, id)):
        with team:
            results.append(np.vstack(outcome(*call)[:2]))
    np.testing.assert_allclose(results[1], results[0], atol=2e-4)
    np.testing.assert_array_equal(results[1], results[2])


@pytest.mark.parametrize("m, n, k", [(500, 333, 70), (9, 900, 800), (70, 65, 3001), (3000, 1, 500)])
@pytest.mark.parametrize("view", [np.asarray, np.asfortranarray, np.flip])
def test_products_have_the_bytes_of_one_thread(m, n, k, view):
    rng = np.random.default_rng(0)
    a, b, bias = (Random(*shape).draw(rng) for shape in ((m, k), (k, n), (n,)))

    def multiply():
        out = np.full((m, n), np.nan, np.float32)
        native.kernels().product(out, view(a), view(b), bias, False)
        twice = out.copy()
        native.kernels().product(twice, view(a), view(b), bias, True)
        np.testing.assert_allclose(twice, 2 * out, atol=1e-3)
        return [out, twice]

    assert_same_bytes_on_any_threads(multiply)


def test_attention_over_several_tiles_has_the_bytes_of_one_thread():
    rows = Random(701, 128)
    norms = Random(1, 1, 701)
    qkv = Random(701, 3 * 128)
    forward = ("attention_into", rows, norms, qkv, 1)
    backward = ("attention_backward_into", qkv, rows, rows, norms, qkv, 1)
    assert_same_bytes_on_any_threads(lambda: [*outcome(*forward), *outcome(*backward)])


@pytest.mark.parametrize("form", wire.BITS)
def test_wire_formats_have_the_bytes_of_one_thread(form):
    pieces = np.array([[0, 3, 9, 1], [1, 5, 200_000, 70_001], [275, 80_000, 20, 150_000]])
    nbytes = 861 * wire.record_bytes(form)

    def code():
        x, residual = Random(2, N).draw(np.random.default_rng(0))
        scratch = np.zeros(2 * nbytes, np.uint8)
        wire.encode(form, wire.table(pieces, []), scratch, x, residual, scratch, 1)
        wire.encode(form, wire.table(pieces, [0]), scratch, x, residual, scratch[nbytes:], 2)
        wire.decode(form, wire.table(pieces, [0, nbytes]), scratch, x, 3)
        return x, residual, scratch

    assert_same_bytes_on_any_threads(code)


def test_records_are_added_with_the_bytes_of_one_thread():
    def code():
        x, acc = Random(2, N).draw(np.random.default_rng(0))
        return [records.decode("int4", records.encode("int4", x, None, 0), acc, 0.3, add=True)]

    assert_same_bytes_on_any_threads(code)


def test_every_thread_finds_a_nan():
    with with_threads(5):
        for position in (*range(0, N, 9973), N - 1):
            x = np.ones(N, np.float32)
            x[position] = -7
            assert largest_magnitude(x) == 7
            x[position] = np.nan
            assert np.isnan(largest_magnitude(x))


def test_short_arrays_take_no_threads():
    seen = []
    with watched_team(64, seen.append):
        outcome("fold_into", Random(30_000), Random(30_000), "sum")
    assert not seen


def test_threads_compute_in_the_mode_of_their_caller():
    def update():
        p, g = Random(2, 10 * N).draw(np.random.default_rng(0))
        ops.sgd_into(p, g, 0.1, 1.0, 0.1)  # the threads start in the default mode
        with other_mode(True):
            ops.sgd_into(p, g, 0.1, 1.0, 0.1)
        return [p]

    assert_same_bytes_on_any_threads(update)


def test_several_callers_share_the_team():
    def count_up(step):
        x, term = np.zeros(N, np.float32), np.full(N, step, np.float32)
        for _ in range(50):
            ops.fold_into(x, term, "sum")
        return set(x.tolist())

    with with_threads(4), ThreadPoolExecutor(3) as callers:
        assert list(callers.map(count_up, (1, 2, 3))) == [{50}, {100}, {150}]


def busiest_thread(call, out):
    """Return the largest share of `out` that one of 16 threads writes; serial work is the first's."""
    flat = out.reshape(-1)
    flat[:] = np.nan
    writers = np.zeros(flat.size, int)
    unwritten = np.isnan(flat)

    def look():
        unwritten[:] = np.isnan(flat)

    def after(thread):
        writers[unwritten & ~np.isnan(flat)] = thread
        look()

    with watched_team(16, after, before=look):
        call()
    assert not np.isnan(flat).any()
    return np.bincount(writers).max() / flat.size


field, by_field = Random(1, 130, 100, 16), Random(1, 16)
tiles, field_winners = Random(1, 65, 50, 16), Random(1, 65, 50, 16, dtype="u1", below=4)
head, head_qkv, head_norms = Random(1003, 40), Random(1003, 120), Random(1, 1, 1003)

ONE_SAMPLE = [
    ("conv2d_into", tiles, field, filters, channels, 3, 1, 1, 1, 2, field_winners, True),
    ("conv2d_into", Random(1, 44, 34, 16), field, Random(392, 16), channels, 7, 3, 3, 2),
    ("conv2d_into", Random(1, 140, 110, 16), field, Random(16, 16), channels, 1, 5, 1),
    ("conv2d_backward_into", field, tiles, filters, 3, 1, 1, 1, 2, field_winners, tiles),
    ("conv2d_backward_into", field, Random(1, 44, 34, 16), Random(392, 16), 7, 3, 3, 2),
    ("conv2d_backward_into", field, Random(1, 33, 25, 16), Random(64, 16), 2, 0, 4),
    ("max_pool_into", tiles, field_winners, field, 2),
    (
        "max_pool_backward_into",
        field,
        Random(1, 43, 33, 16),
        Random(1, 43, 33, 16, dtype="u1", below=9),
        3,
    ),
    ("group_norm_into", field, by_field, by_field, field, channels, channels, 4),
    ("group_norm_backward_into", field, field, field, by_field, by_field, channels, 4),
    ("attention_into", head, head_norms, head_qkv, 1),
    ("attention_backward_into", head_qkv, head, head, head_norms, head_qkv, 1),
    ("gather_into", Random(1, N), Random(2, N), Random(1, dtype="i64", below=2), 2.0, 1.0),
    ("mean_squared_error_into", Random(1, N), Random(1, N), Random(1, N, dtype="f64"), 0.5),
]


@pytest.mark.slow
@pytest.mark.parametrize("call", ONE_SAMPLE, ids=lambda call: call[0])
def test_threads_share_one_large_sample(call):
    assert_same_bytes_on_any_threads(lambda: outcome(*call))
    name, *described = call
    rng = np.random.default_rng(0)
    arguments = [x.draw(rng) if isinstance(x, Random) else x for x in described]
    assert busiest_thread(lambda: getattr(ops, name)(*arguments), arguments[0]) < 0.25


@pytest.mark.parametrize("count", [1, 5])
@pytest.mark.parametrize("kernel, pad, stride", [(3, 1, 1), (5, 6, 2)])
def test_bands_of_a_large_image_give_the_results_of_the_reference(count, kernel, pad, stride):
    rng = np.random.default_rng(0)
    sides = [((side + 2 * pad - kernel) // stride + 1) // 2 for side in (183, 181)]
    shapes = (1, 183, 181, 16), (16 * kernel**2, 16), (16,), (1, *sides, 16)
    arrays = [rng.integers(-3, 4, shape) for shape in shapes]  # so sums are exact, and ties equal

    def results(dtype):
        x, weight, bias, dy = (array.astype(dtype) for array in arrays)
        y, dx, dweight, dbias = map(np.empty_like, (dy, x, weight, bias))
        settings = kernel, pad, stride, 1, 2, np.empty(dy.shape, np.uint8)
        ops.conv2d_into(y, x, weight, bias, *settings, True)
        ops.conv2d_backward_into(dx, dy, weight, *settings, y)
        ops.conv2d_gradients_into(dweight, dbias, dy, x, *settings, y)
        return y, dx, dweight, dbias

    with with_threads(count):
        for found, expected in zip(results(np.float32), results(np.float64), strict=True):
            np.testing.assert_array_equal(found, expected)


@pytest.mark.parametrize("dtype", ["f32", "f64"])
def test_the_squared_errors_of_a_long_row_are_numpys(dtype):
    rng = np.random.default_rng(0)
    dy, y, target = (Random(3, N, dtype=name).draw(rng) for name in ("f32", "f32", dtype))
    total, _ = ops.mean_squared_error_into(dy, y, target, 0.5)
    errors = y.astype(np.float64) - target
    np.testing.assert_array_equal(dy, (errors * (1 / N)).astype(np.float32))
    assert total == pytest.approx(np.square(errors).mean(1).sum(), rel=1e-12)


def test_long_rows_are_taken_as_numpy_takes_them():
    table = Random(4, N, dtype="f64").draw(np.random.default_rng(0))
    with with_threads(3):
        np.testing.assert_array_equal(
            native.take_rows(table, np.array([3, 0, 3])), table[[3, 0, 3]]
        )


def test_a_sum_of_many_short_arrays_is_shared():
    out, *terms = np.ones((17, 8192), np.float32)
    addresses = [native.address(term) for term in terms]

    def add():
        native.fold_ranks_into([native.address(out)], addresses, out.dtype, "sum", 0, out.size)

    assert busiest_thread(add, out) <= 1 / 8
    assert (out == 16).all()


FORKS_AND_SIGNALS = """
import os, pathlib, signal, sys, threading
import hpcai
import numpy as np
from hpcai import ops
from hpcai.ops import threads

if sys.argv[1] != "numpy":
    import torch
    torch.set_num_threads(3)
if sys.argv[1] == "torch at work":
    torch.ones(1 << 20)  # which starts its team
threads.limit(3)

def add():
    x = np.ones(1 << 19, np.float32)
    for _ in range(20):
        ops.fold_into(x, x, "sum")
    assert (x == 2**20).all()

signals = []
signal.signal(signal.SIGALRM, lambda *_: signals.append(1))
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
while len(signals) < 20:
    add()
signal.setitimer(signal.ITIMER_REAL, 0)

names = [path.read_text() for path in pathlib.Path("/proc/self/task").glob("*/comm")]

for _ in range(5):
    busy = threading.Thread(target=add)
    busy.start()
    if os.fork() == 0:
        assert threads.team.threads == 1
        add()
        threads.limit(2)
        add()
        os._exit(0)
    assert os.wait()[1] == 0
    busy.join()
    add()
print(threads.team, names.count("hpcai kernels\\n"), os.environ["OPENBLAS_THREAD_TIMEOUT"])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "library, expected",
    [
        ("numpy", "3 threads 2 20"),
        ("torch", "3 threads of OpenMP 2 20"),
        ("torch at work", "3 threads of OpenMP 0 20"),
    ],
)
def test_teams_survive_forks_and_signals(library, expected):
    pytest.importorskip(library.split()[0])
    variables = command.environment()
    variables.pop("OPENBLAS_THREAD_TIMEOUT")
    program = [sys.executable, "-c", FORKS_AND_SIGNALS, library]
    done = subprocess.run(program, env=variables, capture_output=True, text=True, timeout=100)
    assert done.stdout.strip() == expected, done.stderr
