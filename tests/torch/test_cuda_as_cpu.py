"""Pretended GPUs are named and selected as CUDA's are."""

import pytest

torch = pytest.importorskip("torch")

from hpcai.torch.launcher import cuda_as_cpu  # noqa: E402


def test_cuda_without_an_index_is_the_current_gpu():
    gpus = cuda_as_cpu._Gpus()
    assert gpus.index_of("cuda") == 0
    gpus.select("cuda:2")
    devices = (
        "cuda",
        torch.device("cuda"),
        "cuda:0",
        0,
        torch.device("cuda", 1),
        gpus.devices[3],
        "cpu",
    )
    assert [gpus.index_of(device) for device in devices] == [2, 2, 0, 0, 1, 3, None]
    for unchanged in ("cuda", None, -1):
        gpus.select(unchanged)
        assert gpus.index_of("cuda") == 2
    with gpus.selected(0):
        assert gpus.index_of("cuda") == 0
    assert gpus.index_of("cuda") == 2
