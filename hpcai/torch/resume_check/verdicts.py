"""Compares a resumed start with the reference, and words the result with its next step.

The *reference* has two sketches for each step of the run that was not stopped: before and after it.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.run.queue.signals import REQUEUE
from hpcai.torch.resume_check import sketches

EXACT = 0
NO_VERDICT = UsageError.exit_code
BEGINS_AGAIN = 3
CANNOT_LOAD = 4
DIFFERS = 5
NOT_REQUEUED = 6

UNRELATED = 0.1
"""Weights that differ by more than this part of their norm are newly drawn, and not rounded."""

FIND_CAUSE_ADVICE = (
    "Make sure that the program is seeded, and builds the same data in each start. Then look for "
    "state that the checkpoint lacks: the position in the data, the optimizer, the scheduler, or a "
    "random generator. On GPUs, first try torch.use_deterministic_algorithms(True)"
)


class Verdict(NamedTuple):
    """How a start of the check ends."""

    code: int
    text: str


def run_again(what_happened: str, purpose: str) -> Verdict:
    """Return the end of a start that another must follow."""
    return Verdict(REQUEUE, f"{what_happened}. Run the same command again, to {purpose}")


def no_verdict(reason: str) -> Verdict:
    """Return the end of a check that cannot tell."""
    return Verdict(NO_VERDICT, f"no verdict: {reason}")


def cannot_load(what_happened: str) -> Verdict:
    """Return the verdict on a resumed start that does not train."""
    return Verdict(
        CANNOT_LOAD,
        f"cannot load: the resumed start {what_happened}. A requeued job would do the same. Mend "
        "that, and check again",
    )


def not_requeued(reason: str, signal_name: str) -> Verdict:
    """Return the verdict on a stop that would end the real job, for the queue's reason."""
    return Verdict(
        NOT_REQUEUED,
        f'not requeued: the real job would end at its first time limit, and say "{reason}". A '
        f"program with its own checkpoints must exit with {REQUEUE} after saving, or else the "
        f"check and the job both need --checkpoints PATTERN --save-signal {signal_name}. A "
        "stop must not write the file of --done-when. If the program stops long after the signal, "
        "raise --check-steps N",
    )


