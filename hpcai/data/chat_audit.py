"""Finds what a chat template leaves out of a conversation, and the spelling of tool calls that the
template expects.

Two checks complement each other. A probe renders the conversation with a marker in place of each
text, since a short text may appear by chance; conversations of one shape share their probe. And the
words of each text are sought in the real rendering, since a template may drop a part of a text.
"""

from __future__ import annotations

import contextlib
import functools
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from hpcai.core.text import counted, short_repr
from hpcai.data import chat
from hpcai.data.chat import ChatTemplate
from hpcai.data.chat_lines import Fields, Line
from hpcai.errors import UsageError

MAX_SHAPES = 1024
"""The number of probes whose results are kept."""

MAX_WARNINGS = 12

_STRUCTURE = ("role", "weight", "type", "required", "index")
"""Fields that steer a template, and that it need not write."""

_IDS = ("id", "tool_call_id")
_NAMED_BY_THE_USER = ("arguments", "properties")
"""Objects whose keys are texts of the conversation too."""

_CALLS = ("tool_calls", "function_call")


class Said(NamedTuple):
    """A text in a conversation.

    message: its index, or -1 for a variable. field: of the message, or the variable's name.
    """

    message: int
    field: str
    text: str
    is_name: bool = False


class Audit:
    """Checks the conversations of one file against a template, and collects the warnings.

    refuses: whether an answer of which nothing remains is an error; otherwise it is a warning too.
    """

    def __init__(self, template: ChatTemplate, refuses: bool = True):
        self._refuses = refuses
        self._template = template
        self._variables = template.variables()
        self._sources = "\n".join(template.sources.values())
        self._probe = functools.lru_cache(MAX_SHAPES)(self._render_probe)
        self._unnamed_calls = 0
        self._counts = Counter[str]()
        self._first_lines: dict[str, int] = {}

    def spelled(self, line: Line) -> Line:
        """Return the line with its tool calls spelled so that the template writes most of them."""
        if not any(message.get("tool_calls") for message in line.messages):
            return line
        best = line
        fewest = None
        for spelling in _spellings(line):
            lost = self._lost_in_probe(*_marked(spelling))
            if lost is None:
                continue
            count = sum(said.field == "tool_calls" for said in lost)
            if count == 0:
                return spelling
            if fewest is None or count < fewest:
                best = spelling
                fewest = count
        return best

    def check(self, number: int, line: Line, rendered: str) -> None:
        """Count what line `number` says and its text lacks.

        Raises: UsageError if nothing remains of an answer with calls.
        """
        shape, texts = _marked(line)
        lost = {
            *(self._lost_in_probe(shape, texts) or ()),
            *(said for said in texts if not _appears(said.text, rendered)),
        }
        with_calls = {
            said.message for said in texts if said.field == "tool_calls" and said not in lost
        }
        if names := {
            said
            for said in lost
            if said.field == "tool_calls" and said.is_name and said.message in with_calls
        }:
            self._unnamed_calls += 1
            lost -= names
        problems = {
            f"{self._template.origin} leaves out {_describe(said, line)}, or a part of it"
            for said in lost
        }
        problems |= {
            f"{self._template.origin} does not use {name}" for name in self._unused_switches(line)
        }
        problems |= {f"the field {short_repr(name)} is not used" for name in line.unused}
        if line.messages[-1]["role"] != "assistant":
            problems.add("the messages after the last answer are left out")
        for index, message in enumerate(line.messages):
            if (
                self._refuses
                and chat.is_learned(message)
                and any(message.get(name) for name in _CALLS)
            ):
                said = {
                    said
                    for said in texts
                    if said.message == index and said.field in ("content", *_CALLS)
                }
                if said <= lost:
                    raise UsageError(
                        f"expected a template that writes the tool calls of message {index + 1}, "
                        f"but {self._template.origin} makes an empty answer of them; write the "
                        "calls as the message's content, or give another template"
                    )
        for problem in sorted(problems):
            self._counts[problem] += 1
            self._first_lines.setdefault(problem, number)

    def notes(self) -> list[str]:
        """Say if calls are written without the function's name.

        That is no warning, since it suits a model of one tool.
        """
        if not self._unnamed_calls:
            return []
        lines = counted(self._unnamed_calls, "line")
        return [
            f"{self._template.origin} writes the arguments of tool_calls, but leaves out the "
            f"function's name ({lines})"
        ]

    def warnings(self) -> list[str]:
        """Return a sentence for each thing that did not reach the model."""
        undefined = sorted(
            name
            for name in self._variables
            if name.endswith("_token") and name not in self._template.special
        )
        lines = [
            f"{self._template.origin} uses {name}, which is empty, since {chat.CONFIG_FILE} does "
            "not define it"
            for name in undefined
        ]
        # the gravest first
        problems = sorted(self._counts, key=lambda problem: problem.startswith("the field"))
        for problem in problems[:MAX_WARNINGS]:
            lines.append(
                f"{problem} ({counted(self._counts[problem], 'line')}, the first is line "
                f"{self._first_lines[problem]:,})"
            )
        if problems[MAX_WARNINGS:]:
            lines.append(
                f"{counted(len(problems) - MAX_WARNINGS, 'more field')} did not reach the model"
            )
        return lines

    def _unused_switches(self, line: Line) -> Iterator[str]:
        """Yield the values that are not meant to be written, such as enable_thinking, if the
        template does not name them.
        """
        for name, value in line.variables.items():
            if (
                name not in ("tools", "documents")
                and name not in self._variables
                and value not in (None, "", [], {})
            ):
                yield f"{short_repr(name)} of chat_template_kwargs"
        for message in line.messages:
            for name, value in message.items():
                if isinstance(value, bool) and name not in _STRUCTURE and name not in self._sources:
                    yield f"{short_repr(name)} of {message['role']} messages"

    def _lost_in_probe(self, shape: str, texts: list[Said]) -> list[Said] | None:
        """Return the texts whose markers the template does not write; None if it refuses the
        markers.
        """
        missing = self._probe(shape)
        return None if missing is None else [texts[index] for index in missing]

    def _render_probe(self, shape: str) -> list[int] | None:
        messages, variables, markers = json.loads(shape)
        try:
            rendered = self._template.render(messages, **variables).lower()
        except UsageError:
            return None
        # arguments that are printed as a dict of Python's are no JSON
        rendered = rendered.replace("{'zk", "")
        return [index for index, marker in enumerate(markers) if marker not in rendered]


