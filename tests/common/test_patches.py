"""How a row of the table of patches is applied. tests/torch/test_patches.py checks the rows."""

import subprocess
import sys
import types

import pytest

from hpcai.common import importing, log, patches
from hpcai.errors import LaunchError

ROW = patches.Patch(
    targets=("library:first", "library:second"),
    when="now",
    reason="a test",
    noticed="doubled results",
    written_for=patches.Versions("library 1", "pip install library==1"),
    without="nothing is doubled",
)


def doubled(function):
    return lambda: 2 * function()


@pytest.fixture
def library(monkeypatch):
    module = types.ModuleType("library")
    vars(module).update(first=lambda: 1, second=lambda: 10)
    monkeypatch.setitem(sys.modules, "library", module)
    monkeypatch.setattr(patches, "PATCHES", {})
    monkeypatch.setattr(patches, "applied", {})
    monkeypatch.setattr(patches, "_dropped", set())
    monkeypatch.setattr(importing, "launcher_rank", lambda: "0")
    return module


@pytest.fixture
def messages(monkeypatch):
    lines = []
    monkeypatch.setattr(log, "warn", lines.append)
    monkeypatch.setattr(log, "info", lambda message, *arguments: lines.append(message % arguments))
    return lines


def apply(**changes):
    patches.PATCHES["row"] = ROW._replace(**changes)
    return patches.apply("row", first=doubled, second=doubled)


def test_a_row_is_applied_and_logged_once_and_can_be_undone(library, messages):
    assert apply()
    assert apply()
    assert (library.first(), library.second()) == (2, 20)
    assert messages == ["patched library.first, library.second (row)"]
    patches.undo("row")
    assert (library.first(), library.second()) == (1, 10)


@pytest.mark.parametrize("path", ["library:third", "library:Class.method", "no_such_library:name"])
@pytest.mark.parametrize("field", ["targets", "needs"])
def test_without_one_name_nothing_is_replaced(library, messages, field, path):
    for _ in range(2):
        assert not apply(**{field: ("library:first", path)})
    assert (library.first(), library.second()) == (1, 10)
    (warning,) = messages
    assert f"lacks {patches.dotted(path)}, so nothing is doubled" in warning
    assert warning.endswith("pip install library==1")


def test_only_the_first_rank_warns(library, messages, monkeypatch):
    monkeypatch.setattr(importing, "launcher_rank", lambda: "1")
    assert not apply(needs=("library:third",))
    assert messages == []


def test_a_refusal_is_repeated(library):
    del library.second
    for _ in range(2):
        with pytest.raises(LaunchError, match=r"expected library\.second, got a version without"):
            apply(refuses=True)
    assert library.first() == 1


def test_optional_and_renamed_targets(library):
    assert apply(
        targets=("library:New.first",),
        formerly={"library:New.first": "library:first"},
        optional=("library:second", "library:third"),
    )
    assert (library.first(), library.second()) == (2, 20)


def test_two_names_of_one_function_stay_one_function(library):
    library.front = types.SimpleNamespace(first=library.first)
    assert apply(targets=("library:first", "library:front.first"))
    assert library.front.first is library.first


def test_a_reload_patches_nothing_again_and_blocks_no_signal():
    program = """
import importlib, multiprocessing.util, os, signal, hpcai
patched = multiprocessing.util.spawnv_passfds
for module in (hpcai.common.patches, hpcai):
    importlib.reload(module)
assert multiprocessing.util.spawnv_passfds is patched
blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
if not os.fork():
    os._exit(0)
os.wait()
assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == blocked
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
