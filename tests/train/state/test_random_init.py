"""Ranks divide the drawing of the initial parameters, and get the values of one process."""

import threading
from collections import Counter

import numpy as np
import pytest

from hpcai.checkpoint import streams
from hpcai.comm import threads
from hpcai.nn import models
from hpcai.train.options import parser
from hpcai.train.state import random_init
from tests.support.train.planned import load, new_replica

LLAMA = "--model llama --layers 2 --width 16 --heads 2 --context 8 --data text:t.txt"


@pytest.mark.parametrize(
    "flags",
    [
        "--hidden 9,8,7,6 --zero 3",
        "--hidden 9,8,7,6 --mesh tp=2 --zero 3 --dtype f64",
        "--model cnn --channels 3,4 --zero 2",
        f"{LLAMA} --mesh tp=2,pp=2 --tied",
        f"{LLAMA} --mesh tp=2 --zero 1 --dtype bf16",
    ],
)
def test_each_value_is_drawn_once_and_is_that_of_the_seed(tmp_path, monkeypatch, flags):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "t.txt").write_text("to be or not to be " * 20)
    monkeypatch.setattr(random_init, "MIN_DIVIDED_ELEMENTS", 0)
    for module in (random_init, streams):
        monkeypatch.setattr(module, "WINDOW_ELEMENTS", 37)
    chosen = parser.parse([*flags.split(), "--seed", "5"])
    drawn = Counter()
    initial_values = models.initial_values

    def counted(parameter, rng, window):
        for values in initial_values(parameter, rng, window):
            if parameter.initial != "constant":
                drawn[threading.get_ident()] += values.size
            yield values

    with monkeypatch.context() as patched:
        patched.setattr(models, "initial_values", counted)
        replicas = threads.run(4, lambda comm: new_replica(chosen, load(chosen, comm), comm))
    for replica in replicas:
        expected = models.initialize(replica.model, 5, replica.params.dtype)
        for segment in replica.buffers.segments:
            np.testing.assert_array_equal(replica.params[segment.params], expected[segment.flat])
    sizes = [
        np.prod(parameter.full_shape or parameter.shape)
        for parameter in models.parameters(replicas[0].full_model).values()
        if parameter.initial != "constant"
    ]
    assert len(drawn) == 4
    assert drawn.total() == sum(sizes) + chosen.tied * 256 * 16  # two stages have a tied embedding
