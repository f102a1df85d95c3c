"""The state of a learner, and its checkpoints, which have the format of all hpcai's checkpoints.

One rank reads and writes.
"""

from __future__ import annotations

import dataclasses
import itertools
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint import finding, format
from hpcai.checkpoint.contents import Manifest
from hpcai.checkpoint.format import Checkpoint, CheckpointReader
from hpcai.checkpoint.shards import ArrayRun
from hpcai.common import arena
from hpcai.common.text import short_repr
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError, UsageError
from hpcai.run.state import Capture
from hpcai.tools.rl.agent import Agent
from hpcai.tools.rl.environments import Environments
from hpcai.tools.rl.fixed import sizes

MAX_RECORDS = 10_000
"""A checkpoint keeps the records of this many iterations, the last ones."""

FIXED = "fixed."
"""The prefix of an agent's `fixed_arrays`, which follow its parameters in a checkpoint."""


@dataclasses.dataclass
class LearnerState:
    """The state of a training run, the same on all ranks. It does not include episodes under way.

    Attributes:
        algorithm: its name.
        seed: of the run.
        agent: the networks and their history.
        moments: Adam's, in the agent's layout.
        updates: the number of optimizer steps.
        samples: the number of samples behind the agent's statistics.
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
        state = {"params": agent.flat}
        state |= {f"optimizer.{name}": array for name, array in self.moments.items()}
        # All arrays are padded to one layout, which ends with the fixed arrays.
        arrays = {
            name: np.pad(array, (0, layout.size - array.size)) for name, array in state.items()
        }
        views = arena.views(arrays["params"], layout)
        for name, array in fixed.items():
            views[name][...] = array
        identity = {
            "model": self.algorithm,
            "dtype": "f32",
            "seed": self.seed,
            "parameters": shapes,
        }
        reinforcement = {
            "steps": agent.steps,
            "updates": self.updates,
            "samples": self.samples,
            "history": agent.history[-MAX_RECORDS:],
            "layers": _kinds(agent),
            "spaces": agent.describe_spaces(),
        }
        return Checkpoint(arrays, {"identity": identity, "reinforcement": reinforcement})

    def capture(self, step: int) -> Capture:
        """Return the full checkpoint after `step` iterations."""
        arrays, meta = self.snapshot()
        layout = format.full_layout(_layout(meta["identity"]["parameters"]))
        runs = [ArrayRun(name, 0, array) for name, array in arrays.items()]
        return Capture(Manifest("agent", step, meta, [layout]), runs)

    def restore(self, saved: Checkpoint, path: str = "") -> None:
        """Continue from a snapshot or a checkpoint.

        Raises: CheckpointError if it belongs to another run.
        """
        identity = saved.meta["identity"]
        counters = saved.meta["reinforcement"]
        must_match = [
            ("algorithm", identity["model"], self.algorithm),
            ("seed", identity["seed"], self.seed),
        ]
        for name, got, expected in must_match:
            if got != expected:
                raise CheckpointError(
                    f"expected a checkpoint with the {name} {expected}, got {got} in {path}; give "
                    "another run_dir"
                )
        _load_into(self.agent, saved, path)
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


def _load_into(
    agent: Agent, saved: Checkpoint, path: str, has_default_bounds: bool = False
) -> None:
    """Load a checkpoint's parameters, spaces and history into the agent.

    has_default_bounds: the agent's action bounds are only a default, which the checkpoint replaces.
    Raises: CheckpointError if the checkpoint has other networks or spaces.
    """
    _require_same_networks(agent, saved, path)
    record = saved.meta["reinforcement"]
    if "spaces" in record:  # a checkpoint without spaces has no fixed arrays either
        try:
            agent.take_spaces(record["spaces"], has_default_bounds)
        except ValueError as error:
            raise CheckpointError(
                f"expected the checkpoint's {error}; give the spaces of the run in {path}"
            ) from None
        agent.take_fixed_arrays(_fixed_arrays(agent, saved, path))
    elif has_default_bounds:
        raise CheckpointError(
            f"expected the bounds of actions in {path}, got none; give the action_space of its "
            "run, which has the bounds -1 and 1 if the run was given none"
        )
    agent.flat[...] = saved.arrays["params"][: agent.flat.size]
    agent.steps = record["steps"]
    agent.history = list(record["history"])


def _require_same_networks(agent: Agent, saved: Checkpoint, path: str) -> None:
    """Raise CheckpointError at the first parameter or layer that differs from the agent's."""
    saved_shapes = [
        [name, shape]
        for name, shape in saved.meta["identity"]["parameters"]
        if not name.startswith(FIXED)
    ]
    for expected, got in itertools.zip_longest(_shapes(agent), saved_shapes, fillvalue="nothing"):
        if expected != got:
            raise CheckpointError(
                f"expected a checkpoint with the parameter {expected}, got {got} in {path}; give "
                "the networks and spaces of its run"
            )
    for expected, got in zip(_kinds(agent), saved.meta["reinforcement"]["layers"], strict=True):
        if expected != got:
            raise CheckpointError(
                f"expected a checkpoint with the {expected}, got the {got} in {path}; give the "
                "networks of its run"
            )


def _fixed_arrays(agent: Agent, saved: Checkpoint, path: str) -> dict[str, Array]:
    """Return the checkpoint's buffers and frozen parameters.

    Raises: CheckpointError if the agent has others.
    """
    views = arena.views(saved.arrays["params"], _layout(saved.meta["identity"]["parameters"]))
    arrays = {
        name.removeprefix(FIXED): view for name, view in views.items() if name.startswith(FIXED)
    }
    expected = sizes(agent.fixed_arrays())
    got = sizes(arrays)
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
        policy: the policy that the run was given, if it was a list of layers, a model or a module.
        value: the value network, likewise.
    Raises: CheckpointError if there is no checkpoint, it is damaged, or it belongs to other
        networks or spaces; UsageError.
    """
    if not hasattr(env, "action_space"):
        raise UsageError(f"env: expected a gymnasium environment, got {type(env).__name__}")
    saved, path = read(finding.newest(str(path)))
    if policy is None:
        policy = _hidden_widths(saved, "policy") or []
    if value is None:
        value = _hidden_widths(saved, "value")
    observation_space = getattr(env, "single_observation_space", env.observation_space)
    action_space = getattr(env, "single_action_space", env.action_space)
    agent = Agent(observation_space, action_space, policy, value, seed=0)
    first_env = env.envs[0] if isinstance(env, Environments) else env
    _load_into(agent, saved, path, getattr(first_env, "has_default_bounds", False))
    agent.store_modules()
    return agent


def _hidden_widths(saved: Checkpoint, role: str) -> list[int] | None:
    """Return the hidden widths of a stored MLP, from its biases; None if there is none."""
    bias_sizes = [
        shape[0]
        for name, shape in saved.meta["identity"]["parameters"]
        if name.startswith(f"{role}.") and len(shape) == 1
    ]
    return bias_sizes[:-1] if bias_sizes else None
