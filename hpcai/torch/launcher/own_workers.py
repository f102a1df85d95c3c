"""Notices a command that trains in processes of its own, and not on the ranks.

A rank may start any process. Outside of torchrun only an optimizer's step shows a training, so each
Python that it starts reports that step (worker_site/). All of this ends with the rank's own first
step. A process group of the rank shows nothing: `trl sft` makes one just by parsing its arguments.

Rank 0 then warns that a preemption will not save the training. It also asks the other ranks, and
warns if one of them seems to have started the same training. It never ends the job: the members of
an ensemble may differ only by their seeds, or only after their first step.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import os
import re
import secrets
import shlex
import socket
import struct
import threading
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from torch.compiler import is_compiling
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hpcai.comm import Communicator, stacks, watch
from hpcai.comm.launch import processes
from hpcai.common import linux, log
from hpcai.common.log import advisory
from hpcai.reduce import has_made_reducer
from hpcai.torch.backend import backends
from hpcai.torch.backend.group import exclude_from_tracing
from hpcai.torch.launcher.worker_site import hpcai_first_step as first_step

SITE = os.path.dirname(os.path.abspath(first_step.__file__))

POLL_S = 1.0

EARLY_POLLS = 5
"""How often in a row rank 0 asks for the others' trainings, which start at about the same time."""

HELPERS = re.compile(r"/torch/_inductor/| -c from multiprocessing\.")
"""Finds the command lines of torch.compile's and a DataLoader's processes."""

OF_LAUNCHERS = re.compile(r"RANK|WORLD_SIZE|^MASTER_|^TORCHELASTIC_")
"""Finds the variables that differ between two launches of one training."""

TRAINING = "training of workers"
"""A question to another rank's watchdog, since its main thread waits for its children."""

UNSAVED_WARNING = (
    "the program {trains} in a process that it has started itself, outside of hpcai. A preemption "
    "will not save that training, and hpcai does not speed it up. {cure}"
)
DUPLICATE_WARNING = (
    "several ranks seem to start the same training in processes of their own. Unless you want an "
    "ensemble, they repeat the work and may overwrite each other's files, so stop the job. {cure}"
)
NO_GROUP_WARNING = (
    "warning: the program never used the hpcai backend: the ranks made no process group, so "
    "PyTorch exchanged nothing between them. If you gave hpcai torch a training script, call "
    "init_process_group() in it. If you gave it a launcher such as torchrun, give it the training "
    "script instead"
)


class Worker(NamedTuple):
    """A process that trains.

    Attributes:
        program: its script or module, with the arguments; empty if it runs a function.
        group_rank: its rank in its own process group, if it has one.
        size: that of its process group; without one, the number of ranks.
        state: tells its optimizer's settings, weights and gradients from other ones; or empty.
    """

    program: list[str]
    group_rank: int | None
    size: int
    variables: dict[str, str]
    state: str = ""


