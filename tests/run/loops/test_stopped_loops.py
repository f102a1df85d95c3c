"""A loop that `request_stop` has ended, once a later loop has made a step."""

import pytest

from tests.support.run.loops import start

pytestmark = pytest.mark.slow


def test_a_stopped_loop_stays_ended_also_with_another_total(tmp_path):
    def body(run, make):
        for step in run.steps(20 if run.step else 10):
            if step == 1:
                run.request_stop()
            make("first")
        for _ in run.steps(6):
            make("second")

    assert len(start(tmp_path, body, leave_at=3)) == 4
    assert start(tmp_path, body) == ["first"] * 2 + ["second"] * 4
