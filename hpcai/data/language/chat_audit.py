"""Finds what a chat template drops from a conversation, and how it expects tool calls spelled.

Two checks complement each other. A probe renders the conversation with a marker in place of each
text, since a short text may appear by chance; conversations of one shape share their probe. And the
words of each text are sought in the real rendering, since a template may drop a part of a text.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import math
import re
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from hpcai.common.text import counted, short_repr
from hpcai.data.language import chat
from hpcai.data.language.chat import ChatTemplate
from hpcai.data.language.chat_lines import Fields, Line
from hpcai.errors import UsageError

MAX_SHAPES = 1024
"""The number of probes whose results are kept."""

MAX_WARNINGS = 12

_STRUCTURE = ("role", "weight", "type", "required", "index")
"""Fields that steer a template, and that it need not write."""

_IDS = ("id", "tool_call_id")
_USER_KEYED_FIELDS = ("arguments", "properties")
"""Objects whose keys are texts of the conversation too."""

_CALLS = ("tool_calls", "function_call")


_TEMPLATE = "the template"
"""Stands for the template's origin in findings, which stay valid when its file moves."""


class AuditFindings(NamedTuple):
    """What an audit has counted in some lines.

    Attributes:
        unnamed_calls: the lines whose calls are written without the function's name.
        counts, first_lines: for each problem, its number of lines and the first of them.
    """

    unnamed_calls: int
    counts: dict[str, int]
    first_lines: dict[str, int]


class TextSpan(NamedTuple):
    """A text in a conversation.

    Attributes:
        message: its message's index, or -1 for a variable.
        field: the message's field, or the variable's name.
        text: the text itself.
        is_name: whether it is the value of a key "name".
    """

    message: int
    field: str
    text: str
    is_name: bool = False


