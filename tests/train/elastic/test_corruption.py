"""--guard and --robust on processes: the exit code, a PyTorch module with dropout, and ranks that
leave or die.
"""

import json
import socket
from pathlib import Path

import numpy as np
import pytest

from tests.support.command import run, ulfm
from tests.train.elastic.runs import FLAGS, parameters, struck

FLIPPING = Path(__file__).parents[1] / "flipping.py"

DROPOUT = """
import hpcai, torch
net = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 32), torch.nn.Dropout(), torch.nn.Linear(32, 10))
trained = hpcai.fit(net, "digits", guard=True, guard_every=2, steps=10, run_dir="{}")
assert trained.summary["guard"] == {{"checked_steps": 6, "corruptions": []}}
"""


@pytest.mark.slow
def test_the_command_ends_with_85_and_one_line_that_names_the_host(tmp_path):
    code, _, err = run(
        3, "core", 1, 7, 12, *FLAGS, "--guard", "--run-dir", tmp_path, program=(FLIPPING,)
    )
    (line,) = [line for line in err.splitlines() if "corruption" in line]
    assert code == 85
    assert line.startswith(
        f"hpcai.train: error: silent corruption on rank 1 (host {socket.gethostname()}"
    )


@pytest.mark.slow
def test_dropout_of_a_torch_module_is_replayed(tmp_path):
    pytest.importorskip("torch")
    code, _, err = run(2, program=("-c", DROPOUT.format(tmp_path)))
    assert code == 0, err


@ulfm
@pytest.mark.parametrize("flip", ["core 0 7 50", "optimizer 2 7 50"])
@pytest.mark.slow
def test_with_elastic_a_dropped_rank_leaves(tmp_path, undisturbed, flip):
    flags = [
        *FLAGS,
        "--guard",
        "--guard-every",
        1,
        "--guard-action",
        "drop",
        "--elastic",
        "shrink",
        "--run-dir",
        tmp_path,
    ]
    code, _, err = run(
        4, *flip.split(), *flags, program=(FLIPPING,), launcher=["--with-ft", "ulfm"]
    )
    assert code == 0, err
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["ranks"], [record["ranks"] for record in summary["guard"]["corruptions"]]) == (
        3,
        [[int(flip.split()[1])]],
    )
    np.testing.assert_allclose(parameters(tmp_path), undisturbed, atol=1e-9)


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize("strikes", ["1 reducing 9", "0 decided 9"])
def test_a_death_in_a_checked_step_is_no_corruption(tmp_path, undisturbed, strikes):
    code, err = struck(tmp_path, strikes, "--guard", "--guard-every", 1)
    assert code == 0, err
    np.testing.assert_allclose(parameters(tmp_path / "run"), undisturbed, atol=1e-9)


@ulfm
@pytest.mark.parametrize(
    "strikes, more", [("1 reducing 9", []), ("0 decided 9", ["--spare-ranks", 1, "--guard"])]
)
@pytest.mark.slow
def test_the_state_of_a_robust_rule_survives_a_death(tmp_path, strikes, more):
    code, err = struck(tmp_path, strikes, "--robust", "centered", "--robust-momentum", 0.5, *more)
    assert code == 0, err
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["test_accuracy"] > 0.2
