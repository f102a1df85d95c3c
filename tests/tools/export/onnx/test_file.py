"""Files of ONNX give the answers of hpcai, in onnxruntime and in ONNX's own evaluator, for any
number of rows.
"""

import json

import numpy as np
import pytest

from hpcai.checkpoint import weights
from hpcai.errors import UsageError
from hpcai.ops.reference.sparse import packed
from hpcai.tools.export.cli import main
from hpcai.tools.inference.columns import input_reader
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import predictions, scores
from hpcai.tools.shrink.shrinking import smaller
from tests.support.serve.trained import GPT, points, text, trained

onnx = pytest.importorskip("onnx")
from hpcai.tools.export.onnx import file, gpt, graph, parity, samples  # noqa: E402
from tests.support.export.file import close, exported, runners  # noqa: E402

RUNTIMES = ("onnx", "onnxruntime")


def colours(folder, shape):
    rng = np.random.default_rng(2)
    np.savez(
        folder / "images.npz", x=rng.integers(0, 256, (40, *shape), np.uint8), y=np.arange(40) % 3
    )
    return f"npz:{folder / 'images.npz'}"


@pytest.mark.parametrize(
    "model, shape, more",
    [
        ("softmax", (4, 4), {}),
        ("mlp", (4, 4), {"hidden": (8, 6)}),
        ("mlp", (5,), {"hidden": (8,), "activation": "gelu"}),
        ("mlp", (5,), {"hidden": ()}),
        ("cnn", (9, 8), {"channels": (4, 5)}),
        ("cnn", (9, 8, 3), {"channels": (4,)}),
        ("cnn", (3, 9, 8), {"channels": (4, 5), "image_channels": "first"}),
        ("resnet", (11, 8, 3), {"channels": (8, 12), "dropout": 0.1}),
        ("mlp", (4, 4), {"hidden": (8,), "dtype": "f64"}),
    ],
)
def test_models_of_rows_answer_as_here(tmp_path, model, shape, more):
    path, _ = trained(tmp_path, model, colours(tmp_path, shape), **more)
    restored = restore(path)
    rng = np.random.default_rng(3)
    for run in runners(exported(path, tmp_path)):
        for rows in (1, 2, 9):
            x = rng.integers(0, 256, (rows, *shape), np.uint8)
            actual = run({"input": x})
            expected = scores(restored, x)
            assert close(actual["logits"], expected)
            assert np.allclose(actual["probabilities"].sum(1), 1)
            assert (actual["probabilities"].argmax(1) == expected.argmax(1)).all()


@pytest.mark.parametrize("more", [{}, {"tied": True}, {"norm": "rms"}])
def test_a_gpt_answers_as_here_for_any_length(tmp_path, more):
    path, _ = trained(tmp_path, "gpt", text(tmp_path), **GPT, **more)
    restored = restore(path)
    tokens = np.random.default_rng(0).integers(0, 256, (3, GPT["context"]))
    expected = scores(restored, tokens).reshape(3, GPT["context"], 256)
    for run in runners(exported(path, tmp_path)):
        for rows, length in ((3, 8), (1, 8), (2, 1), (3, 5)):
            assert close(
                run({"input_ids": tokens[:rows, :length]})["logits"], expected[:rows, :length]
            )


def test_a_gpt_goes_on_token_by_token_from_keys_and_values(tmp_path):
    path, _ = trained(tmp_path, "gpt", text(tmp_path), **GPT)
    restored = restore(path)
    tokens = np.random.default_rng(0).integers(0, 256, (3, GPT["context"]))
    expected = scores(restored, tokens).reshape(3, GPT["context"], 256)
    for run in runners(exported(path, tmp_path, "onnx-cached")):
        past = gpt.empty_cache(weights.read(path), 3)
        at = 0
        for length in (4, 1, 1, 2):
            actual = run({"input_ids": tokens[:, at : at + length], **past})
            assert close(actual["logits"], expected[:, at : at + length])
            assert [*actual] == [
                "logits",
                *(name.replace("past_key_values", "present") for name in past),
            ]
            past = {name: actual[name.replace("past_key_values", "present")] for name in past}
            at += length
            assert all(array.shape == (3, 4, at, 4) for array in past.values())


