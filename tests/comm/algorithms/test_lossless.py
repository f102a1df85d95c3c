"""The lossless codec below the algorithms: the same bits as without it, fewer bytes, and the same
choice on all ranks.
"""

import contextlib
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.executors import cost_model, links, lossless, lossless_choice
from hpcai.comm.executors.python import LANE
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.comm.watchdog import background
from hpcai.common.xp import DTYPES
from hpcai.errors import RankMismatch
from hpcai.ops import native
from hpcai.train.loop import fit
from tests.support import device
from tests.support.collectives import in_place
from tests.support.comm.pacing import cut_finely
from tests.support.comm.ways import made_up_trials
from tests.support.ops.lossless import values
from tests.support.train.loop import final, options

pytestmark = pytest.mark.skipif(not native.is_native(), reason="only the kernels code collectives")

KINDS = ("normal", "some special", "many zeros", "random bits", "subnormal")

TRIAL_CODED_BYTES = 417
"""Of the 500 bytes of a made-up trial."""


@pytest.fixture
def short(monkeypatch):
    """Short arrays are coded, in several pieces."""
    monkeypatch.setattr(links, "LONG_BYTES", 0)
    monkeypatch.setattr(links, "CODED_BYTES", 256)
    monkeypatch.setattr(cost_model, "choose_for", lambda call, *more: "hierarchical")
    cut_finely(monkeypatch, 4096)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")


def coded_bytes(comm):
    choices = [member.runner.links.coding for member in comm.family if member.size > 1]
    return sum(choice.coder.coded_bytes for choice in choices if choice is not None)


def on_and_off(monkeypatch, size, program):
    """Assert that all ranks get the same results with the codec as without, and that all ranks have
    coded.
    """
    runs = []
    for setting in "10":
        monkeypatch.setenv("HPCAI_LOSSLESS", setting)
        results, counts = zip(
            *threads.run(size, lambda comm: (program(comm), coded_bytes(comm))), strict=True
        )
        assert all(counts) if setting == "1" else not any(counts)
        runs.append(results)
    assert runs[0] == runs[1]


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f32", "bf16"])
@pytest.mark.parametrize(
    "algorithm, size, per_node",
    [
        *((name, size, 1) for name in ("ring", "halving_doubling") for size in (2, 3, 4, 7)),
        ("hierarchical", 4, 2),
        ("hierarchical", 6, 2),
    ],
)
def test_an_all_reduce_gives_the_bits_of_the_uncoded_one(
    algorithm, size, per_node, dtype, short, monkeypatch
):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    cases = [
        (kind, 6151, op)
        for kind, op in zip(KINDS, ("mean", "max", "sum", "sum", "mean"), strict=True)
    ]
    cases += [
        ("normal", 1025, "sum"),
        ("some special", 2300, "mean"),
        ("normal", 10_243 * size // 2, "sum"),
    ]

    def program(comm):
        return [
            in_place(
                comm.allreduce, values(kind, n, dtype, comm.rank), op, algorithm=algorithm
            ).tobytes()
            for kind, n, op in cases
        ]

    on_and_off(monkeypatch, size, program)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f32", "bf16"])
@pytest.mark.parametrize("size", [2, 3, 5])
def test_the_collectives_of_zero_give_the_same_bits_also_on_unaligned_arrays(
    size, dtype, short, monkeypatch
):
    def program(comm):
        results = []
        for kind in KINDS:
            x = values(kind, 7001, dtype, comm.rank)
            unaligned = np.empty(x.nbytes + 1, np.uint8)[1:].view(x.dtype)
            unaligned[:] = x
            results += [
                comm.reduce_scatter(x, "mean").tobytes(),
                in_place(comm.allgather, x).tobytes(),
                in_place(comm.allgather, unaligned).tobytes(),
            ]
        return results

    on_and_off(monkeypatch, size, program)


def test_nodes_of_different_sizes_give_the_same_bits_with_a_trial_and_with_the_codec(
    short, monkeypatch
):
    """One of the five ranks has no rail, and codes nothing."""
    made_up_trials(monkeypatch, gbit=1, coded=0.85)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "3")

    def program(comm):
        return in_place(
            comm.allreduce, values("normal", 9001, seed=comm.rank), algorithm="hierarchical"
        ).tobytes(), coded_bytes(comm) > 0

    runs = {}
    for setting in ("0", "1", "auto"):
        monkeypatch.setenv("HPCAI_LOSSLESS", setting)
        runs[setting] = threads.run(5, program)
    assert len({result for run in runs.values() for result, _ in run}) == 1
    assert (
        sum(has_coded for _, has_coded in runs["1"])
        == sum(has_coded for _, has_coded in runs["auto"])
        == 4
    )


