"""A plain counted loop around the run's loops keeps a checkpoint of constant size, and resumes."""

import gc
import json
import tracemalloc

import pytest

from hpcai.errors import CheckpointError
from hpcai.run.loops import counted_loops, loops
from tests.support.run.loops import start


@pytest.fixture(autouse=True)
def few_kept(monkeypatch):
    monkeypatch.setattr(counted_loops, "KEPT_ITERATIONS", 2)


def about(folder):
    newest = max((folder / "checkpoints").glob("step-*"))
    return json.loads((newest / "manifest.json").read_text())["meta"]["state"]


def one_loader(run, make, n):
    loader = [0, 1]
    for epoch in range(n):
        for batch in run.batches(loader):
            make([epoch, batch])


def counts_down(run, make, n):
    for epoch in range(5 * n, 0, -5):
        for _ in run.batches([0] * (1 + epoch % 3)):
            make(epoch)


def two_statements(run, make, n):
    train, validate = [0, 1], [2]
    for epoch in range(n):
        for batch in run.batches(train):
            make([epoch, batch])
        for batch in run.batches(validate):
            make([epoch, batch])


def two_loops_of_steps(run, make, n):
    for epoch in range(n):
        for _ in run.steps(2 * epoch + 1):
            make([epoch, 0])
        for _ in run.steps(2 * epoch + 2):
            make([epoch, 1])


def stopped_steps(run, make, n):
    for rate in (0.1, 0.2):
        for epoch in range(n):
            for _ in run.steps():
                make([rate, epoch])
                run.request_stop()


def paths_within(run, make, n):
    for epoch in range(n):
        for path in ["data/a", "data/b"][:: (-1) ** epoch]:
            for _ in run.batches([0]):
                make([epoch, path])


def words_around(run, make, n):
    for phase in "ab":
        for epoch in range(n):
            for _ in run.batches([0]):
                make([phase, epoch])


def repeated_counter(run, make, n):
    for rate in (0.1, 0.2):
        for epoch in range(n):
            for _ in run.batches([0]):
                make([rate, epoch])


def nested(run, make, n):
    def train(fold):
        for epoch in range(n):
            for _ in run.batches([0]):
                make([fold, epoch])

    for fold in range(n):
        train(fold)


def stops_early(run, make, n):
    for phase in range(2):
        for epoch in range(n + 3):
            for _ in run.batches([0]):
                make([phase, epoch])
            if not run.is_catching_up and epoch == n - 1:
                break


BODIES = [one_loader, counts_down, two_statements, two_loops_of_steps, stopped_steps]
BODIES += [paths_within, words_around, repeated_counter, nested, stops_early]


def of(body, n):
    return lambda run, make: body(run, make, n)


