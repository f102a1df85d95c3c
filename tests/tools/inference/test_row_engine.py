"""Requests share batches of a bounded size, and each gets its own rows back."""

import numpy as np

from hpcai.tools.inference.row_engine import MAX_BATCH_ROWS, RowEngine


def test_a_request_that_is_larger_than_a_batch_takes_several_steps_and_others_wait():
    batches = []

    def double(x):
        batches.append(len(x))
        return {"double": 2 * x}

    engine = RowEngine(double)
    large = np.arange(MAX_BATCH_ROWS + 1.0)
    engine.submit(1, large)
    engine.submit(2, np.array([-1.0, -2.0]))
    assert engine.step() == []
    first, second = engine.step()
    assert (first.id, first.outputs["double"].tolist()) == (1, (2 * large).tolist())
    assert (second.id, second.outputs["double"].tolist()) == (2, [-2, -4])
    assert batches == [MAX_BATCH_ROWS, 3]
    assert not engine.busy
