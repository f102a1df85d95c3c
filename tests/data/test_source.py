"""The laws of all sources, and the features of training on the source of files."""

import pickle

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data import transforms
from hpcai.data.loading.file_source import FileSource
from hpcai.data.source import BatchDivision, ObjectSource, RowSource, TextSource, WindowSource
from hpcai.data.validation import Validation, validation_split
from hpcai.errors import UsageError
from hpcai.train.optional.elastic import newcomers
from hpcai.train.options.parser import parse
from hpcai.train.rehearsal import dry_run
from hpcai.train.setup import memory_check
from tests.support.data.source import COUNT, arrays, write_splits

pytestmark = pytest.mark.usefixtures("clean_environment")


DIVISION = BatchDivision(batch=50, seed=3, parts=3)
STEPS = 5


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_splits(tmp_path_factory.mktemp("set"))


def columns(values):
    return values["x"], values["label"]


def file_source(folder, comm, **options):
    loader = hpcai.data.loader(folder, 50, comm, split="train", **options)
    source = FileSource(loader.feed, loader.decoder.steps, window=loader.window)
    source.convert = columns
    return source


class Own:
    def __len__(self):
        return COUNT

    def take(self, index):
        return index[:, None] / 2, index % 2


TOKENS = np.arange(4 * COUNT + 4, dtype=np.uint16)
SOURCES = {
    "rows": lambda *_: RowSource(
        arrays(COUNT)[0].reshape(COUNT, -1), arrays(COUNT)[1], (8, 8), 2.0, 1.0
    ),
    "text": lambda *_: TextSource(TOKENS, 4, for_training=True),
    "windows": lambda *_: WindowSource(TOKENS[4:].reshape(-1, 4), TOKENS[:-4].reshape(-1, 4)),
    "objects": lambda *_: ObjectSource(Own(), (1,), 2),
    "cached": file_source,
    "streamed": lambda folder, comm: file_source(folder, comm, cache=False, shuffle=60),
    "in order": lambda folder, comm: file_source(folder, comm, cache=False, shuffle=False),
}


def share(source, step, division, part):
    return source.share(step, division, part, source.new_buffer(division.batch, np.float64))[:3]


