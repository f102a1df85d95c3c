"""Stall reports of 16,384 ranks on 128 nodes.

Watches, election and report are real; sockets and processes are stand-ins.
"""

import json
from collections import ChainMap, Counter
from types import SimpleNamespace

import pytest

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.launch.host import Process
from hpcai.comm.watchdog import askers, directory, election, findings, stacks, timeouts, watch
from hpcai.comm.watchdog.answers import RankAnswer

NODES = PER_NODE = 128
SIZE = NODES * PER_NODE
BLOCKS = NodeLayout(rank // PER_NODE for rank in range(SIZE))
CYCLIC = NodeLayout(rank % NODES for rank in range(SIZE))
WAITING = "waiting 300.0 s in barrier (call 1) of ranks 0-16383 at p.py:1 main"
FROZEN = "frozen or overloaded: {} takes calls, but none of the ranks that were tried there answers"


class StandInJob:
    """All ranks wait in a barrier of the world, except the `stopped` ranks and those on `dead`
    nodes.
    """

    def __init__(self, layout, stopped=(), dead=()):
        self.layout = layout
        self.stopped = set(stopped)
        self.dead = set(dead)
        self.dialed = Counter()
        self.dialed_between_nodes = 0
        self.bytes_between_nodes = 0
        self.contacts = {
            rank: self.process(rank)
            for node in range(NODES)
            for rank in directory.contacts(layout, node)
        }
        self.of_nodes = [{rank: self.process(rank) for rank in ranks} for ranks in layout.nodes]
        self.transport = SimpleNamespace(ranks=range(SIZE), rank=0, timeout_s=300.0)
        self.comm = SimpleNamespace(path=(), transport=self.transport, missing=lambda: None)
        self.call = stacks.ActiveCall("barrier (call 1)", "p.py:1 main", self.comm, self.transport)
        self.snapshot = {"calls": [stacks._as_json(self.call, 300.0)], "stacks": [], "made": 1}

    def process(self, rank):
        return Process(
            f"n{self.layout.node_of(rank):03}", "boot", "pids", 1000 + rank, "1", 5000, ()
        )

    def waits(self, rank):
        return rank not in self.stopped and self.layout.node_of(rank) not in self.dead

    def report(self):
        self.transport.rank = next(filter(self.waits, range(SIZE)))
        return timeouts._report(
            StandInWatch(self, self.transport.rank), self.transport, self.call, list
        ).splitlines()


class StandInWatch(watch.Watch):
    def __init__(self, job, rank):
        self.job = job
        self.rank = rank
        self.size = SIZE
        self.layout = job.layout
        self.job_ranks = ()
        self.processes = ChainMap(job.of_nodes[job.layout.node_of(rank)], job.contacts)

    def _snapshot(self, only):
        return self.job.snapshot

    def _question(self, rank, limit_s, relayed=(), only=None):
        job = self.job
        process = self.processes[rank]
        job.dialed[rank] += 1
        job.dialed_between_nodes += bool(relayed)
        if self.layout.node_of(rank) in job.dead:
            return RankAnswer(None, False, "", process)
        if rank in job.stopped:  # only its own node sees the state
            return (
                RankAnswer(None, True, "", process)
                if relayed
                else RankAnswer(None, False, "T", process)
            )
        if not relayed:
            return RankAnswer(job.snapshot, True, "", process)
        request = {"ranks": relayed, "limit_s": limit_s, "only": only}
        reply = json.dumps(StandInWatch(job, rank)._answer_for_node(request))
        job.bytes_between_nodes += len(reply)
        return RankAnswer(json.loads(reply), True, "", process)


@pytest.fixture(autouse=True)
def without_threads_and_pauses(monkeypatch):
    monkeypatch.setattr(
        askers, "run", lambda questions, *limits: [question() for question in questions]
    )
    monkeypatch.setattr(timeouts, "time", SimpleNamespace(sleep=lambda seconds: None))


def headline(reporter, late):
    ranks, host = late.split(" on ")
    return (
        f"rank {reporter} waited 300 s in barrier (call 1) at p.py:1 main for {ranks}, which did "
        f"not come, on {host}"
    )


def test_one_frozen_host():
    job = StandInJob(BLOCKS, stopped=BLOCKS.nodes[7])
    assert job.report() == [
        headline(0, "ranks 896-1023 on n007"),
        f"ranks 896-1023 on n007: {FROZEN.format('n007')}",
        f"ranks 0-895, 1024-16383 on 127 hosts (n[000-006,008-127]): {WAITING}",
    ]
    assert job.dialed_between_nodes == 126 + 2 * 3
    assert job.bytes_between_nodes < 1500 * NODES


@pytest.mark.slow
def test_a_tenth_of_the_hosts_frozen():
    nodes = range(3, NODES, 10)
    lines = StandInJob(
        BLOCKS, stopped=[rank for node in nodes for rank in BLOCKS.nodes[node]]
    ).report()
    names = ",".join(f"{node:03}" for node in nodes)
    assert lines[1].startswith("ranks 384-511, 1664-1791, ")
    assert lines[1].endswith(
        f" and 640 more on 13 hosts (n[{names}]): {FROZEN.format('each host')}"
    )
    assert lines[2].endswith(WAITING)
    assert len(lines) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "rank", [640, 700, 767], ids=["the first contact", "no contact", "the second contact"]
)
def test_one_frozen_rank(rank):
    lines = StandInJob(BLOCKS, stopped=[rank]).report()
    assert lines == [
        headline(0, f"rank {rank} on n005"),
        f"rank {rank} on n005: frozen: process {1000 + rank} on n005 is stopped (state T, as by "
        "SIGSTOP)",
        f"ranks 0-{rank - 1}, {rank + 1}-16383 on 128 hosts (n[000-127]): {WAITING}",
    ]


