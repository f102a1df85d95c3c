"""Tables as sparse samples: the same numbers as in dense ones, any number of categories, and the
same features in predictions.
"""

import numpy as np
import pytest

import hpcai
from hpcai.data import sources
from hpcai.data.dataset import hold_out
from hpcai.data.table import featurize as hashed
from hpcai.data.table.apply import Table
from hpcai.data.validation import Validation
from hpcai.errors import UsageError
from hpcai.ops.reference.sparse import unpacked

ROWS = 4000


@pytest.fixture(scope="module")
def clicks(tmp_path_factory):
    """A table whose label follows from who clicks (2,000 users) and where, and a little from an
    hour.
    """
    path = tmp_path_factory.mktemp("clicks") / "clicks.csv"
    rng = np.random.default_rng(0)
    user = rng.integers(0, 2000, ROWS)
    place = rng.integers(0, 3, ROWS)
    hour = rng.uniform(0, 24, ROWS)
    likes = rng.normal(size=2000)[user] + np.array([2.0, 0.0, -2.0])[place] + 0.1 * (hour - 12) > 0
    lines = [
        f"u{u},{'abc'[p]},{h:.3f},{'yes' if y else 'no'}"
        for u, p, h, y in zip(user, place, hour, likes, strict=True)
    ]
    path.write_text("user,place,hour,clicked\n" + "\n".join(lines) + "\n")
    return path


def test_hashed_cells_match_the_dense_features(clicks, tmp_path):
    few = tmp_path / "few.csv"
    few.write_text("\n".join(clicks.read_text().splitlines()[:800]))
    options = {
        "label": "clicked",
        "categorical": ("user", "place"),
        "validation": Validation(0.25, 3),
    }
    dense, sparse = (sources.load(f"csv:{few}", **options, hash_bits=bits) for bits in (0, 24))
    names = [("hour", None)] + [
        (c["name"], v) for c in dense.encoding["columns"][1:] for v in c["values"]
    ]
    place = {hashed.hash_feature(*name, 24): i for i, name in enumerate(names)}
    assert len(place) == len(names)
    for side, x, y in zip(
        sparse.samples,
        (dense.x_train, dense.x_test, dense.x_validation),
        (dense.y_train, dense.y_test, dense.y_validation),
        strict=True,
    ):
        cells, labels = side.take(np.arange(len(side)))
        assert (labels == y).all()
        for row, features, values in zip(x, *unpacked(cells), strict=True):
            expanded = np.zeros(len(row), np.float32)
            for feature, value in zip(features.tolist(), values.tolist(), strict=True):
                if feature in place:  # else only rows for testing have it
                    expanded[place[feature]] += value
            np.testing.assert_array_equal(expanded, row)


@pytest.mark.parametrize("model, strategy", [("fm", "sync"), ("logistic", "hogwild")])
def test_a_column_of_many_values_is_learned_and_predicted(clicks, tmp_path, model, strategy):
    run = str(tmp_path / "run")
    more = (
        {"optimizer": "sgd", "lr": 0.1, "strategy": strategy}
        if strategy != "sync"
        else {"lr": 0.02, "factors": 2}
    )
    options = {
        "label_column": "clicked",
        "categorical_columns": ("user", "place"),
        "hash_bits": 14,
        "epochs": 6,
        "run_dir": run,
    }
    done = hpcai.fit(model, f"csv:{clicks}", **options, **more)
    assert done.data.features == 1 << 14
    assert done.summary["test_accuracy"] > 0.75
    predicted = hpcai.predictions(run, f"csv:{clicks}", rows="test")
    assert predicted.summary["test_accuracy"] == pytest.approx(done.summary["test_accuracy"])
    (tmp_path / "new.csv").write_text("user,place,hour\nnobody,a,20\nnobody,c,1\n")
    assert hpcai.predictions(run, f"csv:{tmp_path / 'new.csv'}").columns["prediction"].tolist() == [
        "yes",
        "no",
    ]


def test_dense_models_refuse_columns_with_many_values(clicks, tmp_path):
    with pytest.raises(
        UsageError, match=r"needs --data svmlight:PATH or csv:PATH, got --data digits"
    ):
        hpcai.fit("fm", "digits", run_dir=str(tmp_path))


@pytest.mark.parametrize("max_verbatim", [1000, 1])
def test_spellings_of_one_meaning_stay_apart_in_training_and_in_predictions(
    tmp_path, monkeypatch, max_verbatim
):
    monkeypatch.setattr(hashed, "MAX_VERBATIM", max_verbatim)
    codes = ["7", "007", "07", "8"]
    path = tmp_path / "t.csv"
    path.write_text("code,y\n" + "".join(f"{codes[i % 4]},{i % 2}\n" for i in range(40)))
    data = sources.load(f"csv:{path}", label="y", categorical=("code",), hash_bits=24)
    expected = np.array([hashed.hash_feature("code", codes[i % 4], 24) for i in range(40)])
    train = hold_out(40)[0]
    assert (
        unpacked(data.samples[0].take(np.arange(len(train)))[0])[0][:, 0].tolist()
        == expected[train].tolist()
    )
    (read,) = Table(path, data.encoding).parts()
    assert unpacked(read().take(np.arange(40))[0])[0][:, 0].tolist() == expected.tolist()
