"""The programs of a job, through a fake name service."""

from unittest.mock import Mock

import pytest

from hpcai.comm.launch.launcher import HYDRA, OPEN_MPI, Launch
from hpcai.comm.transport.mpi import programs, ulfm
from tests.support.clock import Clock


@pytest.fixture
def MPI(monkeypatch):
    """Rank 0 of 4, which does not see its launcher."""
    names = {}
    fake = Mock(Exception=KeyError, names=names, Publish_name=names.setdefault)
    fake.Lookup_name = names.__getitem__
    fake.Comm.Get_parent = lambda: None
    fake.COMM_WORLD = Mock(rank=0, size=4, Get_attr=lambda key: 0)
    monkeypatch.setattr(programs.programs, "launched", lambda size: None)
    monkeypatch.setattr(programs, "launch", lambda: Launch(HYDRA.name, 0, 4, 2))
    return fake


def test_rank_0_collects_the_numbers_of_late_ranks_with_growing_pauses(MPI, monkeypatch):
    clock = Clock(monkeypatch, programs)
    late = {programs.NUMBER_KEY.format(rank): number for rank, number in enumerate("122", 1)}
    MPI.Lookup_name = lambda key: (MPI.names | (late if len(clock.naps) >= 7 else {}))[key]
    assert [list(program.ranks) for program in programs.find(MPI)] == [[0], [1], [2, 3]]
    assert clock.naps == [0.005, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.5]


@pytest.mark.parametrize(
    "name, local_size, published", [(HYDRA.name, 3, ["1x4"]), (HYDRA.name, 4, []), ("srun", 3, [])]
)
def test_sizes_are_published_only_for_other_nodes_of_mpich(
    MPI, monkeypatch, name, local_size, published
):
    monkeypatch.setattr(programs, "launch", lambda: Launch(name, 0, 4, local_size))
    if name != "srun":
        MPI.COMM_WORLD.Get_attr = lambda key: None
    assert programs.visible(MPI) == [("", range(4))] == programs.find(MPI)
    assert list(MPI.names.values()) == published


@pytest.mark.parametrize(
    "vendor, launcher, survives, from_group",
    [
        (("Open MPI", (5,)), OPEN_MPI.name, "0", True),
        (("Open MPI", (5,)), OPEN_MPI.name, "1", False),
        (("Open MPI", (5,)), "srun", "0", False),
        (("Open MPI", (4, 1)), OPEN_MPI.name, "0", False),
    ],
)
def test_open_mpi_5_makes_a_programs_communicator_without_messages(
    MPI, monkeypatch, vendor, launcher, survives, from_group
):
    MPI.get_vendor = lambda: vendor
    monkeypatch.setenv(ulfm.ENABLED, survives)
    monkeypatch.setattr(programs, "launch", lambda: Launch(launcher, 0, 4, 4))
    create = MPI.Intracomm.Create_from_group if from_group else MPI.COMM_WORLD.Create_group
    assert programs.communicator_of(MPI, programs.Program("", [0])) is create.return_value
    everyone = MPI.COMM_WORLD.Get_group()
    assert everyone.Free.call_count == everyone.Incl().Free.call_count == 1
