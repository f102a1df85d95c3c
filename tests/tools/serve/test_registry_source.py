"""With --public-key a server takes only the versions that this key has signed."""

import pytest

from hpcai.comm import threads
from hpcai.errors import CheckpointError
from hpcai.parallel.mesh import Sizes, mesh
from hpcai.tools.registry import changes
from hpcai.tools.registry.folder import Registry
from hpcai.tools.serve import loading
from hpcai.tools.serve.settings import Settings
from tests.support.registry.bundle import pair
from tests.support.registry.checkpoints import checkpoint


def test_versions_of_another_key_or_of_none_are_not_served(tmp_path):
    (ours, public), (theirs, _) = pair(tmp_path), pair(tmp_path, name="other")
    registry = Registry(tmp_path / "models")
    alone = mesh(threads.alone(), Sizes())
    for seed, key in enumerate((ours, theirs, None)):
        changes.register(registry, "ash", checkpoint(tmp_path / f"run{seed}", seed), key)
    _, load = loading.registry_source(Settings(registry=registry.name, public_key=public))
    _, load_any = loading.registry_source(Settings(registry=registry.name))
    load("ash/1", alone)
    for version in ("ash/2", "ash/3"):
        load_any(version, alone)
        with pytest.raises(CheckpointError, match=f"{version} is not taken"):
            load(version, alone)
