"""The table of `--compare gloo`. test_command.py starts it by the command."""

import re

import pytest

torch = pytest.importorskip("torch")

from hpcai.torch.backend import start  # noqa: E402
from hpcai.torch.launcher import compare  # noqa: E402
from tests.torch.conftest import RECENT_GLOO_GROUPS  # noqa: E402


@pytest.mark.mpi(min_size=2)
def test_rank_0_prints_a_row_for_each_size_and_step(comm, monkeypatch, capsys):
    small = {"ROW_S": 0, "BLOCK_S": 0, "MIN_BLOCKS": 1, "WIDTHS": (8, 8), "SIZES": {"1 KiB": 1024}}
    for name, setting in small.items():
        monkeypatch.setattr(compare, name, setting)
    monkeypatch.setattr(start, "ignoring_master_addr", set())
    monkeypatch.setenv("HPCAI_LOSSLESS", "0")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.set_num_threads(1)

    compare.run(comm)
    *_, gloo = torch.distributed.distributed_c10d._world.pg_map
    RECENT_GLOO_GROUPS.append(gloo)
    torch.distributed.destroy_process_group()

    rows = re.findall(r"(.*?) +[0-9.]+ ms +[0-9.]+ ms +[0-9.]+\n", capsys.readouterr().out)
    expected = ["all-reduce of 1 KiB", "DDP step", "DDP step with --symmetric"]
    assert rows == (expected if comm.rank == 0 else [])
