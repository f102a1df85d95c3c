"""The forms of a line in a file of conversations.

Each becomes messages and variables for a chat template.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.common import progress
from hpcai.common.text import name_list, short_repr
from hpcai.data.language import chat, text
from hpcai.errors import DataError

MAX_LINE_BYTES = 1 << 24

CHUNK_BYTES = 1 << 16
"""A chunk ends with the line that reaches beyond this many bytes."""

ROLES = {
    "system": "system",
    "user": "user",
    "assistant": "assistant",
    "tool": "tool",
    "developer": "system",
    "human": "user",
    "gpt": "assistant",
}
"""The roles that a file may name, with their names in templates."""

PAIRS = (
    ("prompt", "completion"),
    ("prompt", "response"),
    ("question", "answer"),
    ("instruction", "output"),
    ("instruction", "response"),
)
"""The fields of a line with one question and its answer."""

RESERVED_VARIABLES = ("self", "tokens", "messages", "limit", "add_generation_prompt")
"""Names that `chat_template_kwargs` may not have."""

EXAMPLE = (
    '{"messages": [{"role": "user", "content": "..."}, {"role": "assistant", "content": "..."}]}'
)

Fields = dict[str, Any]


class Line(NamedTuple):
    """A conversation.

    Attributes:
        messages: each has a known role, and a text as its content.
        variables: for the template: tools, documents, and the line's `chat_template_kwargs`.
        unused: the names of the line's other fields.
    """

    messages: list[Fields]
    variables: Fields
    unused: tuple[str, ...] = ()


def read_chunks(path: Path) -> list[text.TextChunk]:
    """Return a file in chunks of whole lines. Raises: DataError."""
    raw = text.read_bytes(path).removeprefix(codecs.BOM_UTF8)
    if re.match(rb"\s*\[", raw):
        raise DataError(
            f"{path}: expected a JSON object on each line, got a JSON list; convert it: jq -c "
            f"'.[]' {path}"
        )
    content = np.frombuffer(raw, np.uint8)
    chunks = []
    start = 0
    first_line = 1
    while start < len(raw):
        progress.advance()
        stop = raw.find(b"\n", start + CHUNK_BYTES) + 1 or len(raw)
        chunks.append(text.TextChunk(content[start:stop], first_line))
        first_line += int(np.count_nonzero(content[start:stop] == ord("\n")))
        start = stop
    return chunks


def parse(path: Path, chunk: text.TextChunk, verbatim: bool) -> Iterator[tuple[int, Line]]:
    """Yield each conversation of a file's chunk with the number of its line.

    verbatim: see `conversations.load`.
    Raises: DataError.
    """
    for number, line in enumerate(chunk.content.tobytes().split(b"\n"), chunk.first_line):
        progress.advance()
        if not line.strip():
            continue
        try:
            yield number, _parse_conversation(_parse_json(line), verbatim)
        except DataError as error:
            raise DataError(f"{path}, line {number:,}: {error}") from None


def _parse_json(line: bytes) -> Any:
    """Return the JSON value of a line. Raises: DataError if it is too long or invalid."""
    if len(line) > MAX_LINE_BYTES:
        raise DataError(f"expected at most {MAX_LINE_BYTES:,} bytes, got {len(line):,}")
    try:
        return json.loads(line.decode())
    except (ValueError, RecursionError) as error:
        problem = str(error)
        if isinstance(error, json.JSONDecodeError):
            problem = f"{error.msg} at character {error.pos + 1}"
        raise DataError(
            f"expected JSON in UTF-8 such as {EXAMPLE}, got an error: {problem}"
        ) from None


def _parse_conversation(record: Any, verbatim: bool) -> Line:
    """Return a line's conversation.

    Each helper removes from `fields` what it uses, so that the rest can be named.
    """
    fields = dict(record) if isinstance(record, dict) else {}
    popped = _pop_messages(fields)
    if popped is None:
        got = f"the fields {name_list(list(fields))}" if fields else short_repr(record)
        raise DataError(
            f'expected {EXAMPLE} or {{"prompt": "...", "completion": "..."}}, got {got}'
        )
    prompt, rest = popped
    if not _begins_with_system(prompt + rest):
        earlier = _pop_earlier_messages(fields)
        if prompt:
            prompt = earlier + prompt
        else:
            rest = earlier + rest
    messages = [_parse_message(message) for message in prompt + rest]
    for message in messages[: len(prompt)]:
        if message["role"] == "assistant" and message.get("weight") is None and not verbatim:
            message["weight"] = 0
    if not any(chat.is_learned(message) for message in messages[1:]):
        raise DataError(
            "expected a question and then a message with the role assistant, got no such answer"
        )

    variables = {"tools": _pop_list(fields, "tools")}
    if not verbatim:
        variables["documents"] = _pop_list(fields, "documents")
        variables |= _pop_template_arguments(fields)
    # some data sets repeat the first question in a field
    contents = [message["content"] for message in messages]
    unused = tuple(
        name for name, value in fields.items() if value not in (None, "", [], {}, *contents)
    )
    return Line(messages, variables, unused)


def _pop_messages(fields: Fields) -> tuple[list[Any], list[Any]] | None:
    """Pop the messages from a line's fields; None for an unknown form.

    Returns: the messages of a prompt, whose answers are not learned, and the other messages.
    """
    name = "messages" if "messages" in fields else "conversations"
    if isinstance(fields.get(name), list):
        return [], fields.pop(name)
    for question, answer in PAIRS:
        if not isinstance(fields.get(question), str | list) or answer not in fields:
            continue
        prompt = fields.pop(question)
        completion = fields.pop(answer)
        if not isinstance(completion, list):
            completion = [{"role": "assistant", "content": completion}]
        if isinstance(prompt, list):
            return prompt, completion
        extras = [
            fields.pop(name)
            for name in ("input", "context")
            if isinstance(fields.get(name), str) and fields[name]
        ]
        return [], [{"role": "user", "content": "\n\n".join([prompt, *extras])}, *completion]
    return None


def _begins_with_system(messages: list[Any]) -> bool:
    first = messages[0] if messages and isinstance(messages[0], dict) else {}
    return first.get("role", first.get("from")) in ("system", "developer")


def _pop_earlier_messages(fields: Fields) -> list[Fields]:
    """Return the messages in the fields `system` and `history`."""
    history = fields.pop("history", None) or []
    are_pairs = isinstance(history, list) and all(
        isinstance(pair, list) and len(pair) == 2 for pair in history
    )
    if not are_pairs:
        raise DataError(
            f"expected pairs of a question and its answer as history, got {short_repr(history)}"
        )
    messages = []
    if system := fields.pop("system", None):
        messages.append({"role": "system", "content": system})
    for question, answer in history:
        messages += [
            {"role": "user", "content": question},
            {"role": "assistant", "content": answer},
        ]
    return messages


def _pop_list(fields: Fields, name: str) -> list[Any] | None:
    """Remove and return a field that is a list; None if it is absent or empty."""
    value = fields.pop(name, None) or None
    if not isinstance(value, list | None):
        raise DataError(f"expected a list as {name}, got {short_repr(value)}")
    return value


def _pop_template_arguments(fields: Fields) -> Fields:
    """Remove and return chat_template_kwargs. Raises: DataError if it sets a reserved name."""
    arguments = fields.pop("chat_template_kwargs", None) or {}
    if not isinstance(arguments, dict):
        raise DataError(f"expected an object as chat_template_kwargs, got {short_repr(arguments)}")
    for name in (*RESERVED_VARIABLES, "tools", "documents"):
        if name in arguments:
            raise DataError(
                f"expected chat_template_kwargs without {name}, which cannot be set there"
            )
    return arguments


def _parse_message(message: Any) -> Fields:
    """Return a message with a known role and a text."""
    if not isinstance(message, dict):
        raise DataError(f"expected a message with role and content, got {short_repr(message)}")
    fields = dict(message)
    role = fields["role"] if "role" in fields else fields.pop("from", None)
    content = fields["content"] if "content" in fields else fields.pop("value", None)
    if not isinstance(role, str) or role not in ROLES:
        raise DataError(
            f"expected the role system, user, assistant or tool, got {short_repr(role)}"
        )
    if isinstance(content, list):
        content = "\n".join(map(_text_of_part, content))  # as the server joins them
    if not isinstance(content, str) and not (content is None and fields.get("tool_calls")):
        raise DataError(f"expected a text as the content of a message, got {short_repr(content)}")
    if fields.get("weight") not in (None, 0, 1):
        raise DataError(f"expected the weight 0 or 1, got {short_repr(fields['weight'])}")
    return fields | {"role": ROLES[role], "content": content or ""}


def _text_of_part(part: Any) -> str:
    is_text_part = isinstance(part, dict) and part.get("type") == "text"
    if not is_text_part or not isinstance(part.get("text"), str):
        raise DataError(
            'expected parts of content such as {"type": "text", "text": "..."}, got '
            f"{short_repr(part)}"
        )
    return str(part["text"])