@pytest.mark.slow
def test_arrays_on_a_gpu_are_sent_plain_beside_coded_host_arrays(short, monkeypatch):
    cupy = device.library("cupy")

    def program(comm):
        x = values("normal", 5000, seed=comm.rank)
        on_gpu = device.off(in_place(comm.allreduce, device.on(cupy, x)))
        assert on_gpu.tobytes() == in_place(comm.allreduce, x).tobytes()
        return on_gpu.tobytes()

    on_and_off(monkeypatch, 2, program)


@pytest.mark.parametrize(
    "size, dtype, least",
    [(2, "f32", 1.19), (4, "f32", 1.19), (2, "bf16", 1.47), (2, "f64", 1), (2, "f16", 1)],
)
def test_fewer_bytes_are_sent(size, dtype, least, monkeypatch):
    sent = []
    send = ThreadTransport.send
    monkeypatch.setattr(
        ThreadTransport,
        "send",
        lambda self, x, to, lane: sent.append(x.nbytes * (lane == LANE)) or send(self, x, to, lane),
    )
    monkeypatch.setenv("HPCAI_NODE", "0")
    totals = []
    for setting in "01":
        monkeypatch.setenv("HPCAI_LOSSLESS", setting)
        threads.run(
            size,
            lambda comm: in_place(
                comm.allreduce,
                values("normal", 300_000, seed=comm.rank).astype(DTYPES[dtype]),
                algorithm="ring",
            ),
        )
        totals.append(sum(sent) - sum(totals))
    assert totals[0] == totals[1] if least == 1 else totals[0] / totals[1] > least


@pytest.mark.slow
@pytest.mark.parametrize(
    "size, flags",
    [(2, ""), (3, "--zero 2"), (4, "--zero 3"), (3, "--dtype bf16"), (2, "--strategy local:2")],
)
def test_training_gives_the_same_bits_also_if_the_codec_changes_at_a_resume(
    size, flags, short, tmp_path, monkeypatch
):
    for run, setting, steps in (
        ("plain", "0", 8),
        ("coded", "1", 8),
        ("resumed", "1", 4),
        ("resumed", "0", 8),
    ):
        monkeypatch.setenv("HPCAI_LOSSLESS", setting)
        chosen = options(
            tmp_path,
            *flags.split(),
            "--hidden",
            "64",
            "--steps",
            str(steps),
            "--resume",
            "auto",
            run=run,
        )
        coded = []
        with monkeypatch.context() as patch:
            decode = lossless._decode_into
            patch.setattr(
                lossless,
                "_decode_into",
                lambda *args, coded=coded, decode=decode: coded.append(1) or decode(*args),
            )
            threads.run(size, partial(fit, chosen))
        assert bool(coded) == (setting == "1")
    plain, *others = (
        {name: x.tobytes() for name, x in final(tmp_path, run).items()}
        for run in ("plain", "coded", "resumed")
    )
    assert others == [plain, plain]


def calls_coded(comm, kinds, n=4000):
    """Return for each all-reduce of these values whether it was coded."""
    arrays = {kind: values(kind, n) for kind in set(kinds)}
    counts = [coded_bytes(comm)]
    for kind in kinds:
        comm.allreduce(arrays[kind], "max", algorithm="ring")
        counts.append(coded_bytes(comm))
    return (np.diff(counts) > TRIAL_CODED_BYTES).tolist()


@pytest.fixture
def trials(short, monkeypatch):
    """The trials' times as fractions of the plain time, in place of measured times.

    The last one repeats.
    """
    fractions = []

    def made_up(self, is_first):
        self.trials = getattr(self, "trials", 0) + 1
        self.coding.coder.plain_bytes += 500
        self.coding.coder.coded_bytes += TRIAL_CODED_BYTES
        return lossless_choice.Trial(1024, 1.0, fractions[min(self.trials, len(fractions)) - 1])

    monkeypatch.delenv("HPCAI_LOSSLESS", raising=False)
    made_up_trials(monkeypatch, gbit=1)
    monkeypatch.setattr(links.Links, "_try_codec", made_up)
    for name, value in {
        "CODED_CALLS": 3,
        "SHORT_PAUSE": 2,
        "LONG_PAUSE": 4,
        "SECOND_TRIALS": (3,),
        "TRIAL_EVERY": 12,
    }.items():
        monkeypatch.setattr(lossless_choice, name, value)
    return fractions


