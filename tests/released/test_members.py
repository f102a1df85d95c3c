"""Old names of members and keyword arguments, which released.txt lists, lead to today's."""

import importlib
import inspect
import types
from functools import reduce

import pytest

from hpcai import released
from tests.support.released.paths import OPTIONAL, python

SOURCE = """
def sample(prompt, max_tokens=4):
    return prompt, max_tokens

class Engine:
    def __init__(self, max_tokens):
        self.max_tokens = max_tokens

    def generate(self, std=1):
        return std

    @classmethod
    def load(cls, max_tokens):
        return cls(max_tokens)
"""
TABLE = (
    "sample(most) -> max_tokens",
    "Engine.__init__(most) -> max_tokens",
    "Engine.load(most) -> max_tokens",
    "Engine.most -> max_tokens",
    "Engine.draw -> generate",
    "Engine.generate(deviation) -> std",
)


@pytest.fixture
def module(monkeypatch):
    module = types.ModuleType("hpcai.example")
    exec(SOURCE, vars(module))
    monkeypatch.setitem(released._RENAMED, module.__name__, ";".join(TABLE))
    released._add_old_members(module)
    return module


def test_an_old_keyword_reaches_the_new_argument(module):
    assert module.sample("a", most=9) == module.sample("a", max_tokens=9) == ("a", 9)
    assert module.Engine.load(most=3).max_tokens == 3
    assert list(inspect.signature(module.sample).parameters) == ["prompt", "max_tokens"]
    with pytest.raises(TypeError, match="expected max_tokens or most, got both"):
        module.sample("a", most=1, max_tokens=2)


def test_an_old_member_reads_writes_and_calls_the_new_one(module):
    engine = module.Engine(most=3)
    assert engine.most == 3
    engine.most = 5
    assert vars(engine) == {"max_tokens": 5}
    assert engine.draw(deviation=2) == module.Engine.draw(engine, 2) == 2


def print_dangling_lines():
    """Print each line of the table whose new name does not exist."""
    for path in released._RENAMED:
        entries = released.renamed_members(path)
        if not entries:
            continue
        assert path not in released.MOVED, f"{path} has moved; list members under its new path"
        try:
            module = importlib.import_module(path)
        except ModuleNotFoundError as error:
            if error.name not in OPTIONAL:
                raise
            continue
        for old, new in entries.items():
            name, _, argument = old.partition("(")
            if argument:
                function = reduce(getattr, name.split("."), module)
                parameters = inspect.signature(function).parameters
                exists = new in parameters or name.endswith("._replace")  # which takes any field
            else:
                owner = getattr(module, name.partition(".")[0])
                exists = hasattr(owner, new) or f"self.{new}" in inspect.getsource(owner)
                exists = exists or new in inspect.get_annotations(owner)
            if not exists:
                print(f"{path}: {old} -> {new}")


@pytest.mark.promise
@pytest.mark.slow
def test_every_line_leads_to_a_name_that_exists():
    """In a process of its own, since hpcai.torch registers a backend."""
    done = python(f"from {__name__} import print_dangling_lines; print_dangling_lines()")
    assert (done.returncode, done.stdout) == (0, ""), done.stderr


def test_an_old_field_of_a_named_tuple_is_also_taken_by_replace():
    for path in released._RENAMED:
        entries = released.renamed_members(path)
        for old, new in entries.items():
            if ".__new__(" in old:
                assert entries.get(old.replace("__new__", "_replace")) == new, f"{path}: {old}"


def test_the_dict_of_a_tuple_answers_to_old_names():
    from hpcai.tools.inference.engine import GenerationRequest

    fields = GenerationRequest([1], max_tokens=5)._asdict()
    assert "most" in fields
    assert fields["most"] == fields.get("most") == fields["max_tokens"] == 5
    fields["most"] = 7
    assert GenerationRequest(**fields).max_tokens == fields.pop("most") == 7
