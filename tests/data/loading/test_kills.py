"""Real processes that are killed while they iterate, and resume on other numbers of ranks."""

import json

from tests.data.loading import files
from tests.support.command import needs_mpirun, run

PROGRAM = """
import json, os, pathlib, signal, sys
import hpcai

comm, saved, dies_at = hpcai.init(), pathlib.Path(sys.argv[1]), int(sys.argv[3])
loader, ledger, step = hpcai.data.loader(sys.argv[2], 9, shuffle=40, cache=comm.size == 2), [], 0
if saved.exists():
    state, ledger = json.loads(saved.read_text())
    loader.from_state(state)
while loader.epoch < 2:
    for batch in loader:
        ledger += [i for share in comm.allgather_object(batch["id"].tolist()) for i in share]
        step += 1
        if step % 3 == 0 and comm.rank == 0:
            saved.with_suffix(".new").write_text(json.dumps([loader.state(), ledger]))
            saved.with_suffix(".new").replace(saved)
        if step == dies_at and comm.rank == comm.size - 1:
            os.kill(os.getpid(), signal.SIGKILL)
if comm.rank == 0:
    print(ledger)
"""


@needs_mpirun
def test_killed_ranks_lose_and_repeat_no_sample(tmp_path):
    source = files.parquet(tmp_path / "parts", [50, 0, 7, 44], 6)
    for ranks, dies_at in ((3, 5), (2, 4), (1, 0)):
        code, out, err = run(
            ranks, str(tmp_path / "state.json"), str(source), str(dies_at), program=("-c", PROGRAM)
        )
        assert bool(code) == bool(dies_at), err
        assert (tmp_path / "state.json").exists()
    undisturbed = files.alone(source, shuffle=40)
    assert json.loads(out) == [
        i for _ in range(2) for batch in undisturbed for i in batch["id"].tolist()
    ]
