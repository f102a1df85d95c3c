"""Conversations as a data set (--data chat:FILE), packed into windows, with targets in answers.

A window holds complete conversations. The target of a conversation's last token is END, which tells
the model where the next conversation begins, so that no conversation attends to another.
"""

from __future__ import annotations

import bisect
import dataclasses
import functools
import heapq
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hpcai.common import progress
from hpcai.common.packing import END, IGNORED
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset, hold_out
from hpcai.data.language import chat_lines
from hpcai.data.language.chat import ChatTemplate
from hpcai.data.language.chat_audit import Audit, AuditFindings
from hpcai.data.language.text import BYTES, TextChunk, TokenizingPlan, Tokens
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
    verbatim: bool = False,
) -> Dataset:
    """Return the conversations of a file of JSON lines, which may be compressed, as a data set.

    Everything in a line either reaches its text, or is named in the data set's warnings.

    Args:
        verbatim: take the messages as they are: the answers in a prompt are learned, and tool
            calls keep their spelling. Of the variables only `tools` then reaches the template.

    Raises: DataError, which names the line, for a line that is not a conversation with an answer.
    """
    return plan(path, context, tokens, template, validation, verbatim).run()


def plan(
    path: Path,
    context: int,
    tokens: Tokens,
    template: ChatTemplate | None,
    validation: Validation | None,
    verbatim: bool,
    test_fraction: float | None = None,
) -> TokenizingPlan:
    """Read a file, and return the remaining steps of `load`."""
    template = template or plain_template()
    audit = Audit(template)
    return TokenizingPlan(
        chat_lines.read_chunks(path),
        tokens,
        _ChunkTokenizer(path, context, template, verbatim),
        settings=("chat", context, template.identity(), verbatim),
        assemble=functools.partial(
            _assemble, path, context, tokens, validation, test_fraction, audit
        ),
    )


def _assemble(
    path: Path,
    context: int,
    tokens: Tokens,
    validation: Validation | None,
    test_fraction: float | None,
    audit: Audit,
    results: list[bytes],
) -> Dataset:
    """Split and pack the conversations of all chunks. Raises: DataError for too few."""
    conversations: list[Conversation] = []
    truncated = dropped = 0
    for chunk in map(_TokenizedChunk.from_bytes, results):
        progress.advance()
        conversations += chunk.conversations()
        truncated += chunk.truncated
        dropped += chunk.dropped
        audit.add_findings(chunk.findings)
    if len(conversations) < 2:
        fitting = f" whose answer begins within --context {context}" if dropped else ""
        raise DataError(
            f"{path}: expected at least 2 conversations{fitting}, got {len(conversations)}"
        )

    def pack(index: Array) -> tuple[Array, Array]:
        return pack_conversations([conversations[i] for i in index], context)

    test_fraction = test_fraction or min(TEST_FRACTION, MAX_TESTED / len(conversations))
    train, test = hold_out(len(conversations), test_fraction)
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


class _TokenizedChunk(NamedTuple):
    """The conversations of a chunk, each up to its last answer token within the context.

    Attributes:
        tokens, is_answer: (n,) i32 and bool, of one conversation after the other.
        lengths: the tokens of each conversation.
        truncated: how many of them were cut short.
        dropped: how many lines were left out, since no answer begins within the context.
        findings: of the audit of all lines.
    """

    tokens: Array
    is_answer: Array
    lengths: list[int]
    truncated: int
    dropped: int
    findings: AuditFindings

    def to_bytes(self) -> bytes:
        """Return a line of JSON, and then the arrays. A stored pickle could run code."""
        head = json.dumps([self.lengths, self.truncated, self.dropped, self.findings])
        return f"{head}\n".encode() + self.tokens.tobytes() + np.packbits(self.is_answer).tobytes()

    @classmethod
    def from_bytes(cls, raw: bytes) -> _TokenizedChunk:
        """Undo `to_bytes`."""
        start = raw.index(b"\n") + 1
        lengths, truncated, dropped, findings = json.loads(raw[:start])
        tokens = np.frombuffer(raw, np.int32, sum(lengths), start)
        bits = np.frombuffer(raw, np.uint8, offset=start + tokens.nbytes)
        is_answer = np.unpackbits(bits, count=len(tokens)).view(bool)
        return cls(tokens, is_answer, lengths, truncated, dropped, AuditFindings(*findings))

    def conversations(self) -> Iterator[Conversation]:
        """Yield each conversation with its targets."""
        targets = np.roll(np.where(self.is_answer, self.tokens, IGNORED), -1)
        start = 0
        for length in self.lengths:
            stop = start + length
            targets[stop - 1] = END
            yield Conversation(self.tokens[start:stop], targets[start:stop])
            start = stop


