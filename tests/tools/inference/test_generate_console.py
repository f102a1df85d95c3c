"""`python -m hpcai.generate` on several ranks has one console: that of rank 0."""

import os
import sys

from hpcai.comm import threads
from hpcai.tools import generate


def test_all_ranks_have_the_answer_and_one_prints_it(capsys):
    assert threads.run(3, generate._write, ["a", "b"]) == ["ab"] * 3
    assert capsys.readouterr().out == "ab\n"


def test_all_ranks_get_the_questions_and_one_prompts(capsys, monkeypatch):
    read, write = os.pipe()
    os.write(write, b"one\n\ntwo\n")
    os.close(write)
    with open(read) as lines:
        monkeypatch.setattr(sys, "stdin", lines)
        assert threads.run(3, lambda comm: list(generate._questions(comm))) == [["one", "two"]] * 3
    assert capsys.readouterr().err == "> > \n"


def test_a_closed_standard_input_has_no_questions(monkeypatch):
    monkeypatch.setattr(sys, "stdin", None)
    assert list(generate._questions(threads.alone())) == []
