"""A type checker accepts the calls that the manual offers."""

import re
import subprocess
import sys

import pytest

from tests.support import pages

pytestmark = pytest.mark.skipif(not pages.DOCS.exists(), reason="installed without docs")

TENSORS = """
from typing import Any
import numpy
import hpcai
import hpcai.rl
from hpcai.inference import Engine
from hpcai.registry import Registry
from hpcai.shrink import smaller

print(hpcai.rl.ppo, hpcai.registry.register)

class Tensor:
    def __dlpack__(self, **how: Any) -> Any: ...

comm, x = hpcai.init(), Tensor()
comm.allreduce(x)
x = comm.allreduce(x, out=x)
number: float = comm.allreduce(0.5) + 1
x = comm.broadcast(x)
x = comm.iallreduce(x).wait()
x = comm.reduce_scatter(x)
x = comm.allgather(x, out="new")
comm.allgather(0.5)
x = comm.alltoall(x, out="new")
x = comm.adopt(x)
comm.send(x, 1)
x = comm.recv(x, 1)
comm.isend(x, 1)
x = comm.irecv(x, 1).wait()
reducer = hpcai.reduce.error_feedback(hpcai.reduce.by_gather(hpcai.compress.top_k(0.01)))
reducer.reduce(x, comm, reducer.init(x))
comm.send(x, "one")
comm.allreduce(numpy.ones(2)).sum()
comm.allgather(Tensor()).sum()
comm.alltoall(Tensor()).sum()
"""
"""Calls on another library's arrays. The last four are wrong."""


EXCUSED = "import-not-found,import-untyped,var-annotated,assignment,no-redef,index,union-attr"
"""Pages import their own files, reuse their variables, and know when a result is not None."""


@pytest.mark.slow
def test_annotations_accept_the_programs_of_the_manual(tmp_path):
    pytest.importorskip("mypy")
    (tmp_path / "tensors.py").write_text(TENSORS)
    header = f'# mypy: disable-error-code="{EXCUSED}"\n'  # options would discard mypy's cache
    for path in pages.pages():
        for number, (block, _) in enumerate(pages.programs(path)):
            if block.language == "python" and block.mark != "fails":
                name = f"{path.parent.name}_{path.stem}_{number}".replace("-", "_")
                (tmp_path / f"{name}.py").write_text(header + block.text)
    command = [sys.executable, "-m", "mypy", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, cwd=pages.ROOT)
    found = re.findall(r'(\w+\.py:\d+): error: (?!.* to "savez")', done.stdout)  # numpy's own
    last = len(TENSORS.splitlines())
    wrong = [f"tensors.py:{line}" for line in range(last - 3, last + 1)]
    assert found == wrong, done.stdout + done.stderr
