"""Checkpoints move between FSDP2, tensor parallelism, DDP and the bare model, on any ranks."""

from pathlib import Path

import pytest

from tests.support import command

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, command.needs_mpirun]


def test_a_sharded_model_resumes_bit_for_bit_and_under_other_wrappers(tmp_path, monkeypatch):
    def train(ranks, cases):
        program = [Path(__file__).with_name("wrapped_program.py")]
        code, _, err = command.run(ranks, *cases.split(), program=program, HPCAI_RANKS_PER_NODE="2")
        assert code == 0, err
        assert "hpcai: warning" not in err

    monkeypatch.chdir(tmp_path)
    train(2, "fsdp:whole: fsdp:same:2 fsdp:same:5 fsdp:same: fsdp:three:4 fsdp:tp:1 ddp:ddp:2")
    train(1, "bare:ddp:4 compiled:ddp:5 bare:ddp:6 bare:tp:2")
    train(3, "hsdp:three:7 hsdp:three:8 fsdp:three: tp:tp:6 fsdp:tp: fsdp:ddp:7 ddp:ddp:")
    expected = torch.load("whole.pt")
    for name, limit in {"same": 0, "three": 1e-5, "tp": 1e-5, "ddp": 1e-5}.items():
        torch.testing.assert_close(torch.load(f"{name}.pt"), expected, rtol=0, atol=limit)


def test_stock_objects_resume_bit_for_bit_and_on_other_ranks(tmp_path, monkeypatch):
    pytest.importorskip("accelerate")

    def train(ranks, functions, starts):
        cases = [f"{function}:{start}" for function in functions for start in starts.split()]
        program = [Path(__file__).with_name("stock_program.py")]
        code, _, err = command.run(ranks, *cases, program=program)
        assert code == 0, err
        assert "hpcai: warning" not in err

    monkeypatch.chdir(tmp_path)
    functions = ["zero", "shard", "extended", "best", "prepared"]
    train(2, functions, "whole: same:1 same:2 same:4 same: other:1")
    train(3, ["zero", "extended", "best"], "other:2")
    train(1, ["zero", "extended", "best"], "other:")
    for function in functions:
        expected = torch.load(f"{function}-whole.pt")
        torch.testing.assert_close(torch.load(f"{function}-same.pt"), expected, rtol=0, atol=0)
        if function not in ("shard", "prepared"):
            torch.testing.assert_close(torch.load(f"{function}-other.pt"), expected)
