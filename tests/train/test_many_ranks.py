"""The votes and merges that stand in place of a table of all ranks give that table's answers."""

import functools
import math
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.data import sources
from hpcai.monitor.energy import Reading
from hpcai.parallel.schedules import Action, TimedAction
from hpcai.reduce import verify
from hpcai.run.step_log import read_summary
from hpcai.train import api, epoch, held_out
from hpcai.train.optional import fixed_micro_batches
from hpcai.train.options import parser
from hpcai.train.reporting import rank_stats, trace
from hpcai.train.setup import memory_check
from hpcai.train.setup.memory_check import MemoryPool
from tests.support.train import planned


@pytest.mark.parametrize(
    "values",
    [
        [1e100, 1.0, -1e100, 1e-30, 0.1],
        [5e-324, 5e-324, 2.0**-1060],
        [1.0, 2.0**-53, 2.0**-110],
        [],
        [math.inf, 1.0],
    ],
)
def test_an_exact_sum_is_that_of_fsum_however_it_is_divided(values):
    for ranks in (1, 2, 4):
        assert (
            threads.run(
                ranks,
                lambda comm: fixed_micro_batches.exact_sum(comm, values[comm.rank :: comm.size]),
            )
            == [math.fsum(values)] * ranks
        )


def test_a_nan_on_one_rank_makes_the_exact_sum_nan():
    assert np.isnan(
        threads.run(
            2, lambda comm: fixed_micro_batches.exact_sum(comm, [math.nan if comm.rank else 1.0])
        )
    ).all()


def test_results_that_are_swapped_between_parts_do_not_cancel_out():
    def cancels(comm, replays):
        return verify._replays_match(comm, [0, 2, 3], f"part of {comm.rank}", replays[comm.rank])

    right = {0: "part of 3", 1: "no member", 2: "part of 0", 3: "part of 2"}
    swapped = right | {0: "part of 0", 2: "part of 3"}
    assert (
        threads.run(4, lambda comm: (cancels(comm, right), cancels(comm, swapped)))
        == [(True, False)] * 4
    )


@pytest.mark.parametrize("listed", [True, False])
def test_rank_statistics_leave_out_the_server_and_count_a_machine_once(
    listed, monkeypatch, tmp_path
):
    waited = [3.0, 1.0, 3.5, 0.0]
    assert rank_stats.MAX_LISTED_RANKS == 64, "as the reference of the metrics says"
    monkeypatch.setattr(rank_stats, "MAX_LISTED_RANKS", 3 if listed else 2)
    monkeypatch.setattr(rank_stats, "residual_norm", lambda replica: replica.residual)

    def compared(comm):
        replica = SimpleNamespace(params=np.zeros(1), residual=[0.5, None, 2.5, 1.0][comm.rank])
        stats = rank_stats.RankStats(replica, tmp_path)
        stats.meter.close()
        stats.machine = "abab"[comm.rank]
        stats.meter = SimpleNamespace(
            read=lambda: Reading(
                {("processors", "0"): 10.0 + comm.rank, ("gpus", str(comm.rank)): 1.0}
            )
        )
        return stats.compare(
            replica,
            comm,
            SimpleNamespace(servers=1, waited_s=waited[comm.rank], spent_s=18.0 + comm.rank),
        )

    values, *others = threads.run(4, compared)
    assert values.pop("free_bytes") > 0
    assert [other["free_bytes"] for other in others] == [None] * 3
    assert values.pop("waited_s", None) == (waited[:3] if listed else None)
    assert values == {
        "energy": {"joules": {"processors": 25.0, "gpus": 4.0}},
        "residual": 2.5,
        "waiting_share": 0.1125,
        "late_rank": 1,
    }


def test_one_machine_without_a_measurement_is_all_that_is_kept():
    readings = [
        {f"node{i}": Reading({}, "no rights") if i == 7 else Reading({("gpus", "0"): 1.0})}
        for i in range(20)
    ]
    totals = functools.reduce(
        rank_stats.RankTotals.merge,
        [rank_stats.RankTotals(readings=reading) for reading in readings],
    )
    assert totals.readings == {"node7": Reading({}, "no rights")}


@pytest.mark.parametrize(
    "rank_bytes, named",
    [
        (3 * 10**9, ""),
        (3 * 10**9 + 1, "3 ranks, 9,000,000,000 in node b"),
        (5 * 10**9, "in node b"),
    ],
)
def test_memory_is_counted_by_pool_and_by_the_least_that_a_rank_saw_free(
    rank_bytes, named, monkeypatch
):
    free_gb = [20, 10, 20, 9, 11]
    own = threading.local()
    monkeypatch.setattr(memory_check, "pools", lambda: own.pools)
    plan = planned.plan_of(parser.from_values({"model": "mlp"}), sources.digits(), 5)

    def problem(comm):
        node = "ababb"[comm.rank]
        process = MemoryPool(
            f"process {comm.rank}",
            str(comm.rank),
            4 * 10**9 if comm.rank == 2 else 10**12,
            is_shared=False,
        )
        own.pools = [MemoryPool(f"node {node}", node, free_gb[comm.rank] * 10**9), process]
        short = memory_check.shortage(plan, rank_bytes, comm)
        return f"{short.ranks} ranks, {short.pool.free:,} in {short.pool.name}" if short else ""

    (message,) = set(threads.run(5, problem))
    assert named in message
    assert bool(message) == bool(named)


def test_the_plot_of_a_trace_has_a_bounded_height(monkeypatch, tmp_path):
    plotted = []
    monkeypatch.setattr(
        trace, "plot", lambda path, timelines, title: plotted.append((len(timelines), title))
    )
    mesh = SimpleNamespace(dp=SimpleNamespace(size=2000), tp=SimpleNamespace(size=1))
    timelines = {rank: [TimedAction(Action("F", 0), 0.0, 1.0)] for rank in range(2000)}
    replica = SimpleNamespace(
        mesh=mesh,
        model=SimpleNamespace(name="mlp"),
        settings=SimpleNamespace(pipeline_schedule="1f1b"),
    )
    trace.write_outputs(tmp_path / "trace.json", timelines, replica, plots=True)
    assert plotted == [(64, "mlp, 1f1b, one step, the first 64 of 2,000 ranks")]
    assert (tmp_path / "trace.json").read_text().count('"ph"') == 2000


@pytest.mark.slow
def test_many_ranks_get_the_same_errors_and_only_the_file_lists_their_waits(monkeypatch, tmp_path):
    x = np.random.default_rng(0).standard_normal((35, 3), np.float32)
    y = x @ np.float32([1, 2, 3])
    data = x[:32], y[:32], x[32:], y[32:]  # one rank has no test sample

    def summaries(name):
        return threads.run(
            4,
            lambda comm: (
                api.fit(
                    "mlp", data, comm, hidden=(4,), batch=8, epochs=1, run_dir=tmp_path / name
                ).summary
            ),
        )

    few = summaries("few")[0]
    monkeypatch.setattr(held_out, "MAX_MERGED_IN_ORDER", 3)
    monkeypatch.setattr(epoch, "MAX_RETURNED_RANKS", 3)
    many, *others = summaries("many")
    assert others == [many] * 3
    for key in ("test_mae", "test_rmse", "test_r2"):
        assert many[key] == pytest.approx(few[key], rel=1e-12)
    assert (len(few["waiting"]["waited_s"]), many["waiting"]["waited_s"]) == (4, [])
    assert len(read_summary(tmp_path / "many/summary.json")["waiting"]["waited_s"]) == 4
