"""Pruned weights are exactly 0 after every step, and the same weights on any mesh."""

import os

import numpy as np
import pytest

from hpcai import nn
from hpcai.errors import CheckpointError, UsageError
from hpcai.strategies.wrappers.pruned import PruningPlan
from hpcai.train.api import fit, load
from tests.support.strategies.pruned import text as text
from tests.support.train.loop import options, train

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

LEG = 250 if os.environ.get("HPCAI_ALL") else 6


def final(folder, run="run"):
    """The parameters of a run, by name."""
    return load(folder / run).parameters


def matrices(arrays):
    """The arrays that are pruned."""
    return {
        name: array
        for name, array in arrays.items()
        if name.endswith(".weight") and "norm" not in name
    }


def zeros(arrays):
    return np.concatenate([(array == 0).reshape(-1) for array in matrices(arrays).values()])


@pytest.fixture(scope="module")
def alone(tmp_path_factory, text):
    folder = tmp_path_factory.mktemp("alone")
    flags = [
        "--steps",
        "8",
        "--dtype",
        "f64",
        "--optimizer",
        "adamw",
        "--clip-norm",
        "0.1",
        "--prune",
        "0.7",
        "--prune-every",
        "2",
    ]
    for ranking in ("global", "layer"):
        train(1, options(folder, *text, *flags, "--prune-ranking", ranking, run=ranking))
    return flags, {ranking: final(folder, ranking) for ranking in ("global", "layer")}


@pytest.mark.parametrize("ranking", ["global", "layer"])
@pytest.mark.parametrize(
    "ranks, mesh",
    [
        (2, ["--zero", "1"]),
        (3, ["--zero", "2"]),
        (2, ["--zero", "3"]),
        (4, ["--mesh", "dp=2,tp=2", "--zero", "1"]),
        (4, ["--mesh", "dp=2,tp=2"]),
        (2, ["--mesh", "pp=2", "--tied"]),
    ],
)
def test_any_mesh_prunes_the_same_weights(tmp_path, text, alone, ranking, ranks, mesh):
    flags, expected = alone
    train(ranks, options(tmp_path, *text, *flags, "--prune-ranking", ranking, *mesh))
    actual = final(tmp_path)
    if "--tied" not in mesh:
        for name, array in expected[ranking].items():
            np.testing.assert_allclose(actual[name], array, rtol=0, atol=1e-9, err_msg=name)
    sizes = [array.size for array in matrices(actual).values()]
    assert zeros(actual).sum() == (
        round(0.7 * sum(sizes)) if ranking == "global" else sum(round(0.7 * size) for size in sizes)
    )


def test_arrays_that_several_ranks_have_count_once(tmp_path, text):
    """Tied embeddings are on two stages, norms and positions on all tensor-parallel ranks."""
    flags = [
        "--steps",
        "6",
        "--dtype",
        "f64",
        "--tied",
        "--prune",
        "0.4",
        "--prune-arrays",
        "*.weight,embedding.*",
    ]
    train(1, options(tmp_path, *text, *flags, run="alone"))
    expected = final(tmp_path, "alone")
    assert (expected["embedding.token"] == 0).any()
    for mesh in ("pp=2", "tp=2", "dp=2,tp=2"):
        train(4 if "dp" in mesh else 2, options(tmp_path, *text, *flags, "--mesh", mesh, run=mesh))
        for name, array in final(tmp_path, mesh).items():
            np.testing.assert_allclose(
                array, expected[name], rtol=0, atol=1e-9, err_msg=f"{mesh} {name}"
            )