@pytest.mark.slow
@pytest.mark.parametrize(
    "fractions, kinds, expected",
    [
        ([0.85], "n" * 9, "111111111"),
        ([0.96], "n" * 6, "000000"),
        ([1.5, 0.85], "n" * 6, "000111"),
        ([0.85, 1.5], "n" * 14, "11111111111100"),
        ([0.85], "rrrrrrnnn", "100100111"),
        ([0.85], "nrrrrrrrrrr", "11110000100"),
    ],
)
def test_the_codec_runs_while_the_link_is_slow_and_the_arrays_become_shorter(
    fractions, kinds, expected, trials
):
    trials += fractions
    kinds = [{"n": "normal", "r": "random bits"}[letter] for letter in kinds]
    assert threads.run(3, calls_coded, kinds) == [[digit == "1" for digit in expected]] * 3


def test_the_codec_pauses_if_the_program_computes_on_the_core_of_the_transfers(trials, monkeypatch):
    trials.append(0.85)
    monkeypatch.setattr(background, "computing", True)
    monkeypatch.setattr(lossless.placement, "has_spare_core", lambda: True)
    assert threads.run(2, calls_coded, ["normal"] * 9)[0] == [True] * 9
    monkeypatch.setattr(lossless.placement, "has_spare_core", lambda: False)
    assert threads.run(2, calls_coded, ["normal"] * 9)[0] == [True] * 4 + [False] * 4 + [True]


def test_an_array_too_short_to_outweigh_the_trial_s_overhead_is_not_coded(trials):
    """The trial has 1024 bytes, and an overhead of 0.106 against 0.166 saved."""
    trials.append(0.94)
    assert threads.run(2, lambda comm: [calls_coded(comm, ["normal"], n)[0] for n in (160, 165)])[
        0
    ] == [False, True]


def test_ranks_of_one_machine_run_no_trial(trials, monkeypatch):
    monkeypatch.delenv("HPCAI_RANKS_PER_NODE")
    monkeypatch.setattr(links, "_is_one_machine", lambda facts: True)
    assert threads.run(2, calls_coded, ["normal"]) == [[False]] * 2


@pytest.mark.parametrize(
    "settings, expected",
    [(("1", "", "auto"), True), (("1", "0", "1"), False), (("", "", "0"), False)],
)
def test_ranks_with_different_variables_agree(settings, expected, trials, monkeypatch):
    unread = list(settings)
    monkeypatch.setattr(links, "environment", SimpleNamespace(value_of=lambda name: unread.pop()))
    assert threads.run(3, calls_coded, ["normal"]) == [[expected]] * 3


def test_a_measurement_switches_the_codec_off(trials):
    trials.append(0.85)

    def program(comm):
        with lossless_choice.switched_off():
            inside = calls_coded(comm, ["normal"])
        return inside + calls_coded(comm, ["normal"]), str(comm.runner.links.coding)

    assert threads.run(2, program)[0] == ([False, True], "on (1.18x as fast in a trial)")


def test_a_rank_that_alone_switches_the_codec_off_takes_no_frame_for_values(short, monkeypatch):
    monkeypatch.setenv("HPCAI_LOSSLESS", "1")

    def program(comm):
        x = np.ones(4000, np.float32)
        with (
            lossless_choice.switched_off() if comm.rank else contextlib.nullcontext(),
            pytest.raises(RankMismatch),
        ):
            comm.allreduce(x)
        return (x == 1).all()

    assert threads.run(2, program) == [True, True]


def test_a_later_trial_times_both_ways_again(short, monkeypatch):
    monkeypatch.delenv("HPCAI_LOSSLESS", raising=False)
    monkeypatch.setattr(lossless_choice, "SECOND_TRIALS", (2,))
    timed = made_up_trials(monkeypatch, gbit=1, coded=1.2)
    threads.run(2, calls_coded, ["normal"] * 4)
    assert [way.link.name for way in timed[4:]] == ["CODED", "MESSAGES", "CODED"]