class Audit:
    """Checks the conversations of one file against a template, and collects the warnings.

    strict: whether an answer of which nothing remains is an error; otherwise it is a warning too.
    """

    def __init__(self, template: ChatTemplate, strict: bool = True):
        self._strict = strict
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
        fewest_lost = math.inf
        # A missing content is "" or null, and arguments are objects or texts; the usual way first.
        for empty, spell in itertools.product(("", None), (_as_object, _as_text)):
            messages = [_respell_calls(message, spell, empty) for message in line.messages]
            spelling = line._replace(messages=messages)
            lost = self._lost_in_probe(*_replace_with_markers(spelling))
            if lost is None:
                continue
            lost_count = sum(span.field == "tool_calls" for span in lost)
            if lost_count == 0:
                return spelling
            if lost_count < fewest_lost:
                best = spelling
                fewest_lost = lost_count
        return best

    def check(self, number: int, line: Line, rendered: str) -> None:
        """Count what a line has and its rendering lacks.

        Raises: UsageError if nothing remains of an answer with tool calls.
        """
        shape, texts = _replace_with_markers(line)
        lost = set(self._lost_in_probe(shape, texts) or ())
        lost.update(span for span in texts if not _appears(span.text, rendered))

        # A call that is written, but without its function's name, only gets a note.
        calls = [span for span in texts if span.field == "tool_calls"]
        with_written_calls = {span.message for span in calls if span not in lost}
        lost_names = {
            span
            for span in calls
            if span in lost and span.is_name and span.message in with_written_calls
        }
        if lost_names:
            self._unnamed_calls += 1
            lost -= lost_names

        problems = {
            f"{_TEMPLATE} leaves out {_describe(span, line)}, or a part of it" for span in lost
        }
        problems |= {f"{_TEMPLATE} does not use {name}" for name in self._unused_switches(line)}
        problems |= {f"the field {short_repr(name)} is not used" for name in line.unused}
        if line.messages[-1]["role"] != "assistant":
            problems.add("the messages after the last answer are left out")
        if self._strict:
            self._require_calls_written(line, texts, lost)
        for problem in sorted(problems):
            self._counts[problem] += 1
            self._first_lines.setdefault(problem, number)

    def take_findings(self) -> AuditFindings:
        """Return what was counted, and count from zero again."""
        findings = AuditFindings(self._unnamed_calls, self._counts, self._first_lines)
        self._unnamed_calls = 0
        self._counts = Counter()
        self._first_lines = {}
        return findings

    def add_findings(self, later: AuditFindings) -> None:
        """Count another audit's findings in the lines that come next."""
        self._unnamed_calls += later.unnamed_calls
        self._counts.update(later.counts)
        for problem, number in later.first_lines.items():
            self._first_lines.setdefault(problem, number)

    def _require_calls_written(
        self, line: Line, texts: list[TextSpan], lost: set[TextSpan]
    ) -> None:
        """Raise UsageError if all texts of an answer with tool calls are lost."""
        for index, message in enumerate(line.messages):
            has_calls = any(message.get(name) for name in _CALLS)
            if not has_calls or not chat.is_learned(message):
                continue
            answer = {
                span
                for span in texts
                if span.message == index and span.field in ("content", *_CALLS)
            }
            if answer <= lost:
                raise UsageError(
                    f"expected a template that writes the tool calls of message {index + 1}, "
                    f"but {self._template.origin} makes an empty answer of them; write the "
                    "calls as the message's content, or give another template"
                )

    def notes(self) -> list[str]:
        """Return a note if calls are written without the function's name.

        That is not a warning, since it suits a model of one tool.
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
        # Unused fields come last, as they matter least.
        problems = sorted(self._counts, key=lambda problem: problem.startswith("the field"))
        for problem in problems[:MAX_WARNINGS]:
            sentence = problem
            if problem.startswith(_TEMPLATE):
                sentence = self._template.origin + problem.removeprefix(_TEMPLATE)
            lines.append(
                f"{sentence} ({counted(self._counts[problem], 'line')}, the first is line "
                f"{self._first_lines[problem]:,})"
            )
        if problems[MAX_WARNINGS:]:
            lines.append(
                f"{counted(len(problems) - MAX_WARNINGS, 'more field')} did not reach the model"
            )
        return lines

    def _unused_switches(self, line: Line) -> Iterator[str]:
        """Yield the switches, such as enable_thinking, that the template never mentions."""
        for name, value in line.variables.items():
            is_read = name in ("tools", "documents") or name in self._variables
            if not is_read and value not in (None, "", [], {}):
                yield f"{short_repr(name)} of chat_template_kwargs"
        for message in line.messages:
            for name, value in message.items():
                if isinstance(value, bool) and name not in _STRUCTURE and name not in self._sources:
                    yield f"{short_repr(name)} of {message['role']} messages"

    def _lost_in_probe(self, shape: str, texts: list[TextSpan]) -> list[TextSpan] | None:
        """Return the texts whose markers the template drops; None if it rejects the markers."""
        missing = self._probe(shape)
        return None if missing is None else [texts[index] for index in missing]

    def _render_probe(self, shape: str) -> list[int] | None:
        """Render a shape (see `_replace_with_markers`), and return the lost markers' indices.

        Return None if the template refuses it.
        """
        messages, variables, markers = json.loads(shape)
        try:
            rendered = self._template.render(messages, **variables).lower()
        except UsageError:
            return None
        # Arguments that are printed as a Python dict are not JSON, and so count as lost.
        rendered = rendered.replace("{'zk", "")
        return [index for index, marker in enumerate(markers) if marker not in rendered]


def _replace_with_markers(line: Line) -> tuple[str, list[TextSpan]]:
    """Replace a line's texts by markers. Return that line as JSON (its shape), and the texts."""
    texts: list[TextSpan] = []
    markers: list[str] = []
    ids: dict[str, str] = {}

    def mark(place: tuple[int, str], text: str, form: str = "zq{}qz", is_name: bool = False) -> str:
        """Record a text at (message index, field), and return its new, unique marker."""
        texts.append(TextSpan(*place, text, is_name))
        markers.append(form.format(len(markers)))
        return markers[-1]

    def visit(place: tuple[int, str], key: str, value: Any) -> Any:
        """Return the value of a key with markers for its texts, and with its structure kept."""
        if isinstance(value, dict):
            if key in _USER_KEYED_FIELDS:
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
        if not str(value).strip():
            return value
        return mark(place, str(value), is_name=key == "name")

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
    """Return whether a rendering has a text, or at least its words, as templates reformat."""
    if text.strip() in rendered:
        return True
    folded = rendered.casefold()
    words = set(re.findall(r"\w+", text.casefold())) - set(re.findall(r"\w+", folded))
    escaped = {
        word.casefold(): json.dumps(word)[1:-1].casefold() for word in re.findall(r"\w+", text)
    }
    return all(word in folded or escaped.get(word, word) in folded for word in words)


def _describe(span: TextSpan, line: Line) -> str:
    if span.message < 0:
        return f"the field {span.field}"
    return f"{short_repr(span.field)} of {line.messages[span.message]['role']} messages"


def _respell_calls(message: Fields, spell: Callable[[Any], Any], empty: str | None) -> Fields:
    """Return the message with `spell` applied to the arguments of each tool call."""

    def respell(call: Any) -> Any:
        if not isinstance(call, dict):
            return call
        if "function" in call:
            return call | {"function": respell(call["function"])}
        if "arguments" in call:
            return call | {"arguments": spell(call["arguments"])}
        return call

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
