"""The benchmark's verdict, warnings and tables, from given results."""

import numpy as np
import pytest

from hpcai.bench import machine, step, text, verdict
from hpcai.bench.kinds import KINDS
from hpcai.bench.machine import JobLayout, JobMachine, MpiSetup
from hpcai.bench.options import BenchOptions
from hpcai.bench.results import BenchResults, CodecDuel, CollectiveDuel, SideTime, StepDuel
from hpcai.bench.sweep import LeftOut

STEADY = SideTime([1e-3] * 3)


def sides(speedup):
    return STEADY, SideTime([1e-3 * speedup] * 3)


def rows(name, *speedups):
    return [
        CollectiveDuel(1024 << 2 * i, *sides(speedup), name, 256, "f32", 1.5, 1, True)
        for i, speedup in enumerate(speedups)
    ]


def codec(name, speedup):
    return CodecDuel(1 << 26, *sides(speedup), name, 1 << 24, 0.007)


def results_of(collectives=(), step_speedup=None, **more):
    layout = JobLayout(16_384, 128, 128, 128, 128, "128 nodes of 128 ranks")
    mpi = MpiSetup("Site MPI 1", "MULTIPLE", "srun", staged_through_host=False)
    described = JobMachine(
        "", "", "A processor", 128, "", "0.2.0", True, "", "", "", {}, mpi, layout
    )
    duel = step_speedup and StepDuel(1 << 23, *sides(step_speedup), "MLP", 128)
    return BenchResults(described, BenchOptions(), collectives=list(collectives), step=duel, **more)


@pytest.mark.parametrize(
    "speedups, of_step, outcome, headline",
    [
        ((2, 2), 1.0, "faster", "hpcai is faster than Site MPI 1 on 128 nodes of 128 ranks."),
        (
            (8, 0.5),
            1.2,
            "faster",
            "hpcai is faster than Site MPI 1 on 128 nodes of 128 ranks, but not everywhere.",
        ),
        ((0.5, 0.5), None, "slower", "hpcai is slower than Site MPI 1 on 128 nodes of 128 ranks."),
        (
            (1.09, 0.92),
            1.05,
            "tie",
            "hpcai is about as fast as Site MPI 1 on 128 nodes of 128 ranks.",
        ),
        (
            (2, 2),
            0.8,
            "mixed",
            "neither hpcai nor Site MPI 1 is faster throughout on 128 nodes of 128 ranks.",
        ),
        ((), None, "none", "nothing was compared."),
    ],
)
def test_the_headline(speedups, of_step, outcome, headline):
    assert verdict.judge(results_of(rows("allreduce", *speedups), of_step))[:2] == (
        outcome,
        headline,
    )


def test_the_verdict_says_where_hpcai_loses_and_what_is_missing():
    collectives = rows("allreduce", 4, 4, 4, 4) + rows("broadcast", 0.25, 0.5, 1, 0.5)
    results = results_of(
        collectives, 0.5, left_out={"alltoall": LeftOut(4096, "time"), "step": LeftOut(8, "memory")}
    )
    assert verdict.judge(results).details == [
        "Collectives: hpcai is 1.4x as fast in the geometric mean. hpcai wins 4, ties 1 and loses "
        "3.",
        "hpcai loses the broadcast at 1 KiB to 4 KiB, 64 KiB: MPI is up to 4.0x as fast.",
        "Training step of the MLP: MPI is 2.0x as fast (hpcai 1.0 ms, MPI 0.5 ms).",
        "For lack of time, sizes were left out of: all-to-all. To measure them, give more "
        "--seconds.",
        "For lack of memory, sizes were left out of: step. To measure them, start fewer ranks on "
        "a node.",
    ]


@pytest.mark.parametrize(
    "none, int8, expected",
    [
        (1.0, 3.0, "Compression pays at 64 MiB. Against MPI's all-reduce: int8 3.0x (error 0.7%)."),
        (
            4.0,
            3.0,
            "Compression does not pay at 64 MiB: no codec beats the faster uncompressed "
            "all-reduce.",
        ),
        (
            0.2,
            0.9,
            "Compression does not pay at 64 MiB: no codec beats the faster uncompressed "
            "all-reduce.",
        ),
    ],
)
def test_compression_must_beat_both_uncompressed_sides(none, int8, expected):
    assert verdict.judge(
        results_of(compression=[codec("none", none), codec("int8", int8)])
    ).details == [expected]


def test_unsteady_and_scarce_samples_are_warned_of():
    def warnings(*samples):
        unsteady = [
            CollectiveDuel(4, SideTime(list(samples)), STEADY, "allreduce", 1, "f32", 1, 1, True)
        ]
        return " ".join(verdict.unsteadiness(results_of(rows("allreduce", 1, 1) + unsteady)))

    assert warnings(1, 1, 1.1, 1.1, 50) == ""
    assert "noisy: in 1 of 3 comparisons" in warnings(1, 1, 1.5, 2, 2)
    assert "Fewer than 3 samples were taken in 1 of 3 comparisons" in warnings(1, 1)


@pytest.mark.parametrize(
    "signs, expected",
    [
        ((1, 1, 0, 0.01), []),
        ((2, 4, 0, 0), ["oversubscribed (ranks per core: 2)"]),
        ((0.5, 64, 0, 0), ["not bound to their own cores: 64 ranks"]),
        ((1, 1, 140, 0.3), ["load average was 140.0", "during 30% of the time"]),
    ],
)
def test_signs_of_noise(signs, expected):
    for warning, words in zip(machine.signs_of_noise(*signs), expected, strict=True):
        assert words in warning


def test_bandwidths_follow_nccl_tests():
    factors = {name: kind.bus_factor(4) for name, kind in KINDS.items()}
    assert factors == {
        "allreduce": 1.5,
        "reduce_scatter": 0.75,
        "allgather": 0.75,
        "broadcast": 1,
        "alltoall": 0.75,
    }
    row = CollectiveDuel(
        2 << 20, STEADY, SideTime([9.0, 5e-4, 1e-9], 7), "allreduce", 524_288, "f32", 1.5, 1, True
    )
    assert (
        " ".join(text.collective_row(row).split())
        == "2 MiB 524288 f32 1,000 2.10 3.15 0 500 4.19 6.29 7 0.50x <"
    )


def test_extreme_figures_fit_100_columns():
    slow = SideTime([99.0], 10**13)
    fast = SideTime([0.004], 999_999)
    lines = [text.header(results_of()), *map(text.collective_head, KINDS.values())]
    for pair in ((slow, fast), (fast, slow)):
        lines.append(
            text.collective_row(
                CollectiveDuel(1 << 32, *pair, "allreduce", 1 << 30, "f32", 2, 1, True)
            )
        )
        lines.append(text.compression([CodecDuel(1 << 32, *pair, "topk:0." + "1" * 50, 1e12, 1.0)]))
        lines.append(
            text.step(StepDuel(1 << 40, *pair, "MLP 784-1048576-1048576-10", 1 << 20), 16_384)
        )
    assert max(map(len, "\n".join(lines).splitlines())) <= 100


def test_steps_may_differ_by_rounding_only():
    initial = np.float32([1, -1, 0.5, 0])
    reference = initial + np.float32([1e-2, 1e-2, 0, 1e-3])
    assert step.count_different(initial, np.nextafter(reference, 2), reference) == 0
    assert step.count_different(initial, initial, reference) == 3
    assert step.count_different(initial, reference * np.float32([1, 1, np.nan, 1]), reference) == 1
