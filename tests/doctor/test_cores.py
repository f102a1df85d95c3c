"""What the doctor says and tunes for many ranks on a node, on described machines and by made-up
times.
"""

import threading

import pytest

from hpcai.comm import threads
from hpcai.comm.base import domains
from hpcai.comm.launch import topology
from hpcai.comm.launch.topology import Location
from hpcai.comm.transport.shared_memory import barriers
from hpcai.comm.transport.shared_memory.barriers import BarrierPlan
from hpcai.doctor import cores
from hpcai.ops import native

BOUND = [Location(0, 0), Location(4, 0), Location(8, 1)]


@pytest.mark.parametrize(
    "locations, homes, numa_nodes, words",
    [
        (
            BOUND,
            [0, 0, 1],
            4,
            "3 last-level caches, 2 of 4 NUMA nodes; each rank's shared segments lie on its own",
        ),
        (BOUND, [0, 0, 0], 2, "segments of 1 rank lie on another NUMA node"),
        ([Location(None, None)] * 2, [0, 0], 2, "bind each rank"),
        ([Location(None, 0)] * 2, [0, 0], 1, "not bound to one last-level cache each, 1 NUMA node"),
    ],
)
def test_placement(locations, homes, numa_nodes, words):
    assert words in cores.placement(locations, homes, numa_nodes)
    assert "segments" not in cores.placement(locations, [-1] * len(homes), numa_nodes)


@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
@pytest.mark.parametrize(
    "factor, expected", [(0.8, BarrierPlan("cache", 1024)), (0.97, BarrierPlan("flat", 8192))]
)
def test_only_a_clearly_faster_plan_is_kept(factor, expected, monkeypatch, tmp_path, capsys):
    """Groups by cache take `factor` times as long, and so does folding one part above 1 KiB."""
    local = threading.local()

    def seconds(comm, call, count):
        plan = comm.dispatch.memory.plan
        nbytes = call.args[0].nbytes
        fold = 1 if plan.unshared_bytes else factor if nbytes > 1024 else 1.5
        return fold * {"flat": 1, "cache": factor, "one": 1.2}[plan.groups]

    def program(comm):
        local.location = Location(comm.rank // 2, 0)
        return cores.tune(comm), comm.dispatch.memory.plan

    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.setattr(topology, "location", lambda: getattr(local, "location", Location(0, 0)))
    monkeypatch.setattr(cores, "seconds_of", seconds)
    monkeypatch.setattr(cores, "TURNS", 1)
    monkeypatch.setattr(cores, "BARRIERS", ("flat", "cache", "one"))
    assert threads.run(6, program) == [(0, BarrierPlan("flat", 8192))] * 6
    assert barriers.plan(domains.in_blocks(6)) == (expected, "tuned")
    assert capsys.readouterr().out.count("| bytes | flat | cache | one |") == 1
    assert threads.run(6, lambda comm: list(cores.findings(comm)))[5][1][1].endswith("(tuned)")
    assert threads.run(4, cores.tune) == [0] * 4
    assert barriers.plan(domains.in_blocks(4))[1] == "untuned"


@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
@pytest.mark.parametrize("names, ending", [("aaabb", "ranks"), ("ababa", "than in blocks")])
def test_the_doctor_names_the_domains(names, ending, monkeypatch):
    monkeypatch.setattr(topology, "domain", names.__getitem__)
    findings = threads.run(5, lambda comm: list(cores.findings(comm)))[0]
    texts = {name: text for name, text, _ in findings}
    assert texts["domains"].startswith("collectives follow 2 domains of 3 + 2 ranks")
    assert texts["domains"].endswith(ending)
    assert texts["barrier"].startswith("a tree with 2 leaders")
