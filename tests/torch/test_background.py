"""The handles of calls that run on the background thread."""

import threading
from datetime import timedelta

import pytest

torch = pytest.importorskip("torch")

from hpcai.torch.backend import background  # noqa: E402

LIMIT = timedelta(seconds=60)


@pytest.fixture(autouse=True)
def no_call_is_left():
    yield
    background.wait_for_submitted()


def test_a_handle_is_complete_only_after_its_call():
    x = torch.zeros(2)
    released = threading.Event()

    def call():
        released.wait(LIMIT.total_seconds())
        x.add_(1)

    work = background.start(call, [x])
    before = work.is_completed(), work.is_success()
    released.set()
    assert before == (False, False)
    assert work.wait(LIMIT)
    assert work.is_completed()
    assert work.is_success()
    assert work.result()[0].tolist() == [1, 1]


def test_a_failed_call_raises_in_each_wait_but_not_in_the_next_call():
    work = background.start(lambda: 1 / 0, [])
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            work.wait(LIMIT)
    background.wait_for_submitted()


def test_a_call_that_the_background_thread_starts_runs_at_once():
    x = torch.zeros(1)
    seen = []

    def outer():
        inner = background.start(lambda: x.add_(1), [x])
        seen.extend([inner.is_completed(), inner.result()[0].item()])

    background.start(outer, []).wait(LIMIT)
    assert seen == [True, 1]