TABLE = "size,kind,huge,tiny,same,{}\n"


@pytest.mark.smoke
@pytest.mark.parametrize("label, impute", [("price", None), ("tree", None), ("tree", "mean")])
def test_a_table_is_scaled_and_encoded_in_the_graph(tmp_path, label, impute):
    rng = np.random.default_rng(0)
    lines = [
        f"{rng.normal(50, 9):.3f},{'abßc'[i % 4]},{rng.normal() * 1e200},{rng.normal() * 1e-310},7,"
        f"{rng.normal(1e6, 10) if label == 'price' else ['oak', 'elm'][i % 2]}"
        for i in range(40)
    ]
    (tmp_path / "table.csv").write_text(TABLE.format(label) + "\n".join(lines) + "\n")
    table_options = {"label_column": label, "categorical_columns": ("kind",), "impute": impute}
    path, _ = trained(
        tmp_path, "mlp", f"csv:{tmp_path / 'table.csv'}", hidden=(6,), **table_options
    )
    restored = restore(path)
    content = exported(path, tmp_path)
    labels = json.loads(
        {entry.key: entry.value for entry in onnx.load_from_string(content).metadata_props}[
            "labels"
        ]
    )
    for run in runners(content):
        for rows in (1, 5):
            feeds = parity.example(restored.encoding, rows, rng)
            feeds["kind"][0] = "never seen"
            actual = run(feeds)
            y = scores(restored, input_reader(restored.encoding)[0](feeds))
            if label == "price":
                off = actual["quantity"] - predictions(restored, y.astype(np.float64))
                assert np.abs(off).max() < 1e-4  # of a deviation of 10
            else:
                assert close(actual["logits"], y)
                assert [labels[i] for i in actual["logits"].argmax(1)] == [
                    *predictions(restored, y)
                ]


@pytest.mark.parametrize("classes", [False, True])
def test_columns_may_have_the_names_of_other_tensors(tmp_path, classes):
    names = [
        "quantity",
        "logits",
        "probabilities",
        "constant_0",
        "linear1.weight",
        "Concat_0",
        "Identity_9",
        "input",
        "batch",
        "y",
    ]
    rng = np.random.default_rng(0)
    lines = [
        ",".join([*map(str, row), str(i % 2 if classes else row.sum())])
        for i, row in enumerate(rng.normal(size=(40, 9)))
    ]
    (tmp_path / "table.csv").write_text("\n".join([",".join(names), *lines]))
    path, _ = trained(
        tmp_path, "mlp", f"csv:{tmp_path / 'table.csv'}", hidden=(6,), label_column="y"
    )
    restored = restore(path)
    feeds = parity.example(restored.encoding, 3, rng)
    expected = scores(restored, input_reader(restored.encoding)[0](feeds))
    for run in runners(exported(path, tmp_path)):
        actual = run(feeds)
        assert [*actual] == (["logits_", "probabilities_"] if classes else ["quantity_"])
        assert close(parity.answer(restored.encoding, actual).astype(np.float32), expected)


@pytest.mark.parametrize("model", ["logistic", "fm"])
def test_sparse_samples_are_features_and_their_values(tmp_path, model):
    rng = np.random.default_rng(0)
    lines = [
        f"{i % 2} " + " ".join(f"{j}:{rng.normal():.3f}" for j in sorted(rng.choice(30, 3, False)))
        for i in range(40)
    ]
    (tmp_path / "data.svm").write_text("\n".join(lines) + "\n")
    path, _ = trained(tmp_path, model, f"svmlight:{tmp_path / 'data.svm'}", steps=20)
    restored = restore(path)
    for run in runners(exported(path, tmp_path)):
        for rows in (1, 5):
            feeds = parity.example(restored.encoding, rows, rng)
            assert close(
                run(feeds)["logits"], scores(restored, packed(feeds["features"], feeds["values"]))
            )


