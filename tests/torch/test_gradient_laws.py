"""One set of laws for `GradientReducer`, the trainer, the DDP hook and Horovod."""

import pytest

from tests.support import command

pytest.importorskip("torch")


@pytest.mark.slow
@command.needs_mpirun
def test_all_adapters_agree_and_keep_their_residuals_from_layout_to_layout(tmp_path):
    for job, (ranks, per_node) in enumerate([(2, 2), (4, 2), (3, 1), (2, 2)]):
        program = ("-m", "tests.torch.programs.gradient_laws", tmp_path, str(job))
        code, out, err = command.run(ranks, program=program, HPCAI_RANKS_PER_NODE=str(per_node))
        assert (code, out.count("fine")) == (0, ranks), err
