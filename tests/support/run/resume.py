"""What run/tracked/test_resume.py shares with other tests."""

import collections
import dataclasses
import random
import typing

import numpy as np

from hpcai.common.xp import bfloat16

DTYPES = ["f2", "f4", "f8", ">f4", bfloat16, "i1", "u2", "i8", "c8", "c16"]


class Moments(typing.NamedTuple):
    count: int
    mean: np.ndarray


@dataclasses.dataclass
class Best:
    loss: float
    weights: np.ndarray | None = None


@dataclasses.dataclass(frozen=True)
class Frozen:
    scale: float


class ReplayBuffer:
    def __init__(self):
        self.items = {"rows": np.zeros((0, 2))}

    def state_dict(self):
        return self.items

    def load_state_dict(self, state):
        self.items.clear()
        self.items.update(state)


def replicated(comm):
    return {
        "arrays": [np.ones((2, 3), dtype) for dtype in DTYPES],
        "odd": {
            "0-d": np.zeros(()),
            "empty": np.zeros((0, 3)),
            "strided": np.zeros((4, 6)).T[::2, ::-1],
        },
        "others": {
            "flags": np.zeros(3, bool),
            "names": np.array(["a", "bcd"]),
            "days": np.zeros(2, "M8[D]"),
        },
        "losses": [],
        "snapshots": [np.zeros(2)],
        "counters": collections.Counter(),
        "groups": collections.defaultdict(list),
        "recent": collections.deque(maxlen=2),
        "cache": collections.OrderedDict(a=1, b=2, c=3),
        "seen": set(),
        "pending": {0: "a", 1: "b", (2, "x"): b"\xff", None: 1j, 2.5: float("nan")},
        "best": Best(float("inf")),
        "buffer": ReplayBuffer(),
        "rngs": [
            np.random.default_rng(1),
            np.random.Generator(np.random.Philox(2)),
            np.random.RandomState(3),
            random.Random(4),
        ],
        "count": 2**70,
        "moments": Moments(0, np.zeros(2)),
        "frozen": Frozen(1.0),
        "pair": (np.float32(1), "text\ud800"),
    }


def step_replicated(state, number, comm):
    draws = [rng.random() for rng in state["rngs"]]
    for x in (*state["arrays"], *state["odd"].values()):
        x[...] = x + np.arange(x.size).reshape(x.shape) * draws[0]
    state["others"]["flags"][number % 3] ^= True
    state["others"]["names"][0] = str(number)
    state["others"]["days"] += np.timedelta64(3, "D")
    state["losses"] += [*draws, np.float16(number)]
    state["snapshots"].append(np.full(number, draws[1]))
    state["counters"][number % 2] += 1
    state["groups"][f"g{number}"].append(number)
    state["recent"].append(np.arange(number))
    state["cache"].move_to_end(next(iter(state["cache"])))
    state["seen"].add((number, "x"))
    state["pending"].pop(number, None)
    if number == 1:
        state["best"].loss = draws[2]
        state["best"].weights = state["arrays"][1].copy()
    state["buffer"].items["rows"] = np.vstack([state["buffer"].items["rows"], draws[:2]])
    moments = Moments(state["moments"].count + 1, state["moments"].mean + draws[3])
    pair = (state["pair"][0] / 3, state["pair"][1])
    return {
        "count": state["count"] + 1,
        "moments": moments,
        "frozen": Frozen(state["frozen"].scale / 3),
        "pair": pair,
    }


def comparable(state):
    return state | {
        "buffer": state["buffer"].items,
        "rngs": [rng.random() for rng in state["rngs"]],
    }