class OwnWorkers:
    """Listens to a rank's workers, on a thread. Make it just before the program runs.

    has_returned: whether the program has reached its end, without an exit.
    """

    def __init__(self, world: Communicator):
        self.has_returned = False
        self._rank = world.rank
        self._size = world.size
        self._pid = os.getpid()
        self._trains_itself = False
        self._has_warned = False
        self._has_found_duplicate = False
        self._training = ""  # equal on two ranks that start the same one
        self._cure = ""
        self._polls = 0  # since the first worker of a training
        address = f"hpcai-{secrets.token_hex(8)}"
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(f"\0{address}")  # abstract, so it leaves no file
        self._listener.listen()
        os.register_at_fork(after_in_child=self._listener.close)
        self._description = f"{world.size} {address}"
        os.environ[first_step.VARIABLE] = self._description
        # Not in os.environ: programs take PYTHONPATH for their root, or set it only if it is unset.
        os.putenv("PYTHONPATH", os.pathsep.join(filter(None, [SITE, os.getenv("PYTHONPATH")])))
        self._variables = dict(os.environ)
        exclude_from_tracing(self._before_step)
        register_optimizer_step_pre_hook(self._before_step)
        stacks.details[TRAINING] = lambda: self._training
        threading.Thread(target=self._serve, daemon=True, name="hpcai watch workers").start()

    def warn_at_end(self, has_failed: bool) -> None:
        """Warn if the ranks were of no use. An exit may be that of `--help`, so it needs more."""
        if self._has_warned or backends.has_made_group() or has_made_reducer():
            return
        has_started_some = self._cure and not self._trains_itself
        if has_failed and has_started_some:  # as the second torchrun of a node does, at its port
            backends.say(
                f"rank {self._rank} has made no process group, but has started a process with "
                f"PyTorch. Is that the training? {self._cure}"
            )
        elif self._rank == 0 and not has_failed:
            leaves_some = processes.children(self._pid) and not self._trains_itself
            if self.has_returned or has_started_some or leaves_some:
                backends.say(NO_GROUP_WARNING)

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        if is_compiling():
            return
        if os.getpid() != self._pid:
            first_step.report(self._description, optimizer)
        elif not self._trains_itself:
            self._stand_down()

    def _stand_down(self) -> None:
        """Leave all later processes alone: they are the helpers of a rank that trains."""
        self._trains_itself = True
        self._training = ""
        os.environ.pop(first_step.VARIABLE, None)
        if "PYTHONPATH" in os.environ:
            os.putenv("PYTHONPATH", os.environ["PYTHONPATH"])
        else:
            os.unsetenv("PYTHONPATH")

    def _serve(self) -> None:
        began = time.monotonic()
        with self._listener:
            while not (self._trains_itself or has_made_reducer()):
                # Ever more rarely, since a program without an optimizer never ends this loop.
                self._listener.settimeout(max(POLL_S, (time.monotonic() - began) / 100))
                self._look_from_outside()
                self._poll_others()
                with contextlib.suppress(OSError), self._listener.accept()[0] as connection:
                    self._hear(connection)

    @advisory()
    def _hear(self, connection: socket.socket) -> None:
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        pid, _, _ = struct.unpack("3i", credentials)
        # Anyone on the node can reach an abstract socket.
        if self._pid in processes.ancestors(pid) and not self._trains_itself:
            connection.settimeout(first_step.ANSWER_S)
            with connection.makefile() as text:
                worker = Worker(**json.load(text))
            if self._is_of_torchrun(worker.variables):
                self._look_from_outside()  # as on the other ranks, so that the digests are equal
            else:
                self._note(worker, "trains")

    @advisory()
    def _look_from_outside(self) -> None:
        """Note torchrun's workers, and the processes with PyTorch that will not report."""
        own_command = processes.words(self._pid, "cmdline")
        for pid in _descendants(self._pid):
            command = processes.words(pid, "cmdline")
            variables = dict(word.partition("=")[::2] for word in processes.words(pid, "environ"))
            is_helper = command == own_command or HELPERS.search(" ".join(command))
            # The maps are read last, so that a process that ends meanwhile is skipped.
            if not is_helper and "libtorch_python" in linux.read(f"/proc/{pid}/maps"):
                self._see(command, variables)

    def _see(self, command: list[str], variables: dict[str, str]) -> None:
        options = list(itertools.takewhile(_is_option_of_python, command[1:]))
        program = command[1 + len(options) :]
        if not self._training:
            self._cure = _cure_for(program, self._size)
        has_site = SITE in variables.get("PYTHONPATH", "") and first_step.VARIABLE in variables
        # accelerate starts its one worker with a copy of os.environ, after `trl sft` made a group.
        has_copied_variables = first_step.VARIABLE in variables and not has_site
        will_report = has_site and not {"-I", "-E", "-S"}.intersection(options)
        if self._is_of_torchrun(variables):
            place = int(variables["RANK"]), int(variables["WORLD_SIZE"])
            self._note(Worker(program, *place, variables), "may train")
        elif has_copied_variables or not (will_report or backends.has_made_group()):
            self._note(Worker(program, None, self._size, variables), "may train")

    def _is_of_torchrun(self, variables: dict[str, str]) -> bool:
        name = "TORCHELASTIC_ERROR_FILE"  # torchrun names one for each worker
        return variables.get(name, "") not in ("", self._variables[name])

    def _note(self, worker: Worker, activity: str) -> None:
        cure = _cure_for(worker.program, max(worker.size, self._size))
        if training := self._training_of(worker):
            self._training = training
            self._cure = cure
        if self._rank == 0 and not (self._has_warned or worker.group_rank):
            self._has_warned = True
            log.warn(UNSAVED_WARNING.format(trains=activity, cure=cure), "hpcai.torch")

    def _training_of(self, worker: Worker) -> str:
        """Return a digest of the training that a worker leads; "" if it cannot repeat another.

        A group has one first worker, wherever its other workers are. A lone worker may get its own
        task in ways that nobody sees, so only equal weights and gradients suggest a duplicate.
        """
        passed_on = worker.variables.items() - self._variables.items()
        variables = sorted(pair for pair in passed_on if not OF_LAUNCHERS.search(pair[0]))
        facts: list[Any] = [worker.program, os.getcwd(), variables]
        is_lone = worker.group_rank is None or (worker.size == 1 and not worker.program)
        if is_lone and worker.program and worker.state and not backends.has_made_group():
            facts.append(worker.state)
        elif is_lone or worker.group_rank:
            return ""
        return hashlib.sha256(ascii(facts).encode()).hexdigest()

    @advisory()
    def _poll_others(self) -> None:
        """On rank 0, warn if another rank has the same training. Asks ever more rarely."""
        self._polls += bool(self._training)
        is_due = self._polls <= EARLY_POLLS or self._polls.bit_count() == 1
        if (
            self._rank
            or self._has_found_duplicate
            or not (self._training and is_due and watch.watch)
        ):
            return
        answers = watch.watch.ask(range(1, self._size), only=TRAINING)
        snapshots = (answer.snapshot for answer in answers.values() if answer.snapshot)
        if any(snapshot["details"][TRAINING] == self._training for snapshot in snapshots):
            self._has_found_duplicate = True
            log.warn(DUPLICATE_WARNING.format(cure=self._cure), "hpcai.torch")


def _cure_for(program: list[str], ranks: int) -> str:
    """Return the advice that runs a worker's program on the ranks."""
    if program[:1] in ([], ["-c"]):
        return (
            "Start the workers by torch.multiprocessing.spawn with its defaults, or call their "
            "function in the program itself"
        )
    words = [word for word in program if not word.startswith(("--local-rank=", "--local_rank="))]
    return f"Run the training script itself: {backends.command(ranks, program=shlex.join(words))}"


def _is_option_of_python(word: str) -> bool:
    return word.startswith("-") and word not in ("-m", "-c")


def _descendants(pid: int) -> Iterator[int]:
    for child in processes.children(pid):
        yield child
        yield from _descendants(child)
