"""Runs replays on a fat tree in SimGrid.

It needs neither numpy nor hpcai, since SimGrid's module belongs to the system's Python.

Reads {"tree": ..., "replays": [...]} on stdin, as simulated_replay.py writes it, and prints the
seconds of each replay as JSON.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from typing import Any

import simgrid  # type: ignore[import-not-found]

SETTINGS = (
    "network/model:CM02",
    "network/TCP-gamma:0",
    "network/crosstraffic:0",
    "surf/precision:1e-12",
)
"""Flows share links fairly.

The default model would add TCP's window, acknowledgments, and factors of 13 and 0.97.
"""

PEERS: dict[str, Callable[[int, int, int], int]] = {
    "xor": lambda node, peer, nodes: node ^ peer,
    "shift": lambda node, peer, nodes: (node + peer) % nodes,
}
"""To whom a node sends when node 0 sends to `peer`."""


def build_tree(tree: dict[str, Any]) -> list[Any]:
    """Return the hosts of a two-level fat tree with the same latency between all pairs."""
    hosts = []

    def create_host(zone: Any, coordinates: list[int], number: int) -> tuple[Any, None]:
        hosts.append(zone.create_host(f"node{number}", 1e9).seal())
        return hosts[-1].netpoint, None

    leaves = tree["nodes"] // tree["nodes_per_leaf"]
    levels = simgrid.FatTreeParams(
        2, [tree["nodes_per_leaf"], leaves], [1, tree["uplinks"]], [1, 1]
    )
    callbacks = simgrid.ClusterCallbacks(create_host, None, None)
    duplex = simgrid.Link.SharingPolicy.SPLITDUPLEX
    simgrid.NetZone.create_fatTree_zone(
        "tree", None, levels, callbacks, tree["bytes_per_s"], 0, duplex
    ).seal()
    for number, host in enumerate(hosts):
        # up to the leaf switch, and down to the neighbor
        links, _ = host.route_to(hosts[number ^ 1])
        for link in links:
            link.set_latency(tree["latency_s"] / 2)
    return hosts


def in_lockstep(hosts: list[Any], program: list[list[Any]]) -> float:
    """Run one program on all hosts, and return its seconds, extrapolated steps included."""
    began = marked = simgrid.Engine.clock
    skipped_s = 0.0
    messages: list[list[Any]] = []
    for action, *values in program:
        if action == "start":
            pattern, peer, nbytes = values
            pairs = [
                (host, hosts[PEERS[pattern](node, peer, len(hosts))])
                for node, host in enumerate(hosts)
            ]
            messages.append(
                [
                    simgrid.Comm.sendto_async(source, to, nbytes)
                    for source, to in pairs
                    if source is not to
                ]
            )
        elif action == "wait":
            if values[0] < len(messages):  # an older one was left out, and has ended long ago
                _wait(messages[-1 - values[0]])
        elif action == "work":
            simgrid.this_actor.sleep_for(values[0])
        elif action == "mark":
            marked = simgrid.Engine.clock
        elif action == "extrapolate":
            skipped_s += values[0] * (simgrid.Engine.clock - marked)
    for flows in messages:
        _wait(flows)
    return simgrid.Engine.clock - began + skipped_s


def _wait(flows: list[Any]) -> None:
    while flows:
        flows.pop().wait()


def in_full(hosts: list[Any], schedules: list[list[list[Any]]]) -> float:
    """Let each host run its own schedule, and return the seconds until the last has ended."""
    began = simgrid.Engine.clock
    actors = [
        simgrid.Actor.create("rank", hosts[rank], _run_schedule, rank, steps)
        for rank, steps in enumerate(schedules)
    ]
    for actor in actors:
        actor.join()
    return simgrid.Engine.clock - began


def _run_schedule(rank: int, steps: list[list[Any]]) -> None:
    slots = {}
    for action, *values in steps:
        if action == "send":
            slot, peer, nbytes = values
            slots[slot] = simgrid.Mailbox.by_name(f"{rank} to {peer}").put_async(rank, nbytes), None
        elif action == "receive":
            slot, peer = values
            slots[slot] = simgrid.Mailbox.by_name(f"{peer} to {rank}").get_async()
        elif action == "wait":
            slots[values[0]][0].wait()
        else:
            simgrid.this_actor.sleep_for(values[0])


def main() -> None:
    request = json.load(sys.stdin)
    engine = simgrid.Engine(
        ["simulated", "--log=root.thres:warning", *(f"--cfg={setting}" for setting in SETTINGS)]
    )
    hosts = build_tree(request["tree"])
    seconds = []

    def replay_all() -> None:
        for replay in request["replays"]:
            if "schedules" in replay:
                seconds.append(in_full(hosts, replay["schedules"]))
            else:
                seconds.append(in_lockstep(hosts[: replay["nodes"]], replay["program"]))

    simgrid.Actor.create("replays", hosts[0], replay_all)
    engine.run()
    if len(seconds) < len(request["replays"]):
        sys.exit(f"replay {len(seconds)} did not end")
    print(json.dumps(seconds))


if __name__ == "__main__":
    main()