def test_samples_of_numbers_and_names_of_classes(tmp_path):
    path, _ = trained(tmp_path, "softmax", points())
    content = exported(path, tmp_path)
    x = np.random.default_rng(0).standard_normal((4, 2), np.float32)
    metadata = {entry.key: entry.value for entry in onnx.load_from_string(content).metadata_props}
    assert json.loads(metadata["labels"]) == ["ash", "elm", "oak"]
    assert metadata["digest"] == restore(path).digest
    assert all(
        close(run({"input": x})["logits"], scores(restore(path), x)) for run in runners(content)
    )


def test_a_model_of_more_than_2_gib_is_refused(tmp_path, monkeypatch, capsys):
    assert graph.MAX_FILE_BYTES == (2 << 30) - 1
    monkeypatch.setattr(graph, "MAX_FILE_BYTES", 1000)
    path, _ = trained(tmp_path, "mlp", "digits", hidden=(8,))
    before = sorted(tmp_path.iterdir())
    assert main([path, "--to", "onnx", "--output", str(tmp_path / "o")]) == 2
    assert "a file of ONNX holds 2; take --to safetensors" in capsys.readouterr().err
    assert sorted(tmp_path.iterdir()) == before


def test_nothing_is_written_that_answers_otherwise(tmp_path, monkeypatch, capsys):
    path, _ = trained(tmp_path, "mlp", "digits", hidden=(8,))
    before = sorted(tmp_path.iterdir())
    write = samples.write
    monkeypatch.setattr(
        samples,
        "write",
        lambda builder, encoding, y: write(builder, encoding, builder.add("Neg", y)),
    )
    assert main([path, "--to", "onnx", "--output", str(tmp_path / "o")]) == 1
    assert "answers in ONNX differ from hpcai's" in capsys.readouterr().err
    assert sorted(tmp_path.iterdir()) == before


def test_models_without_such_a_form_are_refused_by_name(tmp_path, capsys):
    path, _ = trained(tmp_path, "softmax", "digits")
    for form, words in [("onnx-cached", "has model softmax, which keeps no keys")]:
        assert main([path, "--to", form, "--output", str(tmp_path / "o")]) == 2
        assert words in capsys.readouterr().err
    stored = weights.read(path)
    with pytest.raises(UsageError, match="--to onnx is for softmax, mlp"):
        file.content(stored._replace(identity=stored.identity | {"model": "mine"}))


@pytest.mark.parametrize("form", ["int8", "int4"])
@pytest.mark.parametrize(
    "model, more",
    [
        ("softmax", {}),
        ("mlp", {"hidden": (40, 33)}),
        ("cnn", {"channels": (4, 6)}),
        ("gpt", GPT | {"tied": True}),
    ],
)
def test_levels_stay_levels_and_answer_as_here(tmp_path, form, model, more):
    data = text(tmp_path) if model == "gpt" else "digits"
    path, _ = trained(tmp_path, model, data, **{"steps": 20} | more)
    whole = exported(path, tmp_path)
    small = smaller(path, tmp_path / "small", {"quantize": form}, data=data, group="32")
    folder = tmp_path / "levels"
    folder.mkdir()
    content = exported(small.path, folder)
    restored = restore(small.path)
    rng = np.random.default_rng(1)
    kinds = {entry.data_type for entry in onnx.load_from_string(content).graph.initializer}
    assert (onnx.TensorProto.INT8 if form == "int8" else onnx.TensorProto.INT4) in kinds
    assert len(content) < len(whole)
    x = (
        rng.integers(0, 256, (50, GPT["context"]))
        if model == "gpt"
        else rng.integers(0, 17, (500, 8, 8), np.uint8)
    )
    expected = scores(restored, x)
    step = np.ptp(expected) / 255
    for run in runners(content):
        actual = run({"input_ids" if model == "gpt" else "input": x})["logits"].reshape(
            expected.shape
        )
        off = np.abs(actual - expected).max(1)
        # inputs between two levels may become either
        assert (off > 1e-2 * step).mean() <= (0.2 if form == "int8" else 0)
        assert off.max() <= 2 * step
