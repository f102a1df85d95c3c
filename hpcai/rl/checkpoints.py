"""The state of a learner, and its checkpoints, which have the format of all hpcai's checkpoints.

One rank reads and writes.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint import finding, format
from hpcai.checkpoint.contents import Manifest
from hpcai.checkpoint.format import Checkpoint, CheckpointReader
from hpcai.checkpoint.shards import ArrayRun
from hpcai.core import arena, log
from hpcai.core.text import short_repr
from hpcai.core.xp import Array
from hpcai.errors import CheckpointError, UsageError
from hpcai.rl.agent import Agent
from hpcai.rl.environments import Environments
from hpcai.run.state import Capture

MAX_RECORDS = 10_000
"""A checkpoint keeps the records of this many iterations, the last ones."""

FIXED = "fixed."
"""The prefix of an agent's `fixed_arrays`, which follow its parameters in a checkpoint."""


@dataclasses.dataclass
class LearnerState:
    """The state of a training run, the same on all ranks. It does not include episodes under way.

    moments: Adam's, in the agent's layout. updates: of the optimizer. samples: how many the agent's
    statistics describe.
    """

    algorithm: str
    seed: int
    agent: Agent
    moments: dict[str, Array]
    updates: int = 0
    samples: int = 0

    def snapshot(self) -> Checkpoint:
        """Return a copy of the state."""
        agent = self.agent
        fixed = {FIXED + name: array for name, array in agent.fixed_arrays().items()}
        shapes = _shapes(agent) + [[name, [array.size]] for name, array in fixed.items()]
        layout = _layout(shapes)
        own = {"params": agent.flat} | {
            f"optimizer.{name}": array for name, array in self.moments.items()
        }
        arrays = {name: np.pad(array, (0, layout.size - array.size)) for name, array in own.items()}
        views = arena.views(arrays["params"], layout)
        for name, array in fixed.items():
            views[name][...] = array
        identity = {
            "model": self.algorithm,
            "dtype": "f32",
            "seed": self.seed,
            "parameters": shapes,
        }
        counters = {
            "steps": agent.steps,
            "updates": self.updates,
            "samples": self.samples,
            "history": agent.history[-MAX_RECORDS:],
        }
        described = {"layers": _kinds(agent), "spaces": agent.describe_spaces()}
        return Checkpoint(arrays, {"identity": identity, "reinforcement": counters | described})

    def capture(self, step: int) -> Capture:
        """Return the whole checkpoint of `step` iterations."""
        arrays, meta = self.snapshot()
        layout = format.whole_layout(_layout(meta["identity"]["parameters"]))
        runs = [ArrayRun(name, 0, array) for name, array in arrays.items()]
        return Capture(Manifest("agent", step, meta, [layout]), runs)

    def restore(self, saved: Checkpoint, path: str = "") -> None:
        """Continue from a snapshot or a checkpoint.

        Raises: CheckpointError if it belongs to another run.
        """
        identity = saved.meta["identity"]
        counters = saved.meta["reinforcement"]
        for name, theirs, own in (
            ("algorithm", identity["model"], self.algorithm),
            ("seed", identity["seed"], self.seed),
        ):
            if theirs != own:
                raise CheckpointError(
                    f"expected a checkpoint with the {name} {own}, got {theirs} in {path}; give "
                    "another run_dir"
                )
        _fill(self.agent, saved, path)
        for name, array in self.moments.items():
            array[...] = saved.arrays[f"optimizer.{name}"][: array.size]
        self.updates = counters["updates"]
        self.samples = counters["samples"]


def _shapes(agent: Agent) -> list[list[Any]]:
    return [[slot.name, list(slot.shape)] for slot in agent.layout.slots]


def _layout(shapes: list[list[Any]]) -> arena.Layout:
    return arena.layout({name: tuple(shape) for name, shape in shapes})


def _kinds(agent: Agent) -> list[str]:
    return [f"{role}: {', '.join(network.kinds)}" for role, network in agent.networks.items()]


