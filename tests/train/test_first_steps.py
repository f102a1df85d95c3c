"""What a newcomer tries first works, or says what to type."""

import json

import numpy as np
import pytest

import hpcai
from hpcai import nn
from hpcai.errors import DataError, UsageError
from hpcai.train.builders import optimizer_probe
from hpcai.train.options import parser
from tests.support.nodes import on_nodes

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def writes(params, grads, cache, dy):
    grads["g"][...] = (dy * cache["x"]).sum(0)


def assigns(params, grads, cache, dy):
    grads["g"] = (dy * cache["x"]).sum(0)


def adds(params, grads, cache, dy):
    grads["g"] += (dy * cache["x"]).sum(0)


def returns(params, grads, cache, dy):
    return {"g": (dy * cache["x"]).sum(0)}


def writes_a_row(params, grads, cache, dy):
    grads["g"][0] = (dy * cache["x"]).sum(0)[0]


def writes_a_row_and_adds_the_rest(params, grads, cache, dy):
    writes_a_row(params, grads, cache, dy)
    grads["g"][1:] += (dy * cache["x"]).sum(0)[1:]


def gain_after_training(gradients, ranks=1, noise=lambda: lambda x: x, **options):
    """noise: makes each rank's function that changes the layer's input."""

    def model(data):
        change = noise()

        def forward(params, cache, x):
            cache["x"] = change(x)
            return params["g"] * cache["x"]

        parameters = {"g": nn.Parameter((4,), 1.0, "constant")}
        gain = nn.Layer("gain", parameters, forward, lambda p, _, dy: dy * p["g"], gradients)
        layers = nn.flatten(), nn.linear("a", outputs=4), gain, nn.linear("b", outputs=data.outputs)
        return nn.sequential("mine", *layers, inputs=data.shape, loss=nn.softmax_cross_entropy())

    options |= {"steps": 3, "optimizer": "sgd", "run_dir": "gain"}
    runs = hpcai.run_threads(ranks, lambda comm: hpcai.fit(model, "digits", comm, **options))
    return runs[0].parameters["gain.g"]


@pytest.mark.parametrize(
    "gradients, options",
    [
        (assigns, {}),
        (adds, {}),
        (adds, {"micro_batches": 2}),
        (returns, {}),
        (returns, {"ranks": 2, "mesh": "tp=2"}),
        (writes_a_row_and_adds_the_rest, {"ranks": 2, "zero": 3}),
    ],
)
def test_a_layers_gradients_may_be_assigned_added_or_returned(gradients, options):
    expected = gain_after_training(writes)
    assert np.abs(expected - 1).min() > 1e-4
    np.testing.assert_allclose(gain_after_training(gradients, **options), expected, atol=1e-6)


@pytest.mark.parametrize(
    "gradients, message",
    [
        (None, "expected a `gradients` function"),
        (lambda params, grads, cache, dy: dy.sum(0), "a result of type ndarray"),
        (lambda params, grads, cache, dy: {"gain.g": dy.sum(0)}, "got the names g, gain.g"),
    ],
)
def test_gradients_that_would_be_lost_are_refused(gradients, message):
    with pytest.raises(UsageError, match=message):
        gain_after_training(gradients)
    assert gain_after_training(lambda *_: None).tolist() == [1] * 4


def test_ranks_of_a_split_must_draw_the_same_numbers_in_a_layer():
    def dropout(seed):
        rng = np.random.default_rng(seed)
        return lambda x: x * (rng.random(x.shape) < 0.5)

    with pytest.raises(UsageError, match="the same output of layer 'gain' on each rank"):
        gain_after_training(writes, 2, lambda: dropout(None), mesh="tp=2")
    np.testing.assert_allclose(
        gain_after_training(writes, 2, lambda: dropout(0), mesh="tp=2"),
        gain_after_training(writes, 1, lambda: dropout(0)),
        atol=1e-6,
    )