@pytest.mark.parametrize("name", SOURCES)
def test_a_source_gives_each_sample_once_in_one_order_on_any_ranks(name, folder, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    steps = range(2 * STEPS)

    def work(comm):
        source = SOURCES[name](folder, comm)
        together = [
            comm.allgather_object(share(source, step, DIVISION, comm.rank)) for step in steps
        ]
        batches = [
            [np.concatenate(arrays) for arrays in zip(*parts, strict=True)] for parts in together
        ]
        for epoch in (batches[:STEPS], batches[STEPS:]):
            assert sorted(np.concatenate([ids for _, _, ids in epoch])) == list(range(COUNT))

        share(source, 1, DIVISION, comm.rank)
        fewer = comm.split(min(comm.rank, 1))
        if comm.rank == 2:  # as a new rank gets it
            source = pickle.loads(pickle.dumps(source))
        source.bind(fewer)
        division = DIVISION._replace(parts=fewer.size)
        for step in steps[2:]:
            own = slice(*division.bounds(fewer.rank, len(batches[step][0])))
            np.testing.assert_equal(
                share(source, step, division, fewer.rank), [array[own] for array in batches[step]]
            )

        source.bind(comm, asynchronous=True)
        for step in steps[:: -1 - comm.rank]:
            np.testing.assert_equal(
                share(source, step, DIVISION, step % 3), together[step][step % 3]
            )

        x, target, ids = batches[0]
        assert source.gather(ids[:0], np.float64)[0].shape == (0, *x.shape[1:])
        if name != "text":  # each epoch cuts a text elsewhere
            np.testing.assert_equal(source.gather(ids, np.float64), (x, target))

    threads.run(3, work)


@pytest.mark.parametrize("dtype", [np.uint8, bool])
def test_an_object_may_give_its_labels_as_a_column(dtype):
    own = Own()
    own.take = lambda index: (index[:, None] / 2, (index[:, None] % 2).astype(dtype))
    _, target = ObjectSource(own, (1,), 2).gather(np.arange(3), np.float32)
    np.testing.assert_array_equal(target, [0, 1, 0], strict=True)


def test_a_column_of_labels_is_split_as_a_flat_array_is():
    labels = np.arange(40) % 3
    held = Validation(0.2, 0)
    np.testing.assert_equal(
        validation_split(40, held, labels[:, None]), validation_split(40, held, labels)
    )


def fit(ranks, data, run, **options):
    options = {
        "dtype": "f64",
        "hidden": (8,),
        "batch": 50,
        "epochs": 2,
        "run_dir": str(run),
    } | options
    return threads.run(ranks, lambda comm: hpcai.fit("mlp", data, comm, **options))[0]


@pytest.mark.parametrize(
    "ranks, options",
    [
        (3, {"strategy": "gossip:ring"}),
        (3, {"strategy": "ps:sync"}),
        (2, {"strategy": "ps:async"}),
        (3, {"guard": True, "guard_every": 2}),
        (3, {"balance": "auto"}),
        (4, {"mesh": "dp=2,pp=2"}),
    ],
    ids=str,
)
def test_files_on_two_nodes_train_as_their_arrays_do(folder, tmp_path, monkeypatch, ranks, options):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(ranks - ranks // 2))
    expected = fit(ranks, (*arrays(COUNT), *arrays(30)), tmp_path / "a", **options)
    trained = fit(ranks, f"data-files:{folder}", tmp_path / "b", **options)
    for name, array in expected.parameters.items():
        np.testing.assert_allclose(trained.parameters[name], array, rtol=0, atol=1e-10)


@pytest.mark.parametrize("strategy", ["gossip:async", "ps:async"])
@pytest.mark.parametrize("memory", ["70kB", "10MB"])
def test_asynchronous_ranks_take_each_sample_once(tmp_path, monkeypatch, capsys, strategy, memory):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    original = FileSource.share
    taken = []

    def recorded(*arguments):
        result = original(*arguments)
        taken.extend(result[2].tolist())
        return result

    monkeypatch.setattr(FileSource, "share", recorded)
    folder = write_splits(tmp_path / "set", 701)
    fit(
        3, f"data-files:{folder}", tmp_path / "run", strategy=strategy, data_memory=memory, epochs=1
    )
    assert sorted(taken) == list(range(701))
    assert ("is not cached on each node" in capsys.readouterr().err) == (memory == "70kB")


@pytest.mark.parametrize("flag, words", [("--dry-run", "203"), ("--find-lr", "--lr")])
def test_rehearsals_read_files(folder, tmp_path, capsys, flag, words):
    options = parse(
        [flag, "--data", f"data-files:{folder}", "--hidden", "8", "--run-dir", str(tmp_path)]
    )
    threads.run(2, lambda comm: dry_run.run(options, comm))
    assert words in capsys.readouterr().out


def test_the_memory_check_counts_a_cache_that_is_not_yet_filled(folder, tmp_path, monkeypatch):
    monkeypatch.setattr(
        memory_check, "pools", lambda: [memory_check.MemoryPool("here", "here", 50_000)]
    )
    fit(1, (*arrays(COUNT), *arrays(30)), tmp_path / "a")
    with pytest.raises(UsageError, match="a smaller --data-memory"):
        fit(1, f"data-files:{folder}", tmp_path / "b")


def unchanged(sample, rng):
    return sample


def test_transforms_that_new_ranks_cannot_import_are_refused(folder, monkeypatch):
    def require(transform):
        source = file_source(folder, threads.alone(), transform=transform)
        newcomers.require_data("own-data", hpcai.data.from_samples(source, source, classes=4))

    require([transforms.flip(column="x"), unchanged])
    with pytest.raises(UsageError, match=r"new ranks can import.*lambda"):
        require(lambda sample, rng: sample)
    monkeypatch.setattr(unchanged, "__module__", "__main__")
    with pytest.raises(UsageError, match="the script defines unchanged"):
        require(unchanged)
