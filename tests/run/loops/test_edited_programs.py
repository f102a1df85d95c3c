"""Random programs end as undisturbed, wherever they are preempted and however they are edited."""

import random
import runpy
import textwrap

import pytest

from hpcai.run.loops import call_site
from tests.support.run.loops import start

LOOPS = (
    "run.batches([0, 1])",
    "run.batches([0], epochs=2)",
    "run.batches([0, 1, 2], steps=2)",
    "run.steps({first} + 2 * (epoch + 1))",
    "run.steps()",
    "run.steps(99)",
)
"""Each makes two steps; the last two are stopped."""

ROUNDS = (
    "for epoch in range({rounds}):\n{loop}",
    "for epoch in range((run.step - {first}) // 2, {rounds}):\n{loop}",
    "for epoch in range(5):\n{loop}\n"
    "    if not run.is_catching_up and epoch + 1 == {rounds}:\n        break",
)

EPOCHS = (
    "for epoch in run.@({rounds}):\n{loop}",
    "for epoch in run.@([0, 1, 2, 3][:{rounds}]):\n{loop}",
    "for epoch in run.@(5):\n{loop}\n    if epoch + 1 == {rounds}:\n        break",
    "for epoch in run.@(5):\n{loop}\n    if epoch + 1 == {rounds}:\n        run.request_stop()",
    "for _ in run.@(1):\n  for epoch in run.@({rounds}):\n{loop}",
)
"""Rounds that need no look at the program. @ stands for a word that `edited` must not rename."""


def random_program(rng, kinds):
    """Return the text of a program of phases, and the phase and the epoch of each of its steps."""
    text = ""
    steps = []
    for phase in range(rng.randint(1, 4)):
        call = rng.choice(LOOPS)
        loop = f"for item in {call.format(first=len(steps))}:\n    make(({phase}, epoch))"
        if call in LOOPS[-2:] or rng.random() < 0.2:
            loop += "\n    if run.step % 2:\n        run.request_stop()"
        rounds = rng.randint(1, 3)
        loop = textwrap.indent(loop, "    ")
        text += rng.choice(kinds).format(rounds=rounds, first=len(steps), loop=loop) + "\n"
        steps += [(phase, step // 2) for step in range(2 * rounds)]
    return text, steps


def edited(text, rng):
    lines = text.replace("epochs", "#").replace("epoch", rng.choice(["a", "zz"])).split("\n")
    lines = [rng.choice(["", "", "\n", "# so\n"]) + line.replace("#", "epochs") for line in lines]
    if "(run.step -" not in text:  # a program that calls all its loops may also get new code
        lines += ["len([])"] * rng.randrange(3)
    text = "\n".join(lines).replace("@", "epochs")
    return "def body(run, make):\n" + textwrap.indent(text, "    ")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(600))
def test_an_edited_program_ends_as_undisturbed(tmp_path, monkeypatch, seed):
    """A third of the programs have only run.epochs, and resume although their frames tell nothing."""
    rng = random.Random(seed)
    kinds = (ROUNDS, ROUNDS + EPOCHS, EPOCHS)[seed % 3]
    if kinds is EPOCHS:
        monkeypatch.setattr(call_site, "of_loop", lambda *_: call_site.LoopSite())
    text, expected = random_program(rng, kinds)
    preemptions = [step for step in range(len(expected) - 1) if rng.random() < 0.5]
    for step in (*preemptions, None):
        script = tmp_path / f"train_{step}.py"
        script.write_text(edited(text, rng))
        made = start(tmp_path / "run", runpy.run_path(str(script))["body"], leave_at=step)
        assert made == expected[: None if step is None else step + 1], text
