"""A thread that writes checkpoints, so that training steps do not wait for the writing."""

from __future__ import annotations

import queue
import threading
import weakref
from collections.abc import Callable
from typing import Any

from hpcai.ops import threads


class WriteTask:
    """A function that the writer thread runs.

    `then` is called with the task after the function, before the task counts as done.
    """

    def __init__(
        self, function: Callable[[], Any], then: Callable[[WriteTask], None] = lambda task: None
    ):
        self.result: Any = None
        self.failure = ""
        self.function = function
        self.then = then
        self._finished = threading.Event()

    @classmethod
    def none(cls) -> WriteTask:
        """Return a task that is done."""
        task = cls(lambda: None)
        task.run()
        return task

    def ends_within(self, seconds: float) -> bool:
        """Wait until the task is done, at most this long; return whether it is done."""
        return self._finished.wait(seconds)

    def wait(self) -> str:
        """Wait until the task is done, and return why it failed; "" if it did not."""
        self._finished.wait()
        return self.failure

    def run(self) -> None:
        """Run the function; keep its result, or its error's text in `failure`."""
        try:
            self.result = self.function()
        except BaseException as error:  # the next exchange reports it to all ranks
            self.failure = " ".join(str(error).split()) or type(error).__name__
        self.then(self)
        del self.function, self.then  # a finished task must not keep what they refer to alive
        self._finished.set()


class WriterThread:
    """A daemon thread that runs tasks in order, until it is closed or this object is deleted.

    One thread serves all checkpoints, because waking a thread delays training steps less than
    starting one.
    """

    def __init__(self) -> None:
        self._tasks: queue.SimpleQueue[WriteTask | None] = queue.SimpleQueue()
        self._latest = WriteTask.none()
        self._thread = threading.Thread(
            target=_run_tasks, args=(self._tasks,), daemon=True, name="hpcai checkpoint"
        )
        self._thread.start()
        self._end = weakref.finalize(self, self._tasks.put, None)  # None ends the thread

    def begin(self, task: WriteTask) -> WriteTask:
        """Queue a task for the thread, and return it."""
        self._tasks.put(task)
        self._latest = task
        return task

    def close(self) -> None:
        """End the thread. If it has work left, do not wait for it: the disk may hang."""
        self._end()
        if self._latest.ends_within(0):
            self._thread.join()


def _run_tasks(tasks: queue.SimpleQueue[WriteTask | None]) -> None:
    threads.use_all_cpus()
    while (task := tasks.get()) is not None:
        task.run()
        del task  # do not keep its result alive while waiting for the next one