@pytest.mark.parametrize(
    "optimizer",
    [["momentum"], ["adam", "--weight-decay", "0.1"], ["adamw", "--dtype", "bf16"], ["muon"]],
    ids=lambda flags: flags[0],
)
def test_pruned_weights_stay_0_over_resumes_and_other_meshes(tmp_path, text, optimizer):
    """A fraction of 0.6 is reached in the first leg; then nothing may revive."""
    flags = [
        *text,
        "--optimizer",
        *optimizer,
        "--prune",
        "0.6",
        "--prune-end",
        str(LEG // 2),
        "--prune-every",
        "1",
    ]
    legs = [
        (1, []),
        (2, ["--zero", "1"]),
        (2, ["--mesh", "tp=2"]),
        (3, ["--zero", "3"]),
        (2, ["--mesh", "pp=2"]),
    ]
    if optimizer[0] == "muon":
        legs = legs[:3]
    before = None
    for number, (ranks, mesh) in enumerate(legs, 1):
        train(
            ranks,
            options(tmp_path, *flags, *mesh, "--steps", str(number * LEG), "--resume", "auto"),
        )
        actual = zeros(final(tmp_path))
        assert actual.sum() == round(0.6 * actual.size)
        assert before is None or (actual == before).all()
        before = actual


def test_a_longer_run_revives_nothing(tmp_path, text):
    """Its schedule is another one, by which nothing would be pruned yet.

    A matrix that begins with zeros learns all the same.
    """
    flags = [*text, "--prune", "0.8"]
    train(1, options(tmp_path, *flags, "--steps", "4"))
    before = zeros(final(tmp_path))
    assert before.mean() == pytest.approx(0.8, abs=1e-3)
    train(
        2,
        options(
            tmp_path,
            *flags,
            "--steps",
            "8",
            "--prune-begin",
            "7",
            "--prune-end",
            "7",
            "--zero",
            "1",
            "--resume",
            "auto",
        ),
    )
    assert (zeros(final(tmp_path)) == before).all()


def test_a_resume_without_the_option_keeps_zeros_and_says_so(tmp_path, text, capsys):
    train(
        1,
        options(
            tmp_path,
            *text,
            "--steps",
            "4",
            "--prune",
            "0.8",
            "--prune-arrays",
            "*.weight,embedding.token",
        ),
    )
    before = {name: array == 0 for name, array in final(tmp_path).items()}
    assert before["embedding.token"].any()
    # the second time from a run that had no option either
    for steps, amount in (("6", "0.8"), ("8", "keep")):
        capsys.readouterr()
        train(2, options(tmp_path, *text, "--steps", steps, "--resume", "auto"))
        assert (
            capsys.readouterr().err.count(
                f"with --prune {amount}, so its weights that are 0 stay 0"
            )
            == 1
        )
        after = final(tmp_path)
        assert all(
            (after[name][zero] == 0).all()
            for name, zero in before.items()
            if name.endswith((".weight", "token"))
        )


def test_zeros_of_the_beginning_learn(tmp_path):
    def model():
        zero = nn.linear("linear2", 8, 3)
        weight = zero.parameters["weight"]._replace(initial="constant", scale=0.0)
        parts = (
            nn.linear("linear1", 2, 8),
            nn.relu(),
            zero._replace(parameters=zero.parameters | {"weight": weight}),
        )
        return nn.sequential("zeros", *parts, loss=nn.softmax_cross_entropy())

    data = np.random.default_rng(0).standard_normal((30, 2)).astype(np.float32), np.arange(30) % 3
    fit(model(), data, steps=20, prune=0.5, run_dir=tmp_path / "run")
    assert zeros(final(tmp_path)).mean() == 0.5


def test_only_zeros_of_a_checkpoint_are_kept(tmp_path, text, capsys):
    train(1, options(tmp_path, *text, "--steps", "4", "--prune", "0.5", run="first"))
    before = zeros(final(tmp_path, "first"))
    weights = ["--weights", str(tmp_path / "first"), "--steps", "5"]
    train(2, options(tmp_path, *text, *weights, "--prune", "keep", "--zero", "2", run="kept"))
    assert (zeros(final(tmp_path, "kept")) == before).all()
    assert "loses its sparsity" not in capsys.readouterr().err
    train(1, options(tmp_path, *text, *weights, run="revived"))
    assert "loses its sparsity. To keep them 0, pass --prune keep" in capsys.readouterr().err
    assert not zeros(final(tmp_path, "revived")).any()
    train(1, options(tmp_path, *text, *weights, "--prune", "0.8", run="more"))
    after = zeros(final(tmp_path, "more"))
    assert after[before].all()
    assert after.sum() == round(0.8 * after.size)


def test_masked_training_is_that_of_pytorch(tmp_path):
    """torch.nn.utils.prune computes with weight * mask, so the gradient that is clipped has zeros
    there too.
    """
    torch = pytest.importorskip("torch")
    from torch.nn.utils import prune

    x = np.random.default_rng(0).standard_normal((40, 6)).astype(np.float32)
    data = (x, np.arange(40) % 3, x[:5], np.arange(5) % 3)
    common = {"hidden": (8,), "batch": 40, "dtype": "f64"}
    fit("mlp", data, steps=8, prune=0.5, run_dir=tmp_path / "first", **common)
    begin = final(tmp_path, "first")
    further = {
        "optimizer": "adam",
        "lr": 0.01,
        "weight_decay": 0.1,
        "clip_norm": 0.02,
        "prune": "keep",
    }
    fit(
        "mlp",
        data,
        steps=10,
        weights=tmp_path / "first",
        run_dir=tmp_path / "run",
        **common,
        **further,
    )

    layers = {
        name: torch.nn.Linear(*begin[f"{name}.weight"].shape).double()
        for name in ("linear1", "linear2")
    }
    for name, layer in layers.items():
        layer.weight.data, layer.bias.data = (
            torch.tensor(begin[f"{name}.{key}"].T) for key in ("weight", "bias")
        )
        prune.custom_from_mask(layer, "weight", layer.weight != 0)
    model = torch.nn.Sequential(layers["linear1"], torch.nn.ReLU(), layers["linear2"])
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01, weight_decay=0.1)
    for _ in range(10):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(
            model(torch.tensor(x).double()), torch.tensor(data[1])
        ).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.02)
        optimizer.step()
    model(torch.tensor(x).double())  # computes the masked weights
    for name, layer in layers.items():
        np.testing.assert_allclose(
            final(tmp_path)[f"{name}.weight"], layer.weight.detach().numpy().T, rtol=0, atol=1e-7
        )


