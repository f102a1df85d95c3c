"""What tools/registry/test_policy.py shares with other tests."""

import json
import shutil

import pytest

from hpcai.tools.registry import changes, policy
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.signing import keys
from tests.support.registry.checkpoints import checkpoint

pytest.importorskip("cryptography")

MAY = {
    "viewer": "read predict",
    "trainer": "read predict register",
    "publisher": "read predict attest promote rollback",
    "operator": "read predict rollback gc audit serve metrics",
    "admin": "read predict register attest promote rollback gc audit serve metrics require policy",
    "idle": "",
    "stranger": "",
    "": "",
}
"""As the page of the docs states it.

idle: a user without a role. stranger: a token that no user has. "": no identity.
"""


def write_policy(folder, **roles):
    """Write policy.json. Each role has a user of its name, and `roles` changes users."""
    users = {
        name: {"roles": [name] * (name != "idle"), "keys": [f"{name}.pub"]}
        for name in (*policy.ROLES, "idle")
    }
    (folder / "policy.json").write_text(json.dumps({"users": users | roles}))
    return str(folder / "policy.json")


def make_site(folder):
    """Make tokens, and a registry with two versions that were in production and then a policy."""
    for name in filter(None, MAY):
        keys.make_token(str(folder / name))
    registry = Registry(folder / "models", folder / "admin.token")
    changes.require(registry, "production", [])
    for _ in range(2):
        changes.promote(
            registry, str(changes.register(registry, "ash", str(folder / "run"))), "production"
        )
    changes.set_policy(registry, write_policy(folder))


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    checkpoint(folder / "run")
    make_site(folder)
    return folder


@pytest.fixture
def site(original, tmp_path, monkeypatch, clean_environment):
    monkeypatch.chdir(shutil.copytree(original, tmp_path / "site"))
    return tmp_path / "site"


def as_user(name):
    return Registry("models", name and f"{name}.token")


def entries(folder):
    return [json.loads(path.read_bytes()) for path in sorted((folder / "log").iterdir())]