class Comparison:
    """Follows a resumed start step by step.

    Args:
        saved_step: the number of steps that were done at the preemption.
        has_ended: whether the reference's last step was the program's last.
        ignored_signal: the name of the signal if nothing in the program handled it, else "".

    Attributes:
        resumed_step: the steps that the loaded checkpoint had made; None until that is known.
        step: the steps of the reference that this start has reached.
    """

    def __init__(self, reference: Array, saved_step: int, has_ended: bool, ignored_signal: str):
        self._before = reference[:, 0]
        self._after = reference[:, 1]
        self._saved_step = saved_step
        self._has_ended = has_ended
        self._ignored_signal = ignored_signal
        self.resumed_step: int | None = None
        self.step = 0

    def add(self, before: Array, after: Array) -> Verdict | None:
        """Compare the next step. Return the verdict, once there is one."""
        if self.resumed_step is None:
            if self._repeats_next_step(before):
                self.step += 1
                return self._begins_again() if self.step == self._saved_step else None
            if verdict := self._find_step(before):
                return verdict
        step = self.step
        if step == len(self._after):
            return self._differs(", since the program goes on where it had ended")
        if not sketches.are_equal(self._after[step], after):
            return self._differs(self._by_how_much(self._after[step], after))
        self.step += 1
        if self.step == len(self._after) and not self._has_ended:
            return self._exact()
        return None

    def at_end(self) -> Verdict:
        """Return the verdict on a program that has ended by itself."""
        if self.resumed_step is None:
            return cannot_load("ended without a step from its checkpoint")
        if self.step < len(self._after):
            return self._differs(", since the program ends before that step")
        return self._exact()

    def as_second(self, verdict: Verdict, first_resume: int, signal_name: str) -> Verdict:
        """Return the check's verdict, from that on this start as the second resume.

        Args:
            first_resume: the step after which the first resume, which was exact, began.
            signal_name: that of the preemptions, if the real job needs --checkpoints; else "".
        """
        if verdict.code != EXACT:
            return verdict._replace(
                text=f"{verdict.text}. That was the second resume. The first was exact, so look at "
                "what a resumed start saves"
            )
        second_resume = self.resumed_step or 0
        if second_resume <= first_resume:
            return no_verdict(
                f"the first resume was exact, but the second went back to step {second_resume:,} "
                "too. Let a resumed start save, and the next load that checkpoint. If it had no "
                "time to save, raise --check-steps N, or let it train longer"
            )
        text = (
            f"exact: it resumed after step {first_resume:,}, and again after step "
            f"{second_resume:,}, and {verdict.text}"
        )
        if signal_name:
            text += f". Submit the real job with --checkpoints PATTERN --save-signal {signal_name}"
        return Verdict(EXACT, text)

    def _repeats_next_step(self, before: Array) -> bool:
        """Return whether the start is still repeating the reference from its first step on.

        A program may do so before it loads, as in a search for the learning rate.
        """
        is_next, is_saved = sketches.are_equal(self._before[[self.step, self._saved_step]], before)
        return bool(is_next and not is_saved)

    def _find_step(self, loaded: Array) -> Verdict | None:
        """Find the step that began with these weights. Return a verdict unless it is a resume."""
        equal_steps = np.flatnonzero(sketches.are_equal(self._before, loaded)).tolist()
        if self.step and not equal_steps:  # it began as at first, and then drew other numbers
            return self._begins_again()
        distances = np.nan_to_num(sketches.distance(self._before, loaded), nan=np.inf)
        # Several steps begin with the same weights if the learning rate is 0, as in a warm-up.
        if self._saved_step in equal_steps:
            self.step = self._saved_step
        elif equal_steps:
            self.step = equal_steps[0]
        else:
            # No checkpoint is later than the save, though changed weights may be nearest to one.
            self.step = int(distances[: self._saved_step + 1].argmin())
        if self.step > self._saved_step:
            return no_verdict(
                f"the program was stopped after step {self._saved_step:,}, but goes on after step "
                f"{self.step:,}. If it skips unfinished work, mend that. Otherwise it has loaded "
                "a later checkpoint, whose writer the check cannot see; let it save on the signal"
            )
        self.resumed_step = self.step
        if self.step == 0 or distances[self.step] > UNRELATED * sketches.norm(loaded):
            return self._begins_again()
        if not equal_steps:
            amount = self._by_how_much(self._before[self.step], loaded)
            return self._differs(f"{amount}, since the loaded weights are not the saved ones")
        return None

    def _by_how_much(self, expected: Array, got: Array) -> str:
        difference = sketches.distance(expected, got)
        update = sketches.distance(self._before[self.step], self._after[self.step])
        if not update:
            return f", by {difference:.2g} in the norm of the weights"
        return f", by {difference:.2g} ({difference / update:.2g} times that step's update)"

    def _differs(self, how: str) -> Verdict:
        return Verdict(
            DIFFERS,
            f"differs from step {self.step + 1:,}{how}. It had resumed after step "
            f"{self.resumed_step:,}. {FIND_CAUSE_ADVICE}",
        )

    def _begins_again(self) -> Verdict:
        loading = "load its checkpoint, if need be by --restart-args='--YOUR-OPTION FILE'"
        advice = f"Let it {loading}. If it saves long after the signal, raise --check-steps N"
        if self._ignored_signal:
            advice = (
                f"Nothing in it handles {self._ignored_signal}. If it saves at intervals, choose a "
                "--check-at STEP that is later than its first checkpoint. If it saves on another "
                f"signal, pass --save-signal NAME. Otherwise let it save, and {loading}"
            )
        return Verdict(
            BEGINS_AGAIN,
            f"begins again at step 0, although it was stopped after step {self._saved_step:,}. "
            f"{advice}",
        )

    def _exact(self) -> Verdict:
        first = self.resumed_step or 0
        if sketches.are_equal(self._before[first:], self._after[first:]).all():
            return no_verdict("the compared steps change no weight. Pass a later --check-at STEP")
        # NaN equals NaN, whatever was loaded. A mask of -inf is not finite from the beginning.
        diverged = sketches.is_finite(self._before) & ~sketches.is_finite(self._after)
        if diverged.any():
            return no_verdict(
                f"weights become NaN or infinite in step {diverged.argmax() + 1:,}, also without "
                "a resume. Mend that, and check again"
            )
        text = f"the steps up to {self.step:,} gave the same weights, bit for bit"
        if first < self._saved_step:
            text += (
                f". The preemption lost {counted(self._saved_step - first, 'step')}, since the "
                "program does not save on the signal"
            )
        if not self._has_ended:
            text += (
                ". Unless these steps had an epoch's end and a change of the "
                "learning rate, check these too, by --check-at STEP and --check-steps N"
            )
        return Verdict(EXACT, text)