@pytest.mark.slow
def test_all_ranks_of_a_node_but_the_last_contact_frozen():
    lines = StandInJob(BLOCKS, stopped=set(range(640, 768)) - {704}).report()
    assert (
        lines[1]
        == "ranks 640-703, 705-767 on n005: frozen: each rank's process is stopped (state T, as by SIGSTOP)"
    )


def test_a_dead_node_of_a_cyclic_layout():
    lines = StandInJob(CYCLIC, dead=[9]).report()
    assert lines[0] == headline(0, "ranks 9, 137, ..., 16265 on n009")
    assert lines[1].endswith(
        "on n009: host down or unreachable: no connection to any of the ranks that were tried on "
        "n009"
    )
    assert lines[2].endswith(f"on 127 hosts (n[000-008,010-127]): {WAITING}")


@pytest.mark.slow
def test_the_node_of_rank_0_frozen():
    lines = StandInJob(BLOCKS, stopped=BLOCKS.nodes[0]).report()
    assert lines[:2] == [
        headline(128, "ranks 0-127 on n000"),
        f"ranks 0-127 on n000: {FROZEN.format('n000')}",
    ]


def test_a_reporter_that_reaches_no_other_host_says_so():
    assert (
        "this host's network, or a firewall"
        in StandInJob(BLOCKS, dead=range(1, NODES)).report()[-1]
    )


@pytest.mark.slow
def test_a_frozen_host_is_shown_however_many_communicators_wait():
    job = StandInJob(BLOCKS, stopped=BLOCKS.nodes[127])
    answers = StandInWatch(job, 0).ask(range(SIZE))
    for rank in range(SIZE - PER_NODE):
        call = job.snapshot["calls"][0] | {"ranks": f"group {rank // 8}"}
        answers[rank] = answers[rank]._replace(snapshot=job.snapshot | {"calls": [call]})
    lines = findings.report(answers, [5], 300)
    assert lines[0].startswith("ranks 16256-16383 on n127: frozen")
    assert len(lines) == findings.GROUPS + 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout, frozen", [(BLOCKS, range(0, NODES, 10)), (BLOCKS, range(20)), (CYCLIC, [0, 1])]
)
def test_one_rank_reports_and_no_rank_is_dialed_often(layout, frozen):
    job = StandInJob(layout, stopped=[rank for node in frozen for rank in layout.nodes[node]])
    waiting = list(filter(job.waits, range(SIZE)))
    assert [
        rank for rank in waiting if election.is_lowest(StandInWatch(job, rank), timeouts._is_due)
    ] == waiting[:1]
    assert max(job.dialed.values()) <= 4
    assert job.dialed_between_nodes <= 3 * NODES
