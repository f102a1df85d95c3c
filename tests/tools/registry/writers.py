"""Many writers of one registry, some of which are killed, and a judge of whether all went as if
they had come one after another.

Each call is written down with its begin, its end and its result. It has a name of its own, which
the history repeats as the user's; so the history tells which entry a call made. The judge knows the
rules of stages by itself, in the fewest words.
"""

import contextlib
import json
import os
import random
import signal
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from hpcai.errors import HpcaiError
from hpcai.tools.registry import changes
from hpcai.tools.registry.folder import Registry

NAMES = ("ash", "elm")
STAGES = ("staging", "production", "archived")


class Call(NamedTuple):
    """A call and its result: a version's number; None if it was refused. A killed one has no end."""

    who: str
    what: tuple
    begin: float
    end: float = float("inf")
    result: int | None = None


def work(folder, who, count, seed, checkpoints, notes):
    """Make `count` random calls, and note each."""
    draw = random.Random(seed)
    registry = Registry(folder)
    with notes.open("a", buffering=1) as file:
        for i in range(count):
            action = draw.choices(
                ("register", "promote", "rollback", "find", "collect"), (3, 4, 2, 2, 1)
            )[0]
            name = draw.choice(NAMES)
            number = draw.randrange(1, 9)
            stage = draw.choice(STAGES)
            author = os.environ["LOGNAME"] = f"{who}-{i}"
            operation = {"promote": (action, name, number, stage)}.get(action, (action, name))
            print(json.dumps([author, operation, time.monotonic()]), file=file)
            print(
                json.dumps(
                    [author, _call(registry, operation, draw.choice(checkpoints)), time.monotonic()]
                ),
                file=file,
            )


def _call(registry, operation, checkpoint):
    action, name, *rest = operation
    with contextlib.suppress(HpcaiError):
        if action == "register":
            return changes.register(registry, name, checkpoint).number
        if action == "promote":
            newest = len(registry.state.model(name).versions)
            return changes.promote(
                registry, f"{name}/{max(1, newest - rest[0] + 1)}", rest[1]
            ).number
        if action == "rollback":
            return changes.rollback(registry, name).number
        if action == "find":
            return registry.find(f"{name}@production").number
        changes.collect(registry, keep=3, in_use_s=0)
    return None


def run(folder, writers, count, kills, pause_s, seed, checkpoints, notes):
    """Have so many processes write at once.

    After random pauses up to `pause_s` one is killed, and another one takes its place.

    Each makes `count` calls, and more if not all kills have come by then.
    """
    draw = random.Random(seed)
    living = {}
    numbers = iter(range(10**9))

    def start(left):
        number = next(numbers)
        if pid := os.fork():
            living[pid] = number, left
            return
        try:
            work(
                folder,
                f"w{number}",
                left,
                f"{seed}-{number}",
                checkpoints,
                notes / f"{number}.jsonl",
            )
            os._exit(0)
        finally:  # any exception
            sys.excepthook(*sys.exc_info())
            os._exit(1)

    for _ in range(writers):
        start(count)
    while living:
        if kills:
            time.sleep(draw.random() * pause_s)
            pid = draw.choice(list(living))
            os.kill(pid, signal.SIGKILL)
        pid, status = os.wait()
        number, left = living.pop(pid)
        assert status in (0, signal.SIGKILL), f"writer {number} ended with {status}"
        if status and kills:
            kills -= 1
            path = notes / f"{number}.jsonl"
            start(max(1, left - len(path.read_text().splitlines()) // 2 if path.exists() else left))
        elif kills:
            start(count)


def noted(notes):
    """The calls that writers noted."""
    calls = {}
    for path in notes.glob("*.jsonl"):
        for line in path.read_text().splitlines():
            who, payload, when = json.loads(line)
            calls[who] = (
                calls[who]._replace(result=payload, end=when)
                if who in calls
                else Call(who, tuple(payload), when)
            )
    return list(calls.values())


class Judge:
    """The rules of stages for one model."""

    def __init__(self):
        self.count = 0
        self.stage = {}
        self.before = []

    def now(self, stage):
        """The version in a stage."""
        return next((entry for entry, where in self.stage.items() if where == stage), None)

    def put(self, version, stage):
        """Put it there; what was there is archived."""
        for entry in {version, self.now(stage) if stage != "archived" else version} - {None}:
            if self.stage[entry] == "production":
                self.before.append(entry)
            self.stage[entry] = "archived"
        self.stage[version] = stage

    def back(self):
        """Return to what was in production before."""
        last = [
            entry for entry in self.before if self.stage.get(entry, "production") != "production"
        ][-1]
        while self.before.pop() != last:
            pass
        if (now := self.now("production")) is not None:
            self.stage[now] = "archived"
        self.stage[last] = "production"
        return last


def judge(folder, calls):
    """Assert that the history is one order of all calls: it agrees with real time, with the rules,
    and with all results.
    """
    entries = [
        json.loads(path.read_text()) for path in sorted((Path(folder) / "log").glob("*.json"))
    ]
    by_name = {call.who: call for call in calls}
    by_author = {}
    models = defaultdict(Judge)
    latest = 0.0
    production = {name: [None] for name in NAMES}
    for entry in entries:
        call = by_name[entry["by"].partition("@")[0]]
        assert call.who not in by_author, f"{call} was done twice"
        by_author[call.who] = entry["number"]
        latest = max(latest, call.begin)
        assert call.end >= latest, (
            f"{call} ended before one began that comes earlier in the history"
        )
        _apply(models, entry, call)
        for name in NAMES:
            production[name].append(models[name].now("production"))
    for call in calls:
        if call.what[0] == "find" and call.end < float("inf"):
            first = max(
                (number for who, number in by_author.items() if by_name[who].end < call.begin),
                default=0,
            )
            last = min(
                (number for who, number in by_author.items() if by_name[who].begin > call.end),
                default=len(entries) + 1,
            )
            assert call.result in production[call.what[1]][first:last], (
                f"{call} found what was never there meanwhile"
            )
        assert call.result is None or call.what[0] == "find" or call.who in by_author, (
            f"{call} is lost"
        )
    return models, entries


def _apply(models, entry, call):
    action = entry["action"]
    model = models[entry.get("name")]
    result = entry.get("version")
    if action == "register":
        model.count += 1
        assert result == model.count
        model.stage[result] = "candidate"
    elif action == "promote":
        assert entry["stage"] == call.what[3]
        model.put(result, entry["stage"])
    elif action == "rollback":
        assert model.back() == result
    for name, number in entry.get("versions", ()):
        assert models[name].stage.pop(number) == "archived"
    assert call.end == float("inf") or action == "collect" or call.result == result, (
        f"{call} made {entry}"
    )


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    run(**{**given, "notes": Path(given["notes"])})
