"""cuDNN's graphs on its stand-in: their values, the trial before a run, and the fallback."""

import importlib
import os
import sys
from unittest import mock

import numpy as np
import pytest

from bench.training import gpu_roofline
from hpcai import ops
from hpcai.comm import threads
from hpcai.common import log
from hpcai.common.xp import DTYPES
from hpcai.doctor.selfcheck import worker
from hpcai.ops.gpu import cudnn, cudnn_trial
from hpcai.ops.reference import gated, images, rows
from tests.support import device
from tests.support.train.device import GPT, run

pytestmark = [pytest.mark.slow, device.only_standin, pytest.mark.usefixtures("clean_environment")]

BF16 = DTYPES["bf16"]
CNN = "--model cnn --channels 2 --batch 16"
ON_GPU = "--dtype", "bf16", "--device", "cuda"


@pytest.fixture
def executed(monkeypatch):
    """Install the stand-in, and return the list of the graphs that it runs."""
    device.library("cupy")
    monkeypatch.syspath_prepend(f"{device.STANDIN}/with_cudnn")
    monkeypatch.setattr(cudnn, "use", type(cudnn.use)())
    cudnn._plan.cache_clear()
    log.notice_once.cache_clear()
    yield importlib.import_module("cudnn").executed
    cudnn._plan.cache_clear()
    del sys.modules["cudnn"]


def names(executed):
    return {name for name, _, _ in executed}


def assert_as_reference(operation, reference, dtype, *arguments):
    """Compare all arrays after a call. Arrays of f64 are given in `dtype`, the others as they are."""
    xp = device.library("cupy")
    is_array = [isinstance(x, np.ndarray) for x in arguments]
    given = [x.astype(dtype) if getattr(x, "dtype", None) == np.float64 else x for x in arguments]
    on_gpu = device.on(xp, given)
    expected = [x.astype(np.float32) if isinstance(x, np.ndarray) else x for x in given]
    with xp.cuda.Stream():
        operation(*on_gpu)
    reference(*expected)
    for actual, wanted, _ in filter(
        lambda row: row[2], zip(on_gpu, expected, is_array, strict=True)
    ):
        tolerance = abs(wanted).max() * float(np.spacing(dtype.type(1)))
        np.testing.assert_allclose(actual.get().astype(np.float32), wanted, atol=tolerance)
    return expected


@pytest.mark.parametrize("dtype", ["bf16", "f16"])
@pytest.mark.parametrize(
    "kv_heads, group, window",
    [(3, None, 0), (1, 4, 0), (3, 1, 4), (2, 3, 0), (2, 2, 1), (2, 2, 99)],
)
def test_attention_equals_the_reference(executed, dtype, kv_heads, group, window):
    cudnn.use.kinds = [cudnn.ATTENTION]
    draw = np.random.default_rng(0).normal
    heads = kv_heads * (group or 1)
    y = draw(size=(22, heads * 16))
    norms = np.zeros((2, heads, 11), np.float32)
    if group is None:
        x, settings = draw(size=(22, 3 * heads * 16)), (heads, None)
        forward = ops.attention_into, rows.attention_into
        backward = ops.attention_backward_into, rows.attention_backward_into
    else:
        x, settings = draw(size=(22, kv_heads, group + 2, 16)), (None, window, 0.0)
        forward = ops.gqa_into, gated.gqa_into
        backward = ops.gqa_backward_into, gated.gqa_backward_into
    y, norms, *_ = assert_as_reference(*forward, DTYPES[dtype], y, norms, x, *settings)
    arrays = draw(size=x.shape), draw(size=y.shape), y.astype(np.float64), norms, x
    assert_as_reference(*backward, DTYPES[dtype], *arrays, *settings)
    assert names(executed) == {"sdpa", "sdpa_backward"}


