"""Public packages train the same weights under `hpcai torch` as under torchrun.

`make zoo` sets ZOO to the packages that must run, or to "" for all.
"""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Callable

import pytest

from tests.zoo import install
from tests.zoo.launch import Launches
from tests.zoo.package import Weights, names

torch = pytest.importorskip("torch")

ZOO = os.environ.get("ZOO")

pytestmark = pytest.mark.skipif(ZOO is None, reason="run make zoo")

ROUNDING = 1e-6
"""The largest difference of a weight; relative for those above 1."""

CASES = [(name, nodes) for name in (ZOO or "").split() or names() for nodes in (1, 2)]


def largest_difference(weights: Weights, expected: Weights) -> float:
    assert weights.keys() == expected.keys()
    differences = [
        ((weights[name] - tensor).abs() / tensor.abs().clamp(min=1)).flatten()
        for name, tensor in expected.items()
        if torch.is_tensor(tensor) and (tensor.is_floating_point() or tensor.is_complex())
    ]
    return torch.cat(differences).max().item()


@functools.cache
def oracle_weights(launches: Launches, nodes: int) -> Weights:
    package = launches.package
    outcome = launches.without_hpcai(nodes)
    if package.cuda_error:
        assert outcome.code != 0, "it trains on CPUs now; delete its cuda_error"
        assert package.cuda_error in outcome.log
        outcome = launches.over_gloo()
        assert "hpcai is used" not in outcome.log
    early, final = package.read_weights(outcome.checked().folder)
    assert largest_difference(early, final) > 1000 * ROUNDING, "it has hardly trained"
    return final


@pytest.fixture(scope="module")
def prepare(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Launches]:
    """The cases of a package share its input."""
    return functools.cache(lambda name: Launches(name, tmp_path_factory.mktemp(name)))


@pytest.mark.parametrize("name, nodes", CASES)
def test_a_package_trains_the_weights_of_its_oracle(
    name: str,
    nodes: int,
    prepare: Callable[[str], Launches],
) -> None:
    assert install.is_installed(name), f"run make zoo-install ZOO={name}"
    launches = prepare(name)
    package = launches.package
    expected = oracle_weights(launches, min(nodes, package.oracle_nodes))

    outcome = launches.over_hpcai(nodes).checked()
    assert f"{package.ranks} ranks on {nodes} node" in outcome.log
    assert "runs over Gloo" not in outcome.log
    if nodes < package.oracle_nodes:
        assert "Each rank trains alone" in outcome.log
    else:
        # Losses and hpcai's own votes take less than a KiB.
        assert re.search(r"allreduce \(\w+\) of [\d.]+ [KM]iB", outcome.log), "no gradients summed"

    _, weights = package.read_weights(outcome.folder)
    difference = largest_difference(weights, expected)
    print(f"{package.title} {install.version(name)}, largest difference: {difference:.1e}")
    assert difference <= ROUNDING
