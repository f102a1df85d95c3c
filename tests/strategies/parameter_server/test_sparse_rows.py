"""Workers with sparse samples exchange the parameters of their features alone, and learn what they
would with whole slices.
"""

import numpy as np
import pytest

from hpcai.strategies.parameter_server import sparse_rows
from hpcai.strategies.parameter_server.sparse_rows import RowWorker
from tests.support.strategies.hogwild import clicks
from tests.support.strategies.local_sgd import assert_alike
from tests.support.strategies.synchronous import way
from tests.support.train.loop import options, train

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]
__all__ = ["clicks", "way"]  # fixtures


@pytest.mark.parametrize("ranks, model", [(2, "logistic"), (4, "fm --factors 5 --clip-norm 0.5")])
def test_a_single_worker_is_training_on_one_rank(tmp_path, way, clicks, ranks, model):
    flags = [
        *clicks,
        "--dtype",
        "f64",
        "--batch",
        "37",
        "--steps",
        "50",
        "--lr",
        "0.5",
        "--model",
        *model.split(),
    ]
    train(1, options(tmp_path, *flags, run="one"))
    train(
        ranks,
        options(tmp_path, *flags, "--strategy", "ps:async", "--servers", str(ranks - 1), run="ps"),
    )
    assert_alike(tmp_path, "ps", "one")


def test_a_push_has_no_more_bytes_than_its_features_and_their_rows(tmp_path, clicks, monkeypatch):
    """Requests count too. With 300 features a worker would send 2,700 numbers otherwise."""
    start_send = sparse_rows.start_send
    tell = RowWorker._send
    pull = RowWorker.pull
    counted = {"bytes": 0, "least": 0}

    def counting(comm, x, to):
        counted["bytes"] += x.nbytes * (comm.rank < 2)
        return start_send(comm, x, to)

    def telling(worker, servers, word):
        counted["bytes"] += 8 * len(word) * len(servers)
        tell(worker, servers, word)

    def pulling(worker):
        more = pull(worker)
        features = len(np.unique(worker._indices[0])) // 9 if more else 0
        counted["least"] += features * (4 + 9 * 4)
        return more

    monkeypatch.setattr(sparse_rows, "start_send", counting)
    monkeypatch.setattr(RowWorker, "_send", telling)
    monkeypatch.setattr(RowWorker, "pull", pulling)
    flags = [
        *clicks,
        "--model",
        "fm",
        "--batch",
        "120",
        "--steps",
        "40",
        "--lr",
        "0.2",
        "--strategy",
        "ps:ssp:2",
    ]
    train(3, options(tmp_path, *flags))
    assert counted["least"] <= counted["bytes"] <= 1.05 * counted["least"]


@pytest.mark.parametrize(
    "more",
    ["--optimizer adam", "--optimizer sgd --weight-decay 0.1", "--optimizer sgd --compress int8"],
)
def test_other_settings_exchange_whole_slices(tmp_path, clicks, monkeypatch, more):
    monkeypatch.setattr(RowWorker, "pull", None)
    train(2, options(tmp_path, *clicks, *more.split(), "--steps", "5", "--strategy", "ps:async"))
