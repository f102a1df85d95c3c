"""Phi-3 trains as a Llama, whose projections it joins."""

import json

import pytest

import hpcai
from hpcai.comm import threads
from hpcai.tools.export.cli import main
from tests.support.export import tiny

pytest.importorskip("transformers")


def test_a_phi_3_is_exported_as_a_phi_3(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    tiny.save("phi3", tmp_path / "phi")
    (tmp_path / "a.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 50)
    options = {"weights": "phi", "context": 8, "batch": 4, "steps": 1, "run_dir": "run"}
    hpcai.fit(data="text:a.txt", comm=threads.alone(), **options)
    assert main(["run", "--to", "hf", "--output", "back"]) == 0
    before, after = (
        json.loads((tmp_path / name / "config.json").read_text()) for name in ("phi", "back")
    )
    assert after["model_type"] == "phi3"
    assert after["rope_parameters"] == before["rope_parameters"]