def test_functions_that_may_keep_state_get_no_trial_call():
    calls = []
    count = 0

    def appends(params, grads, cache, dy):
        calls.append(dy)

    def counts(params, grads, cache, dy):
        nonlocal count
        count += 1

    def draws(params, grads, cache, dy):
        grads["g"][...] = np.random.normal(size=4)  # noqa: NPY002

    def remembers(params, grads, cache, dy, seen=[]):  # noqa: B006
        seen.append(dy)

    assert not any(map(optimizer_probe._keeps_no_state, (appends, counts, draws, remembers, print)))
    assert optimizer_probe._keeps_no_state(lambda params, grads, cache, dy: np.sum(dy) * count)


@pytest.mark.parametrize("had_other_run", [False, True])
def test_the_resume_of_another_runs_last_checkpoint_has_its_model(had_other_run):
    options = {"hidden": (8,), "steps": 4}
    first = hpcai.fit("mlp", "digits", run_dir="a", **options)
    if had_other_run:  # whose checkpoints must stay
        other = hpcai.fit("mlp", "digits", run_dir="b", seed=1, **options).parameters
    for _ in range(2):
        resumed = hpcai.fit("mlp", "digits", run_dir="b", resume=first.checkpoint, **options)
        np.testing.assert_equal(resumed.parameters, first.parameters)
        np.testing.assert_equal(hpcai.load("b").parameters, first.parameters)
    if had_other_run:
        np.testing.assert_equal(hpcai.load("b/previous-1").parameters, other)


@pytest.mark.parametrize(
    "hosts, options, expected",
    [
        ("aa", {}, "allreduce node float32"),
        ("aabb", {}, "allreduce hierarchical float32"),
        ("ab", {"hidden": (8,)}, "allreduce short float32"),
        ("abc", {"allreduce_algorithm": "ring"}, "allreduce ring float32"),
        ("ab", {"zero": 2}, "reduce_scatter hierarchical float32"),
        ("ab", {"compress": "fp8"}, "allreduce compressed_exchange fp8"),
        ("ab", {"compress": "int8", "zero": 3}, "reduce_scatter compressed_exchange int8"),
        ("ab", {"compress": "fp8", "compress_warmup_steps": 5}, "allreduce hierarchical float32"),
        ("ab", {"compress": "topk:0.1"}, "allreduce allgather topk"),
        ("aabb", {"compress": "topk:0.1"}, "allreduce allgather topk"),
        ("aa", {"compress": "fp8", "compress_layers": "linear2.*=none"}, "allreduce node float32"),
        ("aa", {"compress": "topk:0.1", "compress_layers": "linear1.*=fp8"}, "allreduce allgather"),
        ("ab", {"compress": "int8sum", "allreduce_algorithm": "ring"}, "allreduce ring int8sum"),
        ("ab", {"compress": "reproducible"}, "allreduce hierarchical int64"),
    ],
)
def test_a_run_says_how_its_gradients_traveled(capsys, hosts, options, expected):
    options = {"hidden": (256, 256), "steps": 2, "run_dir": "run"} | options
    on_nodes(hosts, lambda comm: hpcai.fit("mlp", "digits", comm, **options))
    with open("run/summary.json") as file:
        said = json.load(file)["allreduce"]
    assert "{collective} {algorithm} {wire_format}".format(**said).startswith(expected)
    assert said["transport"].endswith("shared memory" if hosts == "aa" else "messages")
    assert (
        "  {algorithm}, in {wire_format}, over {transport}\n".format(**said)
        in capsys.readouterr().out
    )


@pytest.mark.parametrize(
    "codec, is_ignored", [("none", 0), ("fp8", 1), ("topk:0.1", 1), ("dynamiq", 1), ("int8sum", 0)]
)
def test_an_algorithm_that_a_codec_ignores_is_named(capsys, codec, is_ignored):
    options = {"steps": 1, "compress": codec, "allreduce_algorithm": "ring"}
    trained, _ = on_nodes("ab", lambda comm: hpcai.fit("mlp", "digits", comm, **options))
    assert capsys.readouterr().err.count("--allreduce-algorithm ring does nothing") == is_ignored
    assert (trained.summary["allreduce"]["algorithm"] != "ring") == is_ignored