MOVEMENT = ["--prune-importance", "movement", "--prune-every", "2", "--prune-end", "6"]


def test_weights_that_gradients_drove_towards_0_go_first(tmp_path):
    """PyTorch's gradients, and the sums of -g w of all steps before."""
    torch = pytest.importorskip("torch")
    x = np.random.default_rng(0).standard_normal((40, 6)).astype(np.float32)
    data = (x, np.arange(40) % 3, x[:5], np.arange(5) % 3)
    common = {"hidden": (8,), "batch": 40, "dtype": "f64", "lr": 0.1}
    begin = fit("mlp", data, steps=1, run_dir=tmp_path / "first", **common).parameters
    further = {
        "prune": 0.6,
        "prune_importance": "movement",
        "prune_begin": 5,
        "prune_end": 5,
        "prune_every": 9,
    }
    fit(
        "mlp",
        data,
        steps=8,
        weights=tmp_path / "first",
        run_dir=tmp_path / "run",
        optimizer="momentum",
        **common,
        **further,
    )

    params = {name: torch.tensor(array, requires_grad=True) for name, array in begin.items()}
    weights = [params["linear1.weight"], params["linear2.weight"]]
    scores = [torch.zeros_like(tensor) for tensor in weights]
    masks = [torch.ones_like(tensor) for tensor in weights]
    optimizer = torch.optim.SGD(params.values(), lr=0.1, momentum=0.9)
    for step in range(8):
        first, second = (tensor * mask for tensor, mask in zip(weights, masks, strict=True))
        hidden = torch.relu(torch.tensor(x).double() @ first + params["linear1.bias"])
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(
            hidden @ second + params["linear2.bias"], torch.tensor(data[1])
        ).backward()
        if step == 5:
            bound = (
                torch.cat([tensor.flatten() for tensor in scores])
                .sort()
                .values[round(0.6 * sum(tensor.numel() for tensor in scores)) - 1]
            )
            masks = [(tensor > bound).double() for tensor in scores]
        for score, tensor in zip(scores, weights, strict=True):
            score -= (tensor * tensor.grad).detach()
        optimizer.step()
    actual = final(tmp_path)
    for name, mask in zip(("linear1.weight", "linear2.weight"), masks, strict=True):
        np.testing.assert_allclose(
            actual[name], (params[name] * mask).detach().numpy(), rtol=0, atol=1e-9
        )


