"""What the collectives of a full node cost, by the counter and by a trace of the kernels."""

import itertools
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from hpcai.comm.algorithms import counter, node_counter, table
from hpcai.comm.algorithms.schedule import ARRAY, Call, OnNode, Send, Span
from hpcai.comm.algorithms.table import WorldShape
from hpcai.comm.base import domains
from hpcai.comm.checking import checks
from hpcai.comm.executors import cost_model
from hpcai.comm.transport.shared_memory import barriers
from hpcai.common.xp import DTYPES, FOLD_CODES

KERNELS = Path(__file__).parents[3] / "kernels"
KINDS = checks.NATIVE_KINDS[1:]
SIZES = [8 << bits for bits in range(26)]  # 8 B to 256 MiB


def step_of(kind, nbytes, owners, itemsize=4):
    return OnNode(kind, Span(ARRAY, 0, nbytes), itemsize, owners, 0)


def interleaved(ranks, count):
    return domains.grouped(rank % count for rank in range(ranks))


@pytest.mark.parametrize("placement", [domains.in_blocks, interleaved])
@pytest.mark.parametrize("count", [1, 2, 8])
@pytest.mark.parametrize("is_symmetric", [False, True])
def test_an_allreduce_of_128_ranks_crosses_each_link_once_each_way(placement, count, is_symmetric):
    for nbytes in SIZES:
        step = step_of("allreduce", nbytes, range(128))
        work = node_counter.count(step, placement(128, count), is_symmetric)
        assert work.crossing_bytes == 2 * (count - 1) * nbytes
        assert work.flags <= 16 * work.barriers
        assert work.system_calls == 0


@pytest.mark.parametrize("count", [1, 2, 8])
@pytest.mark.parametrize("is_symmetric", [False, True])
def test_up_to_8_kib_an_allreduce_of_128_ranks_takes_3_barriers_at_most(count, is_symmetric):
    for nbytes in (8, 512, 516, 4096, 4100, 8192):
        step = step_of("allreduce", nbytes, range(128))
        assert node_counter.count(step, domains.in_blocks(128, count), is_symmetric).barriers <= 3


def test_no_rank_polls_more_than_16_flags_on_any_node():
    for ranks, count in itertools.product([*range(2, 140), 288, 2048], [1, 2, 3, 8, 9, 16, 32]):
        assert node_counter.polled_flags(domains.named([r % count for r in range(ranks)])) <= 16


@pytest.mark.parametrize("placement", [domains.in_blocks, interleaved])
@pytest.mark.parametrize("count", [2, 4, 8])
def test_every_domain_sends_an_equal_share_of_1_mib(placement, count):
    layout = WorldShape(16, 128, 2048).layout()
    layout.domains = placement(128, count)
    call = Call("allreduce", 1 << 18, 4)

    def sent_bytes(rank):
        steps = table.build(layout, rank, call, "halving_doubling", opens=False).steps
        return sum(step.span.nbytes for step in steps if isinstance(step, Send))

    shares = [sum(map(sent_bytes, ranks)) for ranks in layout.domains]
    assert shares == [2 * call.array.nbytes * 15 // 16 // count] * count


def test_a_schedule_counts_its_steps_on_the_node():
    layout = WorldShape(2, 128, 256, domains=2).layout()
    call = Call("allreduce", 1 << 22, 4)
    work = counter.work_of(table.build(layout, 0, call, "hierarchical"), layout.domains)
    # The partial sum, half of the sums to the first domain's rails, and the result to both domains.
    assert work.node.crossing_bytes == pytest.approx(2.5 * call.array.nbytes, abs=64)
    assert work.node.memory_bytes == pytest.approx(257 * call.array.nbytes, rel=1e-4)


def test_more_ranks_and_more_domains_cost_more():
    shapes = [
        WorldShape(16, ranks, 16 * ranks, domains=d) for ranks, d in [(8, 2), (128, 2), (128, 8)]
    ]
    for algorithm, nbytes in [("short", 4096), ("hierarchical", 25 << 20)]:
        few, many, apart = (
            cost_model.predict(algorithm, nbytes, shape, cost_model.Constants()) for shape in shapes
        )
        assert few < many < apart


class Trace(NamedTuple):
    """A line of kernels/models/traffic.cpp."""

    barriers: int
    flags: int
    system_calls: int
    shortest_system_call: int
    memory_bytes: int
    crossing_bytes: int
    header_lines: int


@pytest.fixture(scope="module")
def tracer(tmp_path_factory):
    folder = tmp_path_factory.mktemp("traffic")
    sources = [path for path in (KERNELS / "cpu/node").glob("*.cpp") if path.stem != "python"]
    sources += [KERNELS / "cpu/fold/copy.cpp", KERNELS / "cpu/fold/fold.cpp"]
    sources += (KERNELS / "cpu/base").glob("*.cpp")
    compiler = ["g++", "-std=c++17", "-w", "-fno-builtin-memcpy", f"-I{KERNELS / 'include'}"]
    subprocess.run([*compiler, "-O1", "-fsanitize=thread", "-c", *sources], cwd=folder, check=True)
    objects = sorted(folder.glob("*.o"))
    link = ["-O2", "-pthread", "-Wl,--wrap=memcpy", "-o", folder / "traffic"]
    subprocess.run([*compiler, KERNELS / "models/traffic.cpp", *objects, *link], check=True)
    return folder / "traffic"


def as_words(value):
    if isinstance(value, int):
        return [str(int(value))]
    return [str(len(value)), *itertools.chain(*map(as_words, value))]


def traced(tracer, node, calls):
    """Run (step, dtype, is_symmetric) on untuned ranks in these domains."""
    ranks = sum(map(len, node))
    values = [node, *barriers.tree(barriers.untuned(node).groups, node, ())]
    for step, dtype, is_symmetric in calls:
        length = step.span.nbytes // step.itemsize
        staged_bytes = node_counter.min_staged_bytes(step.kind, ranks)
        kind = checks.NATIVE_KINDS.index(step.kind)
        values += [kind, FOLD_CODES[dtype], length, is_symmetric, staged_bytes, step.owners]
    words = " ".join(itertools.chain(*map(as_words, values)))
    done = subprocess.run([tracer], input=words, capture_output=True, text=True, check=True)
    return [Trace(*map(int, line.split())) for line in done.stdout.splitlines()]


NODES = {
    "2 x 64": (domains.in_blocks(128, 2), [8, 256, 4096, 128 << 10]),
    "8 x 16": (domains.in_blocks(128, 8), [8, 512, 516, 8192, 8196, 128 << 10]),
    "8 x 16, interleaved": (interleaved(128, 8), [8, 64 << 10]),
    "128": (domains.in_blocks(128), [8, 128, 512, 132 << 10]),
    "uneven": (domains.named("abbbacbb"), [8, 512, 544, 20_000, 1 << 20]),
    "3": (domains.in_blocks(3), [24, 6000, 48 << 10, 600 << 10]),
    "12": (domains.in_blocks(12), [48, 8160, 96_000, 792 << 10]),
    "20": (domains.in_blocks(20), [80, 160_000, 1_600_000]),
}


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("g++"), reason="g++ is not installed")
def test_the_counter_counts_what_the_kernels_do(tracer):
    for node, sizes in NODES.values():
        check_against_trace(tracer, node, sizes)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("g++"), reason="g++ is not installed")