@dataclasses.dataclass
class _ChunkTokenizer:
    """Renders, audits and tokenizes the chunks of a file. It can be pickled until it is called."""

    path: Path
    context: int
    template: ChatTemplate
    verbatim: bool

    @functools.cached_property
    def _audit(self) -> Audit:
        return Audit(self.template, strict=not self.verbatim)

    def __call__(self, tokens: Tokens, chunk: TextChunk) -> bytes:
        """Return the bytes of a `_TokenizedChunk`. Raises: DataError."""
        kept = [np.zeros(0, np.int32)]
        masks = [np.zeros(0, bool)]
        lengths = []
        truncated = dropped = 0
        for number, line in chat_lines.parse(self.path, chunk, self.verbatim):
            encoded, is_answer = self._tokenize_line(tokens, number, line)
            answer_positions = np.flatnonzero(is_answer[1:]) + 1
            if not len(answer_positions) or answer_positions[0] >= self.context:
                dropped += 1
                continue
            if answer_positions[-1] >= self.context:
                truncated += 1
            length = int(answer_positions[answer_positions < self.context][-1]) + 1
            kept.append(encoded[:length].astype(np.int32))
            masks.append(is_answer[:length])
            lengths.append(length)
        findings = self._audit.take_findings()
        return _TokenizedChunk(
            np.concatenate(kept), np.concatenate(masks), lengths, truncated, dropped, findings
        ).to_bytes()

    def _tokenize_line(
        self, tokens: Tokens, number: int, stored: chat_lines.Line
    ) -> tuple[Array, Array]:
        """Return a line's tokens, and the mask of its answers. Raises: DataError."""
        try:
            line = stored if self.verbatim else self._audit.spelled(stored)
            text = self.template.render(line.messages, **line.variables)
            self._audit.check(number, line, text)
            return self.template.masked(tokens, text, line.messages, self.context, line.variables)
        except UsageError as error:
            raise DataError(f"{self.path}, line {number:,}: {error}") from None
        except RecursionError:
            raise DataError(
                f"{self.path}, line {number:,}: expected a conversation, got JSON that is nested "
                "too deeply"
            ) from None


def pack_conversations(conversations: Sequence[Conversation], context: int) -> tuple[Array, Array]:
    """Return tokens and targets, both (windows, context) i32.

    The rest of a window has the token 0 and IGNORED targets.

    The conversations go, in their order, each into the fullest window that has room. Sorting them
    by length would fill windows a little better, but a batch would then have only short
    conversations, or only long ones.
    """
    starts = list(_best_fit((len(tokens) for tokens, _ in conversations), context))
    num_windows = max(starts, default=-1) // context + 1
    x = np.zeros(num_windows * context, np.int32)
    y = np.empty_like(x)
    for start, (tokens, targets) in zip(starts, conversations, strict=True):
        progress.advance()
        if start % context == 0:
            y[start : start + context] = IGNORED
        x[start : start + len(tokens)] = tokens
        y[start : start + len(tokens)] = targets
    return x.reshape(-1, context), y.reshape(-1, context)


def _best_fit(lengths: Iterable[int], context: int) -> Iterator[int]:
    """Yield where each conversation starts, as window * context + position.

    Of equally full windows it takes the first. Windows are grouped by their room, since one sorted
    list of them all would take quadratic time.
    """
    num_windows = 0
    windows = defaultdict[int, list[int]](list)  # a heap for each room
    rooms: list[int] = []  # the numbers of free tokens that some window has, sorted
    for length in lengths:
        progress.advance()
        best = bisect.bisect_left(rooms, length)
        if best < len(rooms):
            room = rooms[best]
            window = heapq.heappop(windows[room])
            if not windows[room]:
                del rooms[best]
        else:
            room = context
            window = num_windows
            num_windows += 1
        yield (window + 1) * context - room
        room -= length
        if not windows[room]:
            bisect.insort(rooms, room)
        heapq.heappush(windows[room], window)