@pytest.mark.parametrize(
    "ranks, mesh",
    [(2, ["--zero", "1"]), (3, ["--zero", "3"]), (4, ["--mesh", "dp=2,tp=2"])],
    ids=str,
)
def test_movement_is_the_same_on_any_mesh_and_over_a_resume(tmp_path, text, ranks, mesh):
    flags = [*text, "--dtype", "f64", "--optimizer", "adamw", "--prune", "0.7", *MOVEMENT]
    train(1, options(tmp_path, *flags, "--steps", "8", run="alone"))
    train(
        ranks,
        options(
            tmp_path,
            *flags,
            *mesh,
            "--steps",
            "8",
            "--checkpoint-steps",
            "3",
            "--keep-checkpoints",
            "9",
        ),
    )
    begin = ["--resume", str(tmp_path / "run" / "checkpoints" / "step-000000003")]
    train(2, options(tmp_path, *flags, "--zero", "2", "--steps", "8", *begin, run="resumed"))
    expected = final(tmp_path, "alone")
    for run in ("run", "resumed"):
        for name, array in final(tmp_path, run).items():
            np.testing.assert_allclose(
                array, expected[name], rtol=0, atol=1e-9, err_msg=f"{run} {name}"
            )


def test_a_checkpoint_without_movement_is_refused_by_name(tmp_path, text):
    train(1, options(tmp_path, *text, "--steps", "2"))
    flags = ["--steps", "8", "--prune", "0.7", *MOVEMENT, "--resume", "auto"]
    for mesh in ([], ["--zero", "1"]):
        with pytest.raises(
            CheckpointError, match=r"step-000000002 has no array optimizer\.movement"
        ):
            train(2, options(tmp_path, *text, *flags, *mesh))


@pytest.mark.parametrize(
    "flags, words",
    [
        (
            ["--prune", "0.5", "--prune-importance", "movement", "--optimizer", "muon"],
            "muon does not work with --prune-importance movement",
        ),
        (
            ["--prune", "1"],
            "--prune: expected a number above 0 below 1, a pattern N:M such as 2:4, or keep",
        ),
        (["--prune", "4:4"], "--prune: expected a number above 0"),
        (
            ["--prune", "2:4", "--prune-arrays", "embedding.*"],
            "embedding.token multiplies no inputs",
        ),
        (["--prune", "keep"], "--prune keep with --resume never needs --weights CHECKPOINT"),
        (
            ["--prune", "0.5", "--strategy", "local:4"],
            "needs --strategy sync, got --strategy local:4",
        ),
        (["--prune", "0.5", "--prune-end", "50"], "the run ends after 5 steps"),
        (["--prune", "0.5", "--prune-arrays", "conv*"], "no array of the model is called conv"),
    ],
)
def test_invalid_options_are_refused(tmp_path, text, flags, words):
    with pytest.raises(UsageError, match=words):
        train(1, options(tmp_path, *text, "--steps", "5", *flags))


@pytest.mark.parametrize(
    "ranks, mesh",
    [
        (2, ["--zero", "1"]),
        (3, ["--zero", "3"]),
        (4, ["--mesh", "dp=2,tp=2", "--zero", "1"]),
        (2, ["--mesh", "pp=2"]),
    ],
    ids=["zero1", "zero3", "tp", "pp"],
)
def test_any_mesh_leaves_the_same_two_of_four(tmp_path, text, ranks, mesh):
    flags = [
        "--steps",
        "6",
        "--dtype",
        "f64",
        "--optimizer",
        "adamw",
        "--prune",
        "2:4",
        "--prune-every",
        "1",
    ]
    train(1, options(tmp_path, *text, *flags, run="alone"))
    train(ranks, options(tmp_path, *text, *flags, *mesh, "--resume", "never"))
    expected = final(tmp_path, "alone")
    for name, array in final(tmp_path).items():
        np.testing.assert_allclose(array, expected[name], rtol=0, atol=1e-9, err_msg=name)
    for name, array in matrices(expected).items():
        inputs_last = name.endswith(("qkv.weight", "up.weight"))
        four = (array if inputs_last else array.reshape(-1, array.shape[-1]).T).reshape(-1, 4)
        assert ((four != 0).sum(1) == 2).all(), name


def test_weights_are_ranked_at_the_end_also_if_it_lies_between_two_rankings():
    plan = PruningPlan(0.8, begin=3, end=13, every=4)
    assert [step for step in range(20) if plan.due(step)] == [7, 11, 13, 15, 19]
    assert plan.at(11) == plan.at(12) < plan.at(13) == 0.8