@pytest.mark.parametrize(
    "channels, kernel, pad, stride, groups",
    [(3, 7, 3, 2, 1), (8, 1, 0, 1, 1), (1, 3, 1, 1, 1), (4, 2, 0, 3, 2), (6, 3, 2, 1, 6)],
)
def test_convolutions_equal_the_reference(executed, channels, kernel, pad, stride, groups):
    cudnn.use.kinds = [cudnn.CONVOLUTIONS]
    draw = np.random.default_rng(0).normal
    x = draw(size=(2, 9, 7, channels))
    weight = draw(size=(kernel * kernel * channels // groups, 12))
    y = draw(size=(2, *((side + 2 * pad - kernel) // stride + 1 for side in (9, 7)), 12))
    sizes = kernel, pad, stride, groups, 1, None
    bias = draw(size=12)
    assert_as_reference(ops.conv2d_into, images.conv2d_into, BF16, y, x, weight, bias, *sizes, True)
    backward = ops.conv2d_backward_into, images.conv2d_backward_into
    assert_as_reference(*backward, BF16, x, y, weight, *sizes, None)
    gradients = ops.conv2d_gradients_into, images.conv2d_gradients_into
    assert_as_reference(
        *gradients, BF16, weight.astype("f4"), bias.astype("f4"), y, x, *sizes, None
    )
    assert names(executed) == {"conv_fprop", "conv_dgrad", "conv_wgrad"}


def test_what_cudnn_lacks_goes_to_the_own_kernels(executed):
    refusals = []
    cudnn.use.kinds = [cudnn.ATTENTION]
    cudnn.use.on_refusal = refusals.append
    draw = np.random.default_rng(0).normal
    norms = np.zeros((2, 2, 4), np.float32)
    for width, cap in ((12, 0.0), (16, 2.0)):
        arrays = draw(size=(8, 2 * width)), norms, draw(size=(8, 1, 4, width))
        assert_as_reference(ops.gqa_into, gated.gqa_into, BF16, *arrays, None, 0, cap)
    assert not executed
    (refusal,) = refusals
    assert refusal.startswith("cuDNN takes no [2, 2, 4, 12]")


def test_a_shape_without_a_plan_gets_one_notice_and_the_own_kernels(
    tmp_path, monkeypatch, capsys, executed
):
    frontend = sys.modules["cudnn"]

    def refuse_narrow_heads(q, *others):
        if q.dim[3] < 32:
            raise frontend.cudnnGraphNotSupportedError("too narrow")

    monkeypatch.setattr(frontend, "_require_heads", refuse_narrow_heads)
    losses = run(tmp_path, GPT, 1, "refused", *ON_GPU)
    assert capsys.readouterr().err.count("no plan for the attention backward of [8, 2, 8, 8]") == 1
    monkeypatch.setenv("HPCAI_CUDNN", "0")
    assert losses == run(tmp_path, GPT, 1, "own", *ON_GPU)


def plant_wrong_stride(monkeypatch, operation, index, is_planted=lambda: True):
    """Swap two strides of one array of an operation's graphs."""
    plan = cudnn._plan

    def planted(name, layouts, *more):
        if name is operation and is_planted():
            shape, (*outer, row, column), dtype = layouts[index]
            layouts = list(layouts)
            layouts[index] = shape, (*outer, min(row, column), min(row, column)), dtype
            if "attention" in operation.__name__:  # whose last stride must be 1
                layouts[index] = shape, (outer[0], 0, row, column), dtype
        return plan(name, tuple(layouts), *more)

    monkeypatch.setattr(cudnn, "_plan", planted)
    planted.cache_clear = plan.cache_clear


@pytest.mark.parametrize(
    "operation, arrays",
    [
        (cudnn._attention, range(5)),
        (cudnn._attention_backward, range(9)),
        (cudnn._convolution, (0, 1, 3)),
        (cudnn._convolution_backward, range(3)),
        (cudnn._convolution_gradient, range(3)),
    ],
)
def test_the_trial_notices_a_wrong_stride_of_any_array(executed, operation, arrays):
    xp = device.library("cupy")
    kind = cudnn.ATTENTION if "attention" in operation.__name__ else cudnn.CONVOLUTIONS
    for index in arrays:
        with pytest.MonkeyPatch.context() as patch:
            plant_wrong_stride(patch, operation, index)
            assert "differs from hpcai's" in cudnn_trial.problem(kind, xp, BF16), index
    assert not cudnn.use.kinds


def test_the_doctor_runs_the_trials(executed):
    (cases,) = threads.run(1, worker.cases_of, "cuDNN", True)
    assert {title: list(case()) for title, case in cases} == {
        f"{kind} {dtype}": [] for kind in ("attention", "convolutions") for dtype in ("bf16", "f16")
    }
    assert len(names(executed)) == 5


@pytest.mark.parametrize("flags", [GPT, CNN, f"{GPT} --model llama --mesh pp=2"])
def test_a_run_learns_as_without_cudnn(tmp_path, monkeypatch, capsys, executed, flags):
    by_cudnn = run(tmp_path, flags, 2, "cudnn", *ON_GPU)
    assert len(executed) > 2 * 6  # more than the trials
    assert capsys.readouterr().err.count("cuDNN has passed its trial") == 1
    executed.clear()
    monkeypatch.setenv("HPCAI_CUDNN", "0")
    np.testing.assert_allclose(by_cudnn, run(tmp_path, flags, 2, "own", *ON_GPU), rtol=5e-3)
    assert not executed


def test_all_ranks_fall_back_with_one_notice_if_one_rank_finds_a_difference(
    tmp_path, monkeypatch, capsys, executed
):
    turns = iter([True])  # only the first graph of the first rank to get there
    plant_wrong_stride(monkeypatch, cudnn._attention, 1, lambda: next(turns, False))
    losses = run(tmp_path, GPT, 2, "planted", *ON_GPU)
    assert len(executed) == 2 * 4  # only the trials
    (notice,) = (line for line in capsys.readouterr().err.splitlines() if "cuDNN" in line)
    assert "no cuDNN for the attention, so hpcai's slower kernels run: on rank" in notice
    monkeypatch.setenv("HPCAI_CUDNN", "0")
    assert losses == run(tmp_path, GPT, 2, "own", *ON_GPU)


def test_reproducible_takes_the_own_kernels(tmp_path, executed):
    run(tmp_path, f"{GPT} --compress reproducible", 1, "run", "--device", "cuda")
    assert not executed


def test_the_frontend_gets_the_runtime_that_cupy_finds(executed, monkeypatch):
    """`make cuda-install-test` tries the real libraries."""
    load = mock.Mock(side_effect=lambda name: mock.Mock(abs_path=f"/pip/lib{name}.so.13"))
    monkeypatch.setattr("cuda.pathfinder.load_nvidia_dynamic_lib", load)
    monkeypatch.setattr(cudnn, "_load_cuda", cudnn._load_cuda.__wrapped__)
    with mock.patch.dict(os.environ, clear=True):
        cudnn.library()
        assert os.environ["CUDNN_FRONTEND_CUDART_LIB_NAME"] == "libcudart.so.13"
    load.assert_any_call("nvrtc")


def test_the_doctor_tries_on_a_v100_only_what_cudnn_has_for_it(executed, monkeypatch):
    device.pretend_capability(monkeypatch, "70")
    assert [name for name, _ in worker._cudnn_cases(device.library("cupy"))] == ["convolutions f16"]


def test_a_run_without_the_frontend_says_what_to_install(tmp_path, monkeypatch, capsys):
    device.library("cupy")
    monkeypatch.setitem(sys.modules, "cudnn", None)
    log.notice_once.cache_clear()
    run(tmp_path, GPT, 1, "run", *ON_GPU)
    assert "pip install nvidia-cudnn-frontend" in capsys.readouterr().err


def test_gpt2_computes_on_tensor_cores_and_a_resnet_moves_half_the_bytes(executed):
    gpt2, resnet, _ = gpu_roofline.RUNS.values()
    with device.calls(dry=True):
        assert gpu_roofline.aligned_share(gpu_roofline.work_of_a_step(gpt2, True)) > 0.99
        own, by_cudnn = (gpu_roofline.work_of_a_step(resnet, has) for has in (False, True))
    assert sum(work.nbytes for work in by_cudnn) < sum(work.nbytes for work in own) / 2
