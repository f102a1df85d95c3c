"""Conversations as a data set (--data chat:FILE), packed into windows, with targets in answers.

A window holds complete conversations. The target of a conversation's last token is END, which tells
the model where the next conversation begins, so that no conversation attends to another.
"""

from __future__ import annotations

import bisect
import json
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hpcai.core.packing import END, IGNORED
from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.data.dataset import Dataset, hold_out
from hpcai.data.language import chat_lines
from hpcai.data.language.chat import ChatTemplate
from hpcai.data.language.chat_audit import Audit
from hpcai.data.language.text import BYTES, Tokens
from hpcai.data.validation import Validation, validation_split
from hpcai.errors import DataError, UsageError

TEST_FRACTION = 0.1
"""The fraction of the conversations that is for testing."""

MAX_TESTED = 500
"""The maximum number of conversations for testing."""

TOO_LONG = "longer than --context"
"""These words are in each warning that conversations do not fit."""


class Conversation(NamedTuple):
    """A tokenized conversation.

    Attributes:
        tokens: (n,) i32.
        targets: (n,) i32: the next token if the assistant writes it, else IGNORED. The last is END.
    """

    tokens: Array
    targets: Array


def plain_template(begin: str = "", end: str = "") -> ChatTemplate:
    """Return the chat template for a model that has none.

    A message begins on a new line: a blank before it would belong to its first token, and so to
    each answer.

    Args:
        begin: the text of the model's first token.
        end: the text of its end-of-text token.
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

    Everything in a line either reaches its text, or is named in the data set's warnings.

    Args:
        as_released: read the lines as old checkpoints expect: the answers in a prompt are learned,
            tool calls keep their spelling, and of the variables only `tools` reaches the template.

    Raises: DataError, which names the line, for a line that is not a conversation with an answer.
    """
    template = template or plain_template()
    audit = Audit(template, strict=not as_released)
    conversations, truncated, dropped = _tokenize(
        path, context, tokens, template, audit, as_released
    )
    if len(conversations) < 2:
        fitting = f" whose answer begins within --context {context}" if dropped else ""
        raise DataError(
            f"{path}: expected at least 2 conversations{fitting}, got {len(conversations)}"
        )

    def pack(index: Array) -> tuple[Array, Array]:
        return pack_conversations([conversations[i] for i in index], context)

    train, test = hold_out(len(conversations), min(TEST_FRACTION, MAX_TESTED / len(conversations)))
    x_validation = y_validation = None
    if validation is not None:
        kept, held = validation_split(len(train), validation)
        x_validation, y_validation = pack(train[held])
        train = train[kept]
    x, y = pack(train)
    x_test, y_test = pack(test)

    train_tokens = sum(len(conversations[i].tokens) for i in train)
    answer_tokens = np.count_nonzero(y >= 0)
    note = (
        f"{counted(len(train), 'conversation')} for training fill {counted(len(x), 'window')} of "
        f"{context} tokens to {train_tokens / x.size:.0%}; the loss counts the {answer_tokens:,} "
        f"tokens of answers; {len(test):,} more are for testing"
    )
    problems = {"cut short": truncated, "left out, since no answer begins there": dropped}
    warnings = tuple(
        f"{counted(count, 'conversation is', 'conversations are')} {TOO_LONG} {context} and {fate}"
        for fate, count in problems.items()
        if count
    )
    test_targets = y_test[y_test >= 0].tolist()
    token_bytes = (
        1.0 if tokens is BYTES else len(tokens.decode(test_targets).encode()) / len(test_targets)
    )
    return Dataset(
        path.stem,
        x,
        y,
        x_test,
        y_test,
        shape=(context,),
        classes=tokens.size,
        context=context,
        warnings=(*warnings, *audit.warnings()),
        notes=(note, *audit.notes()),
        x_validation=x_validation,
        y_validation=y_validation,
        bytes_a_token=token_bytes,
    )


def _tokenize(
    path: Path,
    context: int,
    tokens: Tokens,
    template: ChatTemplate,
    audit: Audit,
    as_released: bool,
) -> tuple[list[Conversation], int, int]:
    """Render and tokenize each line, up to its last answer token within the context.

    Returns: the conversations; how many of them were truncated; and how many lines were dropped,
        since no answer begins within the context.
    """
    conversations = []
    truncated = dropped = 0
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
        answer_positions = np.flatnonzero(is_answer[1:]) + 1
        if not len(answer_positions) or answer_positions[0] >= context:
            dropped += 1
            continue
        if answer_positions[-1] >= context:
            truncated += 1
        length = answer_positions[answer_positions < context][-1] + 1
        targets = np.append(np.where(is_answer, encoded, IGNORED)[1:length], END)
        conversations.append(
            Conversation(encoded[:length].astype(np.int32), targets.astype(np.int32))
        )
    return conversations, truncated, dropped


def pack_conversations(conversations: Sequence[Conversation], context: int) -> tuple[Array, Array]:
    """Return tokens and targets, both (windows, context) i32.

    The rest of a window has the token 0 and IGNORED targets.

    The conversations go, in their order, each into the fullest window that has room. Sorting them
    by length would fill windows a little better, but a batch would then have only short
    conversations, or only long ones.
    """
    num_windows = 0
    rooms: list[tuple[int, int]] = []  # (free tokens, window), sorted
    places = []
    for conversation in conversations:
        length = len(conversation.tokens)
        best = bisect.bisect_left(rooms, (length, 0))
        if best < len(rooms):
            free, window = rooms.pop(best)
        else:
            free = context
            window = num_windows
            num_windows += 1
        start = context - free
        places.append((window, slice(start, start + length)))
        bisect.insort(rooms, (free - length, window))
    x = np.zeros((num_windows, context), np.int32)
    y = np.full((num_windows, context), IGNORED, np.int32)
    for place, conversation in zip(places, conversations, strict=True):
        x[place], y[place] = conversation
    return x, y
