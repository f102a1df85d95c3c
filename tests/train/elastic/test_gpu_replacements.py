"""After a failure survivors keep their GPUs, and a spare or a new rank takes a free one, with its
part of the state.
"""

import json
import os
import sys

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.train.builders.device import gpu_after_failure
from hpcai.train.settings import TrainingSettings
from tests.support import device
from tests.support.command import ulfm
from tests.support.train.loop import options, train
from tests.support.train.planned import load_local, new_replica, rebuild_replica
from tests.train.elastic.runs import FLAGS, parameters, struck

pytestmark = pytest.mark.slow


@device.only_standin
@pytest.mark.parametrize(
    ("survivors", "joining", "expected"),
    [
        ([0, 2, 3], [], [0, 2, 3]),
        ([0, 3], [0, 0], [0, 3, 1, 2]),
        ([0, 2], [3], [0, 2, 3]),
        ([1, 1], [0], [1, 1, 0]),
    ],
)
def test_survivors_keep_their_gpus_and_replacements_take_free_ones(
    tmp_path, monkeypatch, survivors, joining, expected
):
    cupy = device.library("cupy")
    monkeypatch.setattr(cupy.cuda.machine, "devices", 4)
    current = survivors + joining
    chosen = options(tmp_path, "--device", "cuda")

    def program(comm):
        with cupy.cuda.Device(current[comm.rank]):
            return gpu_after_failure(
                TrainingSettings.of(chosen), comm, joins=comm.rank >= len(survivors)
            )

    assert threads.run(len(current), program) == expected


@device.only_standin
def test_a_survivor_s_replica_is_rebuilt_on_its_gpu(tmp_path, monkeypatch):
    monkeypatch.setattr(device.library("cupy").cuda.machine, "devices", 3)
    chosen = options(tmp_path, "--device", "cuda", "--model", "softmax")
    dataset = load_local(chosen)

    def program(comm):
        old = new_replica(chosen, dataset, comm)
        if (survivors := comm.split(None if comm.rank == 1 else 0)) is None:
            return None
        return rebuild_replica(
            chosen, dataset, survivors, old, {0, 2}, old.decided, joined=False
        ).params.device.id

    assert threads.run(3, program) == [0, None, 2]


@ulfm
@device.only_standin
@pytest.mark.parametrize(("elastic", "spares"), [("shrink", 1), ("grow", 0)])
def test_a_replacement_on_a_gpu_gives_the_parameters_of_an_undisturbed_run(
    tmp_path, elastic, spares
):
    flags = ["--zero", "1", "--steps", "6"]
    train(1, options(tmp_path, *FLAGS, *flags, run="undisturbed"))
    flags += ["--device", "cuda", "--spare-ranks", str(spares), "--stall-timeout", "60"]
    variables = {"PYTHONPATH": os.pathsep.join([device.STANDIN, *sys.path]), "STANDIN_DEVICES": "3"}
    code, err = struck(
        tmp_path, "1 backward 3", *flags, ranks=3 + spares, elastic=elastic, **variables
    )
    assert code == 0, err
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["ranks"] == 3
    np.testing.assert_allclose(
        parameters(tmp_path / "run"), parameters(tmp_path / "undisturbed"), rtol=1e-9, atol=1e-11
    )