def _fill(agent: Agent, saved: Checkpoint, path: str, takes_bounds: bool = False) -> None:
    """Make the agent that of the checkpoint.

    takes_bounds: whether its own bounds of actions are only a default.
    """
    own = _shapes(agent)
    theirs = [
        pair for pair in saved.meta["identity"]["parameters"] if not pair[0].startswith(FIXED)
    ]
    if own != theirs:
        expected, got = next(
            pair
            for pair in zip([*own, "nothing"], [*theirs, "nothing"], strict=False)
            if pair[0] != pair[1]
        )
        raise CheckpointError(
            f"expected a checkpoint with the parameter {expected}, got {got} in {path}; give the "
            "networks and spaces of its run"
        )
    for expected, got in zip(_kinds(agent), saved.meta["reinforcement"]["layers"], strict=True):
        if expected != got:
            raise CheckpointError(
                f"expected a checkpoint with the {expected}, got the {got} in {path}; give the "
                "networks of its run"
            )
    if "spaces" in saved.meta["reinforcement"]:
        # the first version stored neither these nor fixed arrays
        try:
            agent.take_spaces(saved.meta["reinforcement"]["spaces"], takes_bounds)
        except ValueError as error:
            raise CheckpointError(
                f"expected the checkpoint's {error}; give the spaces of the run in {path}"
            ) from None
        agent.take_fixed_arrays(_fixed_arrays(agent, saved, path))
    elif takes_bounds:
        warning = (
            f"{path} lacks the bounds of actions, so they are -1 and 1; if its run had an "
            "action_space, give it again"
        )
        log.warn(warning)
    agent.flat[...] = saved.arrays["params"][: agent.flat.size]
    agent.steps = saved.meta["reinforcement"]["steps"]
    agent.history = list(saved.meta["reinforcement"]["history"])


def _fixed_arrays(agent: Agent, saved: Checkpoint, path: str) -> dict[str, Array]:
    """Return the checkpoint's buffers and frozen parameters.

    Raises: CheckpointError if the agent has others.
    """
    views = arena.views(saved.arrays["params"], _layout(saved.meta["identity"]["parameters"]))
    arrays = {
        name.removeprefix(FIXED): view for name, view in views.items() if name.startswith(FIXED)
    }
    expected = {name: array.size for name, array in agent.fixed_arrays().items()}
    got = {name: array.size for name, array in arrays.items()}
    if expected != got:
        raise CheckpointError(
            "expected a checkpoint with buffers and frozen parameters of the sizes "
            f"{short_repr(expected)}, got {short_repr(got)} in {path}; give the networks of its "
            "run"
        )
    return arrays


def read(reader: CheckpointReader) -> tuple[Checkpoint, str]:
    """Return the content and the path of an agent's checkpoint. Raises: CheckpointError."""
    reader.require_kind("agent")
    return format.content(reader), reader.path


def load(path: str | Path, env: Any, policy: Any = None, value: Any = None) -> Agent:
    """Return the agent of a checkpoint, on this rank only and without MPI.

    Args:
        path: a run's folder, or one checkpoint.
        env: a gymnasium environment or vector environment with the spaces of the run. For a solver
            without an action_space, the agent keeps the bounds of the run.
        policy, value: the networks that the run was given, if they were layers, models or modules.
    Raises: CheckpointError if there is no checkpoint, it is damaged, or it belongs to other
        networks or spaces; UsageError.
    """
    if not hasattr(env, "action_space"):
        raise UsageError(f"env: expected a gymnasium environment, got {type(env).__name__}")
    saved, path = read(finding.newest(str(path)))

    def hidden(role: str) -> list[int] | None:
        widths = [
            shape[0]
            for name, shape in saved.meta["identity"]["parameters"]
            if name.startswith(role) and len(shape) == 1
        ]
        return widths[:-1] if widths else None

    spaces = [
        getattr(env, f"single_{name}", getattr(env, name))
        for name in ("observation_space", "action_space")
    ]
    policy = (hidden("policy.") or []) if policy is None else policy
    value = hidden("value.") if value is None else value
    agent = Agent(spaces[0], spaces[1], policy, value, 0)
    first = env.envs[0] if isinstance(env, Environments) else env
    _fill(agent, saved, path, getattr(first, "has_default_bounds", False))
    agent.store_modules()
    return agent
