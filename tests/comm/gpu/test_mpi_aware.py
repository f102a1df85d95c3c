"""MPI gets GPU addresses only by the user's word, or after a trial of the same kind."""

import pytest

from hpcai.comm.gpu import mpi_aware


@pytest.mark.parametrize(
    "setting, expected", [("", [True, True, False]), ("0", [False] * 3), ("1", [True] * 3)]
)
def test_the_variable_overrules_the_trials(monkeypatch, tmp_path, transport, setting, expected):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.setenv("HPCAI_GPU_MPI", setting)
    monkeypatch.setattr(mpi_aware, "is_encrypted", lambda transport: False)
    transport.describe.return_value = "MPICH"
    transport.allreduce_object = lambda value, combine: value

    def answers():
        collectives = [mpi_aware.collectives_take_gpus(transport, nodes) for nodes in (1, 2)]
        return [mpi_aware.takes_gpus(transport), *collectives]

    assert answers() == [setting == "1"] * 3
    assert mpi_aware.keep("MPICH", mpi_aware.Support(messages=True)).exists()
    mpi_aware.keep("MPICH", mpi_aware.Support(collectives=True), between_nodes=False)
    assert answers() == expected
    del transport.library_allreduce
    assert answers() == [False] * 3
