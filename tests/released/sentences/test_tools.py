"""Programs that relied on the pages about the tools for a trained model."""

import json

import pytest

from tests.support.export import tiny
from tests.support.sentences import kept_by

PROGRAM = r"""
import pickle, sys
from unittest import mock
import hpcai.inference, hpcai.registry, hpcai.rl
from hpcai.shrink import *

registry = hpcai.registry.Registry("models")
for one in registry.find("digits/1"), hpcai.inference.SamplingParams(), smaller, hpcai.rl.ppo:
    assert pickle.loads(pickle.dumps(one)) == one
# The names under which 0.6 and 0.7 have pickled these.
assert pickle.loads(b"chpcai.registry.state\nVersion\n.") is hpcai.registry.Version
assert pickle.loads(b"chpcai.inference.sampling\nSamplingParams\n.") is hpcai.inference.SamplingParams
assert pickle.loads(b"chpcai.rl.agent\nAgent\n.") is hpcai.rl.Agent
assert pickle.loads(b"chpcai.shrink.smaller\nsmaller\n.") is smaller
assert pickle.loads(b"chpcai.core.arena\nLayout\n.")
with mock.patch("hpcai.registry.promote") as promote:
    assert hpcai.registry.promote is promote
assert hpcai.registry.promote is not promote
"""


@kept_by("0.6.0", "0.7.0")
def test_the_tools_keep_their_paths(version, tmp_path):
    """0.6 and 0.7, versions.md: "Every later version accepts all names [...] that the reference lists"."""
    (tmp_path / "program.py").write_text(PROGRAM)
    script = """
        hpcai train --hidden 8 --steps 2 --run-dir run
        strict="python -W error::DeprecationWarning -m"
        $strict hpcai.registry --folder models register digits run
        mpirun -n 2 $strict hpcai.predict run --data digits --output labels.csv
        for tool in serve export shrink generate recommend report; do $strict hpcai.$tool --help; done
        python program.py
    """
    version.output(script, tmp_path)
    assert (tmp_path / "labels.csv").stat().st_size


@kept_by("0.6.0", "0.7.0")
def test_a_report_replaces_an_earlier_one_and_what_output_names(version, tmp_path):
    """0.6 and 0.7, tools/report.md: `hpcai report` writes report.html into the run's directory."""
    script = """
        hpcai train --hidden 8 --steps 2 --run-dir run
        hpcai report run
        echo MINE >> run/report.html
        hpcai report run
        echo MINE > other.html
        hpcai report run --output other.html
    """
    version.output(script, tmp_path)
    assert not any("MINE" in path.read_text() for path in tmp_path.glob("**/*.html"))


@kept_by("0.6.0", "0.7.0")
def test_a_phi_3_is_exported_as_a_phi_3(version, tmp_path):
    """0.6 and 0.7, tools/export.md: `--to hf` writes a folder that transformers loads."""
    pytest.importorskip("transformers")
    tiny.save("phi3", tmp_path / "phi")
    (tmp_path / "a.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 50)
    script = """
        hpcai train --weights phi --data text:a.txt --context 8 --batch 4 --steps 1 --run-dir run
        hpcai export run --to hf --output back
    """
    version.output(script, tmp_path)
    before, after = (
        json.loads((tmp_path / name / "config.json").read_text()) for name in ("phi", "back")
    )
    assert after["model_type"] == "phi3"
    assert after["rope_parameters"] == before["rope_parameters"]
