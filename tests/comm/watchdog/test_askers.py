import threading

from hpcai.comm.watchdog import askers


def test_a_question_that_outlasts_the_limit_is_not_waited_for():
    answered = threading.Event()
    assert askers.run([lambda: answered.wait(20)], 1, 0.05) == []
    answered.set()