@pytest.mark.parametrize("ranks", [3, 16, 128])
def test_a_symmetric_allreduce_in_one_domain_takes_two_barriers_and_one_pass(tracer, ranks):
    nbytes = 1 << 20
    call = (step_of("allreduce", nbytes, range(ranks)), DTYPES["f32"], True)
    (trace,) = traced(tracer, domains.in_blocks(ranks), [call])
    assert trace.barriers == 2
    assert trace.memory_bytes == 2 * ranks * nbytes


def check_against_trace(tracer, node, sizes):
    ranks = sum(map(len, node))
    everyone = range(ranks)
    f32, bf16 = DTYPES["f32"], DTYPES["bf16"]
    calls = []
    for nbytes, is_symmetric in itertools.product(sizes, (False, True)):
        kinds = [kind for kind in KINDS if kind != "alltoall" or nbytes % (4 * ranks) == 0]
        calls += [(step_of(kind, nbytes, everyone), f32, is_symmetric) for kind in kinds]
        calls.append((step_of("allreduce", nbytes, everyone, 2), bf16, is_symmetric))
        for kind in ("reduce_scatter", "allgather"):
            calls.append((step_of(kind, nbytes, (0, ranks - 1)), f32, is_symmetric))
    for call, trace in zip(calls, traced(tracer, node, calls), strict=True):
        step, dtype, is_symmetric = call
        work = node_counter.count(step, node, is_symmetric, widens=dtype == bf16)
        where = f"{ranks} ranks in {len(node)} domains: {call}"
        assert trace.barriers == work.barriers, where
        assert trace.system_calls == work.system_calls, where
        assert trace.shortest_system_call >= node_counter.SYSTEM_CALL_BYTES, where
        assert trace.flags <= node_counter.polled_flags(node) + 1, where  # and its predecessor's
        if step.kind == "allreduce" and step.span.nbytes == 8:  # which also polls the last leader
            assert trace.flags == node_counter.polled_flags(node), where
        assert trace.crossing_bytes == work.crossing_bytes, where
        if len(node) > 1 and step.kind != "alltoall":  # on the chain
            in_turns = step.kind in checks.REDUCING and step.span.nbytes <= node_counter.SHORT
            turns = min(map(len, node)) if in_turns else 0
            assert trace.header_lines <= (3 + turns) * (len(node) - 1), where
            assert trace.memory_bytes == work.memory_bytes or is_symmetric, where