def _marked(line: Line) -> tuple[str, list[Said]]:
    """Return the line's shape, which is JSON of the line with markers in place of its texts, and
    these texts.
    """
    texts: list[Said] = []
    markers: list[str] = []
    ids: dict[str, str] = {}

    def mark(place: tuple[int, str], text: str, form: str = "zq{}qz", is_name: bool = False) -> str:
        texts.append(Said(*place, text, is_name))
        markers.append(form.format(len(markers)))
        return markers[-1]

    def visit(place: tuple[int, str], key: str, value: Any) -> Any:
        if isinstance(value, dict):
            if key in _NAMED_BY_THE_USER:
                form = "zk{}kz" if key == "arguments" else "zq{}qz"
                return {
                    mark(place, name, form): visit(place, "", part) for name, part in value.items()
                }
            return {name: visit(place, name, part) for name, part in value.items()}
        if key in _STRUCTURE or value is None or isinstance(value, bool):
            return value
        if isinstance(value, list):
            return [visit(place, "", part) for part in value]
        if key in _IDS:
            # Mistral's templates demand nine characters
            return ids.setdefault(str(value), f"{len(ids):09}")
        if key == "arguments":  # its quotes show whether the template quotes it once more
            return mark(place, str(value), '{{"zq{}qz": 1}}')
        return mark(place, str(value), is_name=key == "name") if str(value).strip() else value

    messages = []
    for index, message in enumerate(line.messages):
        kept = ("name",) if message["role"] == "tool" else ()  # it repeats the name in the call
        messages.append(
            {
                name: value if name in kept else visit((index, name), name, value)
                for name, value in message.items()
            }
        )
    variables = line.variables | {
        name: visit((-1, name), name, line.variables.get(name)) for name in ("tools", "documents")
    }
    return json.dumps([messages, variables, markers]), texts


def _appears(text: str, rendered: str) -> bool:
    """Return whether a rendering has a text, or at least its words: templates trim, indent and
    escape.
    """
    if text.strip() in rendered:
        return True
    folded = rendered.casefold()
    words = set(re.findall(r"\w+", text.casefold())) - set(re.findall(r"\w+", folded))
    escaped = {
        word.casefold(): json.dumps(word)[1:-1].casefold() for word in re.findall(r"\w+", text)
    }
    return all(word in folded or escaped.get(word, word) in folded for word in words)


def _describe(said: Said, line: Line) -> str:
    if said.message < 0:
        return f"the field {said.field}"
    return f"{short_repr(said.field)} of {line.messages[said.message]['role']} messages"


def _spellings(line: Line) -> Iterator[Line]:
    """Yield the equivalents of a line, the usual first: arguments as objects or texts, a missing
    content as "" or null.
    """
    for empty in ("", None):
        for spell in (_as_object, _as_text):
            yield line._replace(
                messages=[_respelled(message, spell, empty) for message in line.messages]
            )


def _respelled(message: Fields, spell: Callable[[Any], Any], empty: str | None) -> Fields:
    def respell(call: Any) -> Any:
        if not isinstance(call, dict):
            return call
        if "function" in call:
            return call | {"function": respell(call["function"])}
        return call | {"arguments": spell(call["arguments"])} if "arguments" in call else call

    calls = message.get("tool_calls")
    if not calls or not isinstance(calls, list):
        return message
    return message | {
        "content": message["content"] or empty,
        "tool_calls": [respell(call) for call in calls],
    }


def _as_object(arguments: Any) -> Any:
    if isinstance(arguments, str):
        with contextlib.suppress(ValueError, RecursionError):
            return json.loads(arguments or "{}")
    return arguments


def _as_text(arguments: Any) -> str:
    return arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
