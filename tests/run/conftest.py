"""The tests of this folder resume by hand, most of them within one process."""

import uuid

import pytest

from hpcai.run.queue import continuation


@pytest.fixture(autouse=True)
def resumes_are_asked_for(monkeypatch):
    """Set HPCAI_RESUME=auto, and make each run the first of a new start.

    job_queue/test_folder_start.py has the defaults.
    """
    this_start = continuation.this_start

    def in_new_process(stage=None, number=0):
        return this_start(stage)._replace(process=uuid.uuid4().hex)

    monkeypatch.setenv("HPCAI_RESUME", "auto")
    monkeypatch.setattr(continuation, "this_start", in_new_process)