@pytest.mark.parametrize("body", BODIES)
def test_the_records_do_not_grow_and_resume(tmp_path, body):
    start(tmp_path / "short", of(body, 5))
    size = len(about(tmp_path / "short")["loops"])
    expected = start(None, of(body, 7))
    for step in range(len(expected) // 3, len(expected) - 1, 3):
        assert start(tmp_path / "long", of(body, 7), leave_at=step) == expected[: step + 1]
    assert start(tmp_path / "long", of(body, 7)) == expected
    assert len(about(tmp_path / "long")["loops"]) == size


def test_memory_does_not_grow(monkeypatch):
    monkeypatch.setattr("hpcai.run.events.KEPT_STEPS", 1)
    traced = []

    def body(run, make):
        for epoch in range(301):
            list(run.batches([0]))
            if epoch in (100, 300):
                gc.collect()  # it also empties Python's lists of free tuples
                traced.append(tracemalloc.get_traced_memory()[0])

    tracemalloc.start()
    try:
        start(None, body)
    finally:
        tracemalloc.stop()
    assert traced[1] - traced[0] < 200 * 200  # a record takes 800 bytes; caches fill by some kB


@pytest.mark.parametrize("first", [0, 1, 4, 7, 9])
@pytest.mark.parametrize("leave_at", [None, 18])
def test_a_program_may_begin_at_any_finished_iteration(tmp_path, first, leave_at):
    def body(run, make, epochs):
        for epoch in epochs:
            for _ in run.batches([0]):
                make(epoch)
            for _ in run.batches([1]):
                make(epoch)

    start(tmp_path, of(body, range(10)), leave_at=leave_at)
    assert start(tmp_path, of(body, range(first, 12)), 2) == sorted([*range(12)] * 2)


def counted(run, make, numbers):
    for number in numbers:
        for _ in run.batches([0]):
            make(number)


def test_a_number_between_merged_ones_is_new(tmp_path):
    start(tmp_path, of(counted, range(0, 20, 2)))
    assert start(tmp_path, of(counted, [5]))[-2:] == [18, 5]


def test_merged_iterations_do_not_count_as_left_out(tmp_path, monkeypatch):
    monkeypatch.setattr(loops, "MAX_LEFT_OUT", 3)
    start(tmp_path, of(counted, range(12)))
    start(tmp_path, of(counted, [12]))
    assert start(tmp_path, of(counted, range(14))) == [*range(14)]


def test_a_checkpoint_with_all_records_resumes_and_shrinks(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(counted_loops, "KEPT_ITERATIONS", 99)
        start(tmp_path, of(counted, range(10)))
    assert start(tmp_path, of(counted, range(11))) == [*range(11)]
    assert len(about(tmp_path)["loops"]) == 4


def test_an_edit_that_removes_the_counter_resumes_by_order(tmp_path):
    def edited(run, make):
        for epoch in map(float, range(10)):
            for batch in run.batches([0, 1]):
                make([epoch, batch])
            for batch in run.batches([2]):
                make([epoch, batch])

    start(tmp_path, of(two_statements, 10), leave_at=21)
    start(tmp_path, edited, leave_at=24)
    assert start(tmp_path, edited) == start(None, edited)


def test_such_an_edit_of_nested_counters_is_refused(tmp_path):
    start(tmp_path, of(nested, 6), leave_at=33)
    with pytest.raises(CheckpointError, match="expected 2 `for` statements"):
        start(tmp_path, of(counted, range(36)))


def test_loops_that_share_an_iterator_keep_their_records(tmp_path):
    def body(run, make):
        stream = iter(range(99))
        for _epoch in range(8):
            for number in run.batches((x for x in stream for x in (x, -x)), steps=1, data="own"):
                make(number)

    start(tmp_path, body, leave_at=6)
    assert start(tmp_path, body) == start(None, body)


def test_the_shuffle_of_a_loader_that_came_later_resumes(tmp_path):
    torch = pytest.importorskip("torch")

    def body(run, make):
        torch.manual_seed(0)
        loaders = [torch.utils.data.DataLoader(range(8), 8, shuffle=True) for _ in "ab"]
        for epoch in range(9):
            for batch in run.batches(loaders[epoch > 2], data="own"):
                make(batch.tolist())
            for batch in run.batches(loaders[epoch > 2], data="own"):
                make(batch.tolist())

    start(tmp_path / "run", body, leave_at=15)
    assert start(tmp_path / "run", body) == start(tmp_path / "undisturbed", body)


def with_words(run, make, words):
    for word in words:
        for _ in run.batches([0]):
            make(word[-1])


@pytest.mark.parametrize("stored_length", [loops.MAX_LABEL_LENGTH, 10**6])
def test_a_long_word_is_stored_as_its_digest(tmp_path, monkeypatch, stored_length):
    words = ["x" * 10_000 + letter for letter in "abc"]
    with monkeypatch.context() as patch:
        patch.setattr(loops, "MAX_LABEL_LENGTH", stored_length)
        start(tmp_path, of(with_words, words[:2]))
    assert start(tmp_path, of(with_words, words[1:])) == list("abc")
    assert len(json.dumps(about(tmp_path))) < 5000


def test_a_list_that_grows_gets_one_warning_in_good_time(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("hpcai.run.loops.program.MANY_RECORDS_BYTES", 3000)
    start(tmp_path / "counted", of(counted, range(16)))
    assert "has reached" not in capsys.readouterr().err
    start(tmp_path / "words", of(with_words, "abcdefghijklmnop"))
    assert capsys.readouterr().err.count("run.epochs(all_items)") == 1
