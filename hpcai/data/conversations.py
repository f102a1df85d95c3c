"""Conversations as a data set (--data chat:FILE): packed into windows, with a target only where the
assistant writes.

A window holds whole conversations. The target of a conversation's last token is END, which tells
the model where the next conversation begins, so that no conversation attends to another.
"""

from __future__ import annotations

import bisect
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.packing import END, IGNORED
from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.data import chat_lines
from hpcai.data.chat import ChatTemplate
from hpcai.data.chat_audit import Audit
from hpcai.data.dataset import Dataset, hold_out
from hpcai.data.text import BYTES, Tokens
from hpcai.data.validation import Validation, validation_split
from hpcai.errors import DataError, UsageError

TEST_FRACTION, MAX_TESTED = 0.1, 500
"""The part of the conversations that is for testing, and their largest number."""

TOO_LONG = "longer than --context"
"""These words are in each warning that conversations do not fit."""


class Conversation(NamedTuple):
    """tokens, targets: (n,) i32.

    A target is the next token if the assistant writes it, else IGNORED; the last target is END.
    """

    tokens: Array
    targets: Array


def plain_template(begin: str = "", end: str = "") -> ChatTemplate:
    """Return the chat template for a model that has none.

    begin, end: the texts of its first and its end-of-text token.

    A message begins on a new line: a blank before it would belong to its first token, and so to
    each answer.
    """
    return ChatTemplate(
        f"{{{{ {json.dumps(begin)} }}}}"
        "{% for message in messages %}{{ message.role | capitalize }}:\n{{ message.content }}"
        f"{{% if message.role == 'assistant' %}}{{{{ {json.dumps(end)} }}}}{{% endif %}}"
        "{{ '\\n' }}{% endfor %}{% if add_generation_prompt %}Assistant:\n{% endif %}"
    )


def load(
    path: Path,
    context: int,
    tokens: Tokens = BYTES,
    template: ChatTemplate | None = None,
    validation: Validation | None = None,
    as_released: bool = False,
) -> Dataset:
    """Return the conversations of a file of JSON lines, which may be compressed, as a data set.

    What a line says appears in its text, or the data set's warnings name it.
    as_released: read the lines as earlier versions did, for a run that one of them began: the
        answers in a prompt are learned, tool calls keep their spelling, and of the variables only
        `tools` reaches the template.
    Raises: DataError, which names the line, for a line that is no conversation with an answer.
    """
    template = template or plain_template()
    audit = Audit(template, refuses=not as_released)
    conversations: list[Conversation] = []
    cut = dropped = 0
    for number, stored in chat_lines.read(path, as_released):
        try:
            line = stored if as_released else audit.spelled(stored)
            text = template.render(line.messages, **line.variables)
            audit.check(number, line, text)
            encoded, is_answer = template.masked(
                tokens, text, line.messages, context, line.variables
            )
        except UsageError as error:
            raise DataError(f"{path}, line {number:,}: {error}") from None
        except RecursionError:
            raise DataError(
                f"{path}, line {number:,}: expected a conversation, got JSON that is nested too "
                "deeply"
            ) from None
        answers = np.flatnonzero(is_answer[1:]) + 1
        if not len(answers) or answers[0] >= context:
            dropped += 1
            continue
        cut += answers[-1] >= context
        length = answers[answers < context][-1] + 1
        targets = np.append(np.where(is_answer, encoded, IGNORED)[1:length], END)
        conversations.append(
            Conversation(encoded[:length].astype(np.int32), targets.astype(np.int32))
        )
    if len(conversations) < 2:
        fitting = f" whose answer begins within --context {context}" * bool(dropped)
        raise DataError(
            f"{path}: expected at least 2 conversations{fitting}, got {len(conversations)}"
        )

    train, test = hold_out(len(conversations), min(TEST_FRACTION, MAX_TESTED / len(conversations)))
    held: dict[str, Any] = {}
    if validation is not None:
        train, validating = (train[index] for index in validation_split(len(train), validation))
        held["x_validation"], held["y_validation"] = packed(
            [conversations[i] for i in validating], context
        )
    (x, y), (x_test, y_test) = (
        packed([conversations[i] for i in index], context) for index in (train, test)
    )
    filled = sum(len(conversations[i].tokens) for i in train)
    answered = np.count_nonzero(y >= 0)
    note = (
        f"{counted(len(train), 'conversation')} for training fill {counted(len(x), 'window')} of "
        f"{context} tokens to {filled / x.size:.0%}; the loss counts the {answered:,} tokens of "
        f"answers; {len(test):,} more are for testing"
    )
    problems = {"cut short": cut, "left out, since no answer begins there": dropped}
    warnings = tuple(
        f"{counted(count, 'conversation is', 'conversations are')} {TOO_LONG} {context} and {fate}"
        for fate, count in problems.items()
        if count
    )
    tested = y_test[y_test >= 0].tolist()
    token_bytes = 1.0 if tokens is BYTES else len(tokens.decode(tested).encode()) / len(tested)
    dataset = Dataset(
        path.stem,
        x,
        y,
        x_test,
        y_test,
        (context,),
        tokens.size,
        context=context,
        bytes_a_token=token_bytes,
    )
    return dataset._replace(
        notes=(note, *audit.notes()), warnings=(*warnings, *audit.warnings()), **held
    )


def packed(conversations: Sequence[Conversation], context: int) -> tuple[Array, Array]:
    """Return tokens and targets, both (windows, context) i32.

    The rest of a window has the token 0 and IGNORED targets.

    The conversations go, in their order, each into the fullest window that has room. Sorting them
    by length would fill windows a little better, but a batch would then have only short
    conversations, or only long ones.
    """
    windows, rooms = 0, list[tuple[int, int]]()  # (free tokens, window), sorted
    places = []
    for conversation in conversations:
        length = len(conversation.tokens)
        best = bisect.bisect_left(rooms, (length, 0))
        free, window = rooms.pop(best) if best < len(rooms) else (context, windows)
        windows = max(windows, window + 1)
        places.append((window, slice(context - free, context - free + length)))
        bisect.insort(rooms, (free - length, window))
    x = np.zeros((windows, context), np.int32)
    y = np.full((windows, context), IGNORED, np.int32)
    for place, conversation in zip(places, conversations, strict=True):
        x[place], y[place] = conversation
    return x, y
