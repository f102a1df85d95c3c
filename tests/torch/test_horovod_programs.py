"""Programs for Horovod as people write them, but for the import: run as they are, with what they
leave behind looked at.
"""

import runpy
import sys
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.mpi

import hpcai.torch.horovod as hvd  # noqa: E402
from hpcai.errors import UsageError  # noqa: E402
from hpcai.torch.horovod import __main__ as command  # noqa: E402

PROGRAMS = {
    "benchmark": 0.9,
    "contrastive": 0.7,
    "elastic_digits": 0.6,
    "finetune": 0.7,
    "gan": 0.5,
    "kfac": 0.7,
    "language": 0.5,
    "policy": 0.8,
    "recommender": 0.7,
}
"""The program -> below which part of the first loss the last one is."""


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_runs_and_learns_the_same_on_all_ranks(name, comm, monkeypatch, capfd):
    torch.set_num_threads(1)
    monkeypatch.setattr(sys, "argv", [name])
    left = runpy.run_path(
        str(Path(__file__).parent / "programs" / f"{name}.py"), run_name="__main__"
    )
    losses = left["losses"]
    assert losses[-1] < PROGRAMS[name] * losses[0], losses
    modules = {
        key: variable.state_dict()
        for key, variable in left.items()
        if isinstance(variable, torch.nn.Module) and key not in ("table", "net")
    }
    assert modules
    assert all(str(variable) == str(modules) for variable in hvd.allgather_object(modules))
    out = capfd.readouterr().out
    assert bool(out) == (hvd.rank() == 0)
    hvd.shutdown()


UNCHANGED = """
import sys
import horovod
import horovod.torch as hvd
from horovod.common.exceptions import HorovodInternalError, HostsUpdatedInterrupt
from horovod.common.util import nccl_built
from horovod.runner import run
from horovod.torch.compression import Compression
from horovod.torch.elastic.state import TorchState
from horovod.torch.mpi_ops import Sum, allreduce
import torch
import beside

hvd.init()
assert not nccl_built() and TorchState is hvd.elastic.TorchState
assert run is horovod.run
total = allreduce(torch.ones(1), op=Sum, compression=Compression.fp16)
print(*sys.argv[1:], __name__, beside.word, int(total))

def scaled_rank(factor, offset):
    hvd.init()
    return factor * hvd.rank() + offset

size = hvd.size()
assert horovod.run(scaled_rank, (2,), {"offset": 1}, np=size, use_gloo=True) == list(range(1, 2 * size, 2))
assert horovod.__version__ == "0.28.1"
"""


def test_a_program_runs_with_its_import_as_it_was(comm, monkeypatch, capfd, tmp_path):
    (tmp_path / "train.py").write_text(UNCHANGED)
    (tmp_path / "beside.py").write_text("word = 'found'")
    monkeypatch.setattr(sys, "path", ["", *sys.path])
    monkeypatch.setattr(sys, "argv", ["", str(tmp_path / "train.py"), "--epochs", "3"])
    for name in ("__main__", "__mp_main__"):
        monkeypatch.setitem(sys.modules, name, sys.modules["__main__"])
    before = set(sys.modules)
    try:
        command.main()
    finally:
        for name in set(sys.modules) - before:
            if name == "beside" or name.startswith("horovod"):
                del sys.modules[name]
    assert capfd.readouterr().out.split() == ["--epochs", "3", "__main__", "found", str(comm.size)]
    monkeypatch.setattr(sys, "argv", ["", "nothing.py"])
    with pytest.raises(UsageError, match=r"got 'nothing.py', which is not a file"):
        command.main()
    hvd.shutdown()


def test_run_on_another_number_of_ranks_says_what_to_type(comm):
    with pytest.raises(
        UsageError, match=f"mpirun -n {comm.size + 1} python -m hpcai.torch.horovod"
    ):
        command.run(print, num_proc=comm.size + 1)