def write_table(path):
    rng = np.random.default_rng(0)
    lines = [
        f"{a:.4f},{b:.4f},g{i % 50},{a + b:.4f}" for i, (a, b) in enumerate(rng.random((400, 2)))
    ]
    with open(path, "w") as file:
        file.write("\n".join(["a,b,group,y", *lines]))


@pytest.mark.parametrize("by", [{}, {"group_column": "group"}, {"time_column": "a"}])
def test_a_table_holds_out_its_test_fraction_also_for_predictions(capsys, by):
    pytest.importorskip("pyarrow")
    write_table("t.csv")
    options = {"label_column": "y", "steps": 2, **by}
    trained = hpcai.fit("mlp", "t.csv", run_dir="run", test_fraction=0.4, **options)
    assert ", 160 for testing" in capsys.readouterr().err
    test, train = (hpcai.predictions("run", "t.csv", rows=rows) for rows in ("test", "train"))
    assert test.rows == 160
    assert not {*test.columns["row"]} & {*train.columns["row"]}
    assert test.summary["test_rmse"] == pytest.approx(trained.summary["test_rmse"], rel=1e-4)
    hpcai.fit("mlp", "t.csv", run_dir="tuned", weights="run", **options)
    assert ", 160 for testing" in capsys.readouterr().err


def test_a_test_fraction_that_cannot_act_is_refused(tmp_path):
    pytest.importorskip("pyarrow")
    with pytest.raises(UsageError, match="--test-fraction: expected a table or files"):
        hpcai.fit("mlp", (np.eye(20), np.arange(20) % 2), steps=1, test_fraction=0.4)
    (tmp_path / "tables").mkdir()
    write_table("tables/train.csv")
    write_table("tables/test.csv")
    with pytest.raises(DataError, match="leave --test-fraction out"):
        hpcai.fit("mlp", "csv:tables", label_column="y", steps=1, test_fraction=0.4)


@pytest.mark.parametrize("word, value", [("False", False), ("no", False), ("True", True)])
def test_an_architecture_takes_yamls_booleans(tmp_path, word, value):
    (tmp_path / "c.yaml").write_text(f"architecture:\n  post_norms: {word}\n")
    values, _ = parser.collect(parser.Options, ["--config", "c.yaml"], {})
    assert json.loads(values["architecture"]) == {"post_norms": value}


def nested(depth):
    return {"rope": nested(depth - 1)} if depth else 1


@pytest.mark.parametrize(
    "architecture",
    [nested(500), json.dumps(nested(300)), {"rope": "[" * 2000}],
    ids=["mapping", "json", "text"],
)
def test_a_deep_architecture_is_refused_in_one_line(architecture):
    with pytest.raises(UsageError, match="of at most 5 levels") as refusal:
        parser.from_values({"model": "llama", "architecture": architecture})
    assert len(str(refusal.value)) < 250


@pytest.mark.parametrize(
    "name, hint",
    [
        ("gpus", "--device cuda"),
        ("learning-rate", "is --lr meant"),
        ("tp", "--mesh tp=N"),
        ("model-parallel", "--mesh tp=N .* --mesh pp=N"),
    ],
)
def test_another_trainers_option_gets_the_right_hint(tmp_path, name, hint):
    (tmp_path / "c.yaml").write_text(f"{name}: 2\n")
    for arguments in ([f"--{name}", "2"], [f"--{name}=2"], ["--config", "c.yaml"]):
        with pytest.raises(UsageError, match=hint):
            parser.parse(arguments)
    with pytest.raises(UsageError, match=hint):
        parser.from_values({name.replace("-", "_"): 2})
