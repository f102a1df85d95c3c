"""Muon on ranks: each hidden matrix is worked on once in the job, and all have the parameters of
one process.
"""

import numpy as np
import pytest

from hpcai.errors import UsageError
from hpcai.optim import optimizers, orthogonal
from hpcai.parallel import matrices
from hpcai.parallel.matrices import Elements, HiddenMatrix
from hpcai.strategies.strategy import UpdateSlices
from hpcai.strategies.wrappers.orthogonalized import split_segments
from hpcai.train.options import parser
from tests.support.train import planned
from tests.support.train.loop import final, options, train

pytestmark = pytest.mark.usefixtures("clean_environment")

TINY = (
    "--layers 1 --width 16 --heads 2 --context 8 --batch 12 --steps 6 --dtype f64 --optimizer muon "
    "--lr 0.01 --clip-norm 0.5"
)


@pytest.fixture
def text(tmp_path):
    (tmp_path / "text.txt").write_bytes(b"abcd efgh\n" * 300)
    return ["--data", f"text:{tmp_path / 'text.txt'}", *TINY.split()]


def assert_alike(tmp_path, run, other="one"):
    expected = final(tmp_path, other)
    actual = final(tmp_path, run)
    assert actual.keys() == expected.keys() or "local" in run
    for name, array in expected.items():
        if name in actual:
            np.testing.assert_allclose(
                actual[name],
                array,
                rtol=0,
                atol=1e-10 * np.abs(array).max(),
                err_msg=f"{run}: {name}",
            )


@pytest.mark.slow
def test_any_mesh_gives_the_parameters_of_one_process_and_works_on_each_matrix_once(
    tmp_path, text, monkeypatch
):
    calls = []
    plain = orthogonal.orthogonalize
    monkeypatch.setattr(orthogonal, "orthogonalize", lambda x: calls.append(x.shape) or plain(x))
    train(1, options(tmp_path, *text, run="one"))
    alone = sorted(calls)
    assert len(alone) == 6 * 6
    for ranks, more in (
        (3, "--mesh dp=3"),
        (2, "--mesh pp=2"),
        (2, "--mesh tp=2 --strategy local:4"),
        (3, "--zero 1"),
        (2, "--zero 2 --bucket-bytes 3000"),
        (2, "--zero 3 --bucket-bytes 3000"),
        (8, "--mesh dp=2,tp=2,pp=2 --zero 1 --bucket-bytes 3000"),
    ):
        calls.clear()
        train(ranks, options(tmp_path, *text, *more.split(), run=more))
        assert sorted(calls) == alone, more
        assert_alike(tmp_path, more)


@pytest.mark.slow
def test_muon_resumes_on_another_mesh(tmp_path, text):
    train(1, options(tmp_path, *text, run="one"))
    for steps, ranks, more in (
        ("2", 3, "--zero 2"),
        ("4", 2, "--mesh tp=2"),
        ("6", 4, "--mesh dp=2,pp=2 --zero 1"),
    ):
        train(ranks, options(tmp_path, *text, "--steps", steps, "--resume", "auto", *more.split()))
    assert_alike(tmp_path, "run")


def by_hand(model):
    """The two inner matrices of an mlp of four."""
    return optimizers.muon(model.layout, model.layout.slots[2:6:2])


@pytest.mark.slow
def test_the_strategy_equals_the_public_optimizer(tmp_path):
    flags = [
        "--hidden",
        "16,12,8",
        "--steps",
        "8",
        "--dtype",
        "f64",
        "--lr",
        "0.01",
        "--clip-norm",
        "0.01",
    ]  # which shortens each gradient
    train(1, options(tmp_path, *flags, "--optimizer", f"{__name__}:by_hand", run="one"))
    for run, more in (("named", "--zero 1"), ("summed", "--compress reproducible --dtype f32")):
        train(2, options(tmp_path, *flags, "--optimizer", "muon", *more.split(), run=run))
    assert_alike(tmp_path, "named")
    np.testing.assert_allclose(
        final(tmp_path, "summed")["params"], final(tmp_path, "one")["params"], atol=1e-4
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "more",
    ["--compress reproducible", "--dtype bf16", "--dtype f16 --zero 2", "--compress int8 --zero 1"],
)
def test_copies_stay_alike_with_other_strategies(tmp_path, more):
    """Replicas are compared at each epoch's end."""
    flags = (
        f"--hidden 32,32 --epochs 2 --optimizer muon --lr 0.03 --compress-smallest 1 {more}".split()
    )
    assert train(3, options(tmp_path, *flags))["test_accuracy"] > 0.85


def test_hidden_matrices_are_those_between_the_first_and_the_last_layer(text):
    chosen = parser.parse(text)
    model = planned.build_model(chosen, planned.load_local(chosen))
    hidden = matrices.hidden(model, model)
    assert [(matrix.name, matrix.shape) for matrix in hidden] == [
        *[("block1/attention/qkv.weight", (16, 16))] * 3,
        ("block1/attention/out.weight", (16, 16)),
        ("block1/hidden/up.weight", (64, 16)),
        ("block1/hidden/down.weight", (64, 16)),
    ]
    assert all(
        matrix.where.stop - matrix.where.start == np.prod(matrix.shape) and matrix.first == 0
        for matrix in hidden
    )


def test_segments_are_split_between_matrices_and_the_rest():
    """A shard of two runs; the second matrix is the rear half of one that two ranks split."""
    hidden = [
        HiddenMatrix("a", (2, 4), slice(16, 24)),
        HiddenMatrix("b", (4, 4), slice(32, 40), first=8),
    ]
    places = [
        UpdateSlices(*[slice(0, 20)] * 3, slice(0, 20)),
        UpdateSlices(slice(100, 120), slice(20, 40), slice(20, 40), slice(20, 40)),
    ]
    inside, rest = split_segments(places, hidden)
    assert inside == [
        {
            Elements(0, 0, 4): UpdateSlices(*[slice(16, 20)] * 4),
            Elements(0, 4, 8): UpdateSlices(slice(100, 104), *[slice(20, 24)] * 3),
        },
        {Elements(1, 8, 16): UpdateSlices(slice(112, 120), *[slice(32, 40)] * 3)},
    ]
    assert rest == [
        UpdateSlices(*[slice(0, 16)] * 4),
        UpdateSlices(slice(104, 112), *[slice(24, 32)] * 3),
    ]


def test_a_model_without_hidden_matrices_is_refused_before_anything_is_written(tmp_path):
    with pytest.raises(UsageError, match="model mlp has none; take adamw"):
        train(2, options(tmp_path, "--optimizer", "muon", "--hidden", "16", "--steps", "1"))
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    "flags, words",
    [
        ("--zero 1 --redundancy 1", "muon does not work with --redundancy 1"),
        ("--elastic shrink", "muon needs --elastic never"),
    ],
)
def test_options_incompatible_with_muon_are_refused(flags, words):
    with pytest.raises(UsageError, match=words):
        parser.parse(["--optimizer", "muon", *flags.split()])
