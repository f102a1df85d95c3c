"""A server's answers from a checkpoint are the model's predictions."""

import json
from types import SimpleNamespace

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import DataError
from hpcai.parallel import mesh as meshes
from tests.support.command import needs_mpirun
from tests.support.serve import trained
from tests.support.serve.served import serving

loading = pytest.importorskip("hpcai.tools.serve.loading", exc_type=ImportError)


def served(path):
    """The checkpoint on one rank, and a function from arrays by name to outputs by name."""
    version = loading.load(loading.newest(path), meshes.mesh(threads.alone(), meshes.Sizes()))

    def answer(**inputs):
        version.engine.submit(
            1, version.about.read({name: np.array(x) for name, x in inputs.items()})
        )
        (output,) = version.engine.step()
        return output.outputs

    return version.about, answer


def test_rows_get_the_labels_that_the_model_gives(tmp_path):
    path, run = trained.trained(tmp_path, "mlp", "digits", hidden=(8,))
    about, answer = served(path)
    x = np.random.default_rng(0).integers(0, 17, (40, 8, 8)).astype(float)
    outputs = answer(input=x)
    assert outputs["label"].tolist() == [str(label) for label in run.predict(x)]
    assert np.allclose(outputs["probabilities"].sum(1), 1)
    assert (about.name, about.version, about.inputs[0]["shape"]) == ("run", "2", [-1, 8, 8])
    for wrong in (
        {"x": x},
        {"input": x[0]},
        {"input": x[:0]},
        {"input": x * np.nan},
        {"input": x.astype(object)},
    ):
        with pytest.raises(DataError):
            answer(**wrong)


TABLE = "size,colour,kind\n" + "".join(
    f"{i % 3 + i % 7 / 10},{'rgb'[i % 3]},{['ash', 'elm', 'oak'][i % 3]}\n" for i in range(90)
)


def test_a_request_for_a_table_names_its_columns(tmp_path):
    (tmp_path / "t.csv").write_text(TABLE)
    data = f"csv:{tmp_path / 't.csv'}"
    path, _ = trained.trained(
        tmp_path,
        "softmax",
        data,
        label_column="kind",
        categorical_columns=("colour",),
        steps=60,
        lr=1.0,
        batch=16,
    )
    about, answer = served(path)
    assert [(tensor["name"], tensor["datatype"]) for tensor in about.inputs] == [
        ("size", "FP64"),
        ("colour", "BYTES"),
    ]
    colours = np.array(["r", "g", "b", "unknown"], object)
    outputs = answer(size=[0.3, 1.3, 2.3, 2.3], colour=colours)
    assert outputs["label"].tolist()[:3] == ["ash", "elm", "oak"]
    assert about.unseen({"size": np.ones(4), "colour": colours}) == {"colour": ["unknown"]}
    assert not about.unseen({"size": np.ones(3), "colour": colours[:3]})
    assert about.classes == ["ash", "elm", "oak"]
    for wrong, words in (
        ({"size": [1.0]}, "no column 'colour'"),
        ({"size": [1.0], "colour": colours[:1], "x": [1]}, "no column 'x'"),
        ({"size": [1.0], "colour": colours}, "as many as"),
        ({"size": colours, "colour": colours}, "expected a number"),
        ({"size": [np.inf], "colour": colours[:1]}, "got 'inf'"),
    ):
        with pytest.raises(DataError, match=words):
            answer(**wrong)


@needs_mpirun
def test_the_command_writes_what_the_model_writes_on_a_mesh(tmp_path):
    path, _ = trained.trained(tmp_path, "gpt", trained.text(tmp_path), **trained.GPT)
    expected = "".join(hpcai.complete(path, "ab", max_tokens=6, temperature=0.0))
    with serving(
        tmp_path,
        2,
        "--mesh",
        "tp=2",
        "--name",
        "gpt",
        checkpoint=path,
        program=("-m", "hpcai.serve"),
    ) as server:
        status, answer = server.complete("ab", model="gpt", max_tokens=6, temperature=0)
        assert (status, answer["choices"][0]["text"]) == (200, expected)
        assert server.complete("ab", model="gpt", max_tokens=8)[0] == 400  # the context is 8
        assert json.loads(server.ask("GET", "/v2/models/gpt")[2])["versions"] == ["3"]


def test_a_checkpoint_is_the_same_model_with_less_free_memory(tmp_path, monkeypatch):
    path = loading.newest(trained.chat_model(tmp_path))
    mesh = meshes.mesh(threads.alone(), meshes.Sizes())
    first = loading.load(path, mesh)
    monkeypatch.setattr("hpcai.tools.inference.memory_check.cache_pages", lambda *_: 1)
    second = loading.load(path, mesh)
    assert second.about.context < first.about.context
    assert second.signature == first.signature


def test_masked_cells_are_null_in_json(tmp_path):
    from hpcai.tools.serve import tensors

    x = np.random.default_rng(0).normal(size=(20, 8, 8))
    path, _ = trained.trained(tmp_path, None, (x, np.where(np.eye(8), np.nan, x)), impute="mean")
    outputs = served(path)[1](input=x[:1])
    request = SimpleNamespace(outputs=None, binary=False, id=None)
    cells = json.loads(tensors.response("a", "1", request, outputs)[0])["outputs"][0]["data"]
    assert [cell is None for cell in cells] == np.eye(8).ravel().tolist()
