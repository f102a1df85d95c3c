"""The table of the programs. All are right, though not each release ran them correctly."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from tests.support.programs import loops, scripts
from tests.support.programs.frameworks import (
    by_exception,
    by_exit,
    by_kill,
    with_lightning,
    with_trainer,
)
from tests.support.programs.verdicts import Fault

RENUMBERED = {"0.6.0": Fault("it replaced the numbers that the program gave to set_epoch")}
RESEEDED = {"0.6.0": Fault("it replaced the seed that the program gave to the shuffle")}
SET_ASIDE = {"0.6.0": Fault("it did not resume a whole checkpoint", is_in_resume=True)}
ABORTED = {"0.6.0": Fault("it aborted the job, one timeout after a command had returned")}
COUNTED_AGAIN = {"0.5.0": Fault("Fabric's loader began at epoch 0 again", is_in_resume=True)}
NO_ON_SAVE = {"0.5.0": Fault("at a preemption it left before on_save", is_in_resume=True)}
REPEATED = dict.fromkeys(
    ("0.5.0", "0.6.0"), Fault("it repeated the start of the epoch", is_in_resume=True)
)


class Program(NamedTuple):
    """A program, which `start` runs or resumes in a Cell.

    Attributes:
        faults: by the number of the release.
        has_any_order: the program leaves its shuffle to hpcai, so only the set of samples counts.
        stops: the steps after which runs are stopped. An epoch has 4.
    """

    start: Callable
    faults: dict[str, Fault] = {}
    has_any_order: bool = False
    stops: tuple[int, ...] = (2, 4, 6)


def loop(set_up, data="own", **arguments):
    return partial(loops.train, partial(set_up, **arguments), data=data)


with_average = partial(with_trainer, has_average=True)

PROGRAMS = {
    "loop-plain": Program(loop(loops.plain, data="shared")),
    "loop-distributed": Program(loop(loops.distributed, data="shared", wrap=None)),
    "loop-mover": Program(loop(loops.distributed)),
    "loop-mover-from-1": Program(loop(loops.distributed, first_epoch=1), RENUMBERED),
    "loop-mover-curriculum": Program(loop(loops.curriculum), RENUMBERED),
    "loop-mover-generator": Program(loop(loops.seeded), RESEEDED),
    "loop-mover-manual-seed": Program(loop(loops.globally_seeded), RESEEDED),
    "loop-mover-shuffle": Program(loop(loops.shuffled), has_any_order=True),
    "loop-two-passes": Program(loop(loops.two_passes), RENUMBERED),
    "loop-accelerate": Program(loop(loops.prepared, data=None)),
    "loop-accelerate-mover": Program(loop(loops.prepared_on_device), RENUMBERED),
    "loop-fabric": Program(loop(loops.of_fabric), COUNTED_AGAIN),
    "lightning-preempted": Program(with_lightning),
    "lightning-preempted-plain": Program(partial(with_lightning, is_stateful=False), REPEATED),
    "lightning-exception": Program(partial(with_lightning, leave=by_exception)),
    "trainer-preempted": Program(with_trainer),
    "trainer-preempted-average": Program(with_average, NO_ON_SAVE),
    "trainer-exit": Program(partial(with_average, leave=by_exit)),
    "trainer-exception": Program(partial(with_average, leave=by_exception), SET_ASIDE),
    "trainer-killed": Program(partial(with_trainer, leave=by_kill, save_steps=3), SET_ASIDE),
    # Last and with one stop, since 0.6 refuses to resume it, which ends the launch.
    "trainer-killed-limit-1": Program(
        partial(with_trainer, leave=by_kill, save_total_limit=1), SET_ASIDE, stops=(6,)
    ),
}

SCRIPTS = {
    "script-sweep": Program(scripts.sweep, ABORTED, stops=()),
    "script-other-commands": Program(scripts.other_commands, ABORTED, stops=()),
}
