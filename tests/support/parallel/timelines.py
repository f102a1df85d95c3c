"""A simulation of pipeline schedules, which finds deadlocks and gives each action's time."""

from collections import deque
from collections.abc import Mapping
from math import inf

from hpcai.parallel.schedules import Plan, TimedAction


def simulate(
    schedule: Plan, seconds: Mapping[str, float], message_s: float = 0.0
) -> list[list[TimedAction]]:
    """Simulate a plan.

    Args:
        seconds: of F, I and W in one stage; B takes I + W.
        message_s: of a message between ranks.
    Returns: for each rank its actions with their times.
    Raises: RuntimeError if the plan has a deadlock.
    """
    ranks = len(schedule)
    cost_s = {kind: seconds[kind] for kind in "FIW"}
    cost_s["B"] = cost_s["I"] + cost_s["W"]
    stages = ranks * (1 + max(action.chunk for order in schedule for action in order))
    end_times: dict[tuple[str, int, int], float] = {}  # by (kind, stage, micro-batch)

    def ready_time(kind: str, stage: int, micro: int) -> float:
        """Return when the inputs of an action are ready; infinity if that is not known yet."""
        if kind == "W":
            return end_times.get(("I", stage, micro), inf)
        if kind == "F":
            return end_times.get(("F", stage - 1, micro), inf) + message_s if stage else 0.0
        if stage == stages - 1:
            return end_times.get(("F", stage, micro), inf)
        return end_times.get(("I", stage + 1, micro), inf) + message_s

    timelines: list[list[TimedAction]] = [[] for _ in range(ranks)]
    remaining = [deque(order) for order in schedule]
    while any(remaining):
        finished_before = len(end_times)
        for rank, (actions, timeline) in enumerate(zip(remaining, timelines, strict=True)):
            while actions:
                kind, micro, chunk = actions[0]
                stage = chunk * ranks + rank
                start = max(timeline[-1].end if timeline else 0.0, ready_time(kind, stage, micro))
                if start == inf:
                    break
                end = start + cost_s[kind]
                timeline.append(TimedAction(actions.popleft(), start, end))
                # B gives the input's gradient as I does.
                end_times["I" if kind == "B" else kind, stage, micro] = end
        if len(end_times) == finished_before:
            blocked = [actions[0] for actions in remaining if actions]
            raise RuntimeError(f"the plan has a deadlock at {blocked}")
    return timelines
