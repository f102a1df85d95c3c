"""What surrounds training takes GPU arrays and GPU runs: evaluation, robust rules, verification,
embeddings and the registry.
"""

import numpy as np
import pytest

import hpcai
from hpcai import nn
from hpcai.comm import threads
from hpcai.embeddings.tables import Embeddings
from hpcai.nn.metrics import MetricAccumulator
from hpcai.reduce import robust
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.verify import Verified
from hpcai.tools.registry import changes
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.reproducing import reproduce, require_same
from tests.support import device

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


@pytest.fixture
def cupy():
    return device.library("cupy")


@device.only_standin
def test_evaluation_leaves_a_language_model_s_logits_on_the_gpu(cupy):
    model = nn.sequential(
        "head", nn.unembedding("head", 1000, 4), loss=nn.token_cross_entropy(tokens=1000)
    )
    logits = cupy.asarray(np.zeros((8, 1000), np.float32))
    target = cupy.asarray(np.zeros((2, 4), np.int64))
    with device.copies() as transfers:
        MetricAccumulator(model, 1000, context=4).add(logits, target)
    assert sum(transfer.nbytes for transfer in transfers) <= target.nbytes


@pytest.mark.parametrize("name", ["clip", "centered", "median", "trimmed:1", "verified"])
def test_robust_and_verified_reductions_have_the_bits_of_the_cpu(cupy, name):
    """The length does not divide among the ranks, and for the robust rules one rank has a NaN."""
    reducer = by_name("none", 1) if name == "verified" else robust.by_name(name)
    rows = np.random.default_rng(0).standard_normal((3, 101), np.float32)
    if name != "verified":
        rows[1, 7] = np.nan

    def program(comm, xp):
        x = xp.array(rows[comm.rank])
        return cupy.asnumpy(
            reducer.reduce(x, Verified(comm) if name == "verified" else comm, reducer.init(x)).mean
        )

    expected = threads.run(3, program, np)
    assert np.isfinite(expected).all()
    np.testing.assert_array_equal(threads.run(3, program, cupy), expected)


def test_embeddings_take_ids_and_gradients_on_a_gpu(cupy):
    def program(comm):
        tables = Embeddings({"user": (10, 2)}, std=0, comm=comm)
        ids = {"user": cupy.asarray([7])}
        tables.update(ids, {"user": cupy.asarray([[1.0, -2.0]])}, lr=0.5)
        return tables.lookup(ids)["user"].tolist()

    assert threads.run(2, program) == [[[-1.0, 2.0]]] * 2


def test_a_gpu_run_is_reproduced_and_another_device_is_named(cupy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    registry = Registry("models")
    comm = threads.alone()
    trained = hpcai.fit("softmax", "digits", comm, run_dir="run", steps=2, device="cuda")
    changes.register(registry, "softmax", trained.checkpoint)
    again = reproduce(registry, "softmax", comm)
    assert "is reproduced" in require_same(again)
    assert not again.differences
    _, gpu = reproduce(registry, "softmax", comm, "on-cpu", ["device=cpu"]).differences
    assert gpu.startswith("the GPU: none (was ")
    assert f"with cupy {cupy.__version__}" in gpu
