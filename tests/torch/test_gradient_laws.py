"""One set of laws for `GradientReducer`, the trainer, the DDP hook and Horovod."""

import pytest

from tests.support import command

pytest.importorskip("torch")
pytestmark = command.needs_mpirun


def check(ranks, per_node, folder, *runs):
    program = ("-m", "tests.torch.programs.gradient_laws", folder)
    code, out, err = command.run(ranks, *runs, program=program, HPCAI_RANKS_PER_NODE=str(per_node))
    assert (code, out.count("fine")) == (0, ranks), err


def test_all_adapters_agree_and_resume_with_their_residuals_on_two_nodes(tmp_path):
    check(2, 1, tmp_path, 0, 1)


def test_all_adapters_agree_and_keep_their_residuals_from_layout_to_layout(tmp_path):
    for run, (ranks, per_node) in enumerate([(2, 2), (4, 2), (3, 1), (2, 2)]):
        check(ranks, per_node, tmp_path, run)
