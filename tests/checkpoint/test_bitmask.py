"""Runs that are mostly 0 take fewer bytes, and every reader gets the same elements, bit for bit."""

import json
import shutil

import numpy as np
import pytest

from hpcai.checkpoint import format, shards, weights
from hpcai.checkpoint.image import ShardImage
from hpcai.checkpoint.shards import checksum
from hpcai.common.xp import bfloat16
from hpcai.errors import CheckpointError
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.train.loop import final, options, train
from tests.train.mutations import sealed, text_of

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.mark.parametrize(
    "dtype",
    [np.float64, np.float32, np.float16, bfloat16, np.int64, np.int8],
    ids=lambda one: np.dtype(one).name,
)
@pytest.mark.parametrize("size", [1, 7, 64, 1001])
def test_elements_come_back_bit_for_bit(dtype, size):
    rng = np.random.default_rng(size)
    for left in (0, 0.1, 0.5):
        values = np.where(rng.random(size) < left, rng.integers(-9, 9, size), 0).astype(dtype)
        if values.dtype.kind != "i":
            values[rng.integers(size)] = rng.choice([-0.0, np.nan, -np.inf])
        actual = shards.pack_sparse(values)
        if actual is None:
            assert size < 64 or left == 0.5
            continue
        content, count = actual
        assert content.nbytes == shards.nbytes(size, values.itemsize, count) < values.nbytes
        assert content.nbytes % values.itemsize == 0
        back = shards.unpack_sparse(content.tobytes(), size, values.dtype, count)
        assert back.dtype == values.dtype
        assert back.tobytes() == values.tobytes()


def test_runs_with_few_zeros_stay_as_they_are():
    values = np.ones(6400, np.float32)
    values[:599] = 0  # the bitmask takes 200 elements, and a sixteenth must be saved
    assert shards.pack_sparse(values) is None
    values[:600] = 0
    assert shards.pack_sparse(values) is not None


def test_one_element_is_not_taken_for_two():
    with pytest.raises(ValueError):
        shards.unpack_sparse(
            np.float32(1).tobytes() + bytes([3, 0, 0, 0]), 8, np.dtype(np.float32), 1
        )


FLAGS = [
    "--hidden",
    "64",
    "--optimizer",
    "adam",
    "--prune",
    "0.9",
    "--prune-end",
    "2",
    "--prune-every",
    "1",
]


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    """The folder of a run with bitmasks and of the same run without; the environment is clean, as
    nothing else is set.
    """
    folder = tmp_path_factory.mktemp("both")
    train(2, options(folder, *FLAGS, "--steps", "3"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ShardImage, "sparse", lambda image: image)
        train(2, options(folder, *FLAGS, "--steps", "3", run="dense"))
    return folder


def test_a_pruned_run_has_smaller_checkpoints_with_the_same_content(both):
    assert weights.stored_bytes(str(both / "run")) < 0.15 * weights.stored_bytes(
        str(both / "dense")
    )
    actual = final(both)
    expected = final(both, "dense")
    assert actual.keys() == expected.keys()
    assert all(actual[name].tobytes() == expected[name].tobytes() for name in expected)
    assert 0.85 < (actual["params"] == 0).mean() < 0.95


def test_the_file_is_one_of_safetensors(both):
    load = pytest.importorskip("safetensors.numpy").load_file
    (file,) = newest_checkpoint(both / "run").glob("*.safetensors")
    tensors = load(file)
    expected = final(both)["params"]
    nonzero = np.unpackbits(
        tensors["params/0.bitmask"], count=expected.size, bitorder="little"
    ).astype(bool)
    np.testing.assert_array_equal(nonzero, expected != 0)
    np.testing.assert_array_equal(tensors["params/0.compressed"], expected[nonzero])


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [["--zero", "3"], ["--mesh", "pp=2"]], ids=" ".join)
def test_a_run_goes_on_from_either_to_the_same_bits(both, tmp_path, mesh):
    ends = []
    for run in ("run", "dense"):
        begin = ["--resume", str(newest_checkpoint(both / run))]
        train(2, options(tmp_path, *FLAGS, *mesh, "--steps", "5", *begin, run=run))
        ends.append(final(tmp_path, run))
    assert all(ends[0][name].tobytes() == array.tobytes() for name, array in ends[1].items())


def test_a_bitmask_of_other_elements_is_refused(both, tmp_path):
    """All checksums are right, as a forger would make them."""
    folder = shutil.copytree(newest_checkpoint(both / "run"), tmp_path / "step-000000003")
    fields = json.loads(text_of(folder) + "}")
    shard = fields["shards"][0]
    file = folder / shard["file"]
    raw = bytearray(file.read_bytes())
    runs = shards.read_header(bytes(raw[: shard["header"][0]]))
    run = next(run for run in runs if run.array == "params")
    raw[run.at + 4 * run.nonzero] ^= 1
    runs[runs.index(run)] = run._replace(checksum=checksum(raw[run.at : run.at + run.nbytes]))
    header = shards.header(runs)
    file.write_bytes(header + raw[len(header) :])
    shard["header"][1] = checksum(header)
    (folder / "manifest.json").write_bytes(sealed(json.dumps(fields)[:-1]))
    with pytest.raises(
        CheckpointError,
        match=r"is corrupt: shard-.* has another number of elements than its bitmask, in params\[0:",
    ):
        format.read(folder)
