"""The variables and the warning of Horovod's stall check."""

from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from hpcai.errors import UsageError
from hpcai.torch.horovod import stalls


def negotiation(**comm):
    return SimpleNamespace(
        awaited="allreduce.loss", group=SimpleNamespace(comm=SimpleNamespace(**comm))
    )


def test_the_shutdown_time_limits_waits_unless_it_is_0(monkeypatch):
    limits = []
    for text in ("", "0", "2.5"):
        monkeypatch.setenv("HOROVOD_STALL_SHUTDOWN_TIME_SECONDS", text)
        stalls.watch(negotiation(size=1, limit_waits=limits.append))
    assert limits == [2.5]


def test_times_that_are_no_seconds_are_refused(monkeypatch):
    for text in ("soon", "-1", "nan", "inf"):
        monkeypatch.setenv("HOROVOD_STALL_CHECK_TIME_SECONDS", text)
        with pytest.raises(
            UsageError, match=f"HOROVOD_STALL_CHECK_TIME_SECONDS is '{text}'; expected seconds"
        ):
            stalls.watch(negotiation(size=1))


def test_only_the_lowest_waiting_rank_warns_and_names_the_missing_rank_of_the_world(capsys):
    transport = SimpleNamespace(ranks=[4, 5, 6])
    for rank, warns in ((1, True), (2, False)):
        stalls._warn(negotiation(size=3, rank=rank, missing=lambda: [0], transport=transport), 61.0)
        assert (
            "'allreduce.loss' has waited for 61 s: rank 4 did not ask for it"
            in capsys.readouterr().err
        ) == warns
