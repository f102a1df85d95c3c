"""A signal handler runs after a call of the backend, and Ctrl-C within it."""

from pathlib import Path

import pytest

from tests.support import command

pytest.importorskip("torch")
pytestmark = [command.needs_mpirun, pytest.mark.slow]


@pytest.mark.parametrize("ranks_per_node", ["2", "1"])
def test_a_handler_makes_collectives_and_ctrl_c_ends_a_wait(ranks_per_node):
    program = ("-m", "hpcai.torch", Path(__file__).with_name("programs") / "handlers.py")
    code, out, err = command.run(2, program=program, HPCAI_RANKS_PER_NODE=ranks_per_node)
    assert out.count("[2.0, 2.0, 2.0, 2.0] None") == 2, err
    assert code
    assert "[rank 0] interrupted" in err
