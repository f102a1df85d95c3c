"""Continuous batching: a request waits, gets a slot and pages of the KV cache, and then adds tokens
to the batches.

A request is admitted when its prompt fits, and takes more pages as its text grows. If none is free,
the youngest running request is preempted: it gives up its pages, waits at the head of the queue,
and later computes its tokens again. Requests are admitted in their order and the cache holds a
whole context, so the oldest request is never preempted, and every request finishes.

Every rank schedules for itself from the same calls, so the ranks need not communicate about it.
Source: Kwon et al., "Efficient Memory Management for Large Language Model Serving with
    PagedAttention", arXiv:2309.06180.
"""

from __future__ import annotations

import copy
import itertools
from collections import deque
from collections.abc import Collection, Iterable
from typing import NamedTuple

import numpy as np

from hpcai.inference.decoder import TokenBatch
from hpcai.inference.grammar import JsonMatcher
from hpcai.inference.sampling import SamplingParams
from hpcai.ops.packed import PAGE

MAX_GUESSES = 16
SPECULATE_HELP = (
    "check up to this many tokens a step that are guessed from the text so far; at temperature 0; "
    "the text is the same"
)

NGRAMS = (4, 3, 2)
"""The lengths of the endings that a guess looks for in the earlier tokens."""


class Sequence:
    """A request in the engine.

    tokens: the prompt, then the output. computed: how many of them have been in a batch. generated:
    the length of the output.
    capacity: how many positions its pages have. top_logprobs: see GenerationRequest. matcher:
    constrains the output, if it is to be JSON.
    """

    def __init__(
        self,
        id: int,
        prompt: Iterable[int],
        max_tokens: int,
        params: SamplingParams,
        stop: Collection[tuple[int, ...]],
    ):
        self.id = id
        self.params = params
        self.stop = stop
        self.max_tokens = max_tokens
        self.tokens = list(prompt)
        self.computed = 0
        self.generated = 0
        self.slot = -1
        self.pages = list[int]()
        self.capacity = 0
        self.top_logprobs = 0
        self.matcher: JsonMatcher | None = None
        # the position after each n-gram's last occurrence
        self._followers, self._indexed = dict[tuple[int, ...], int](), 0

    @property
    def cache_length(self) -> int:
        """The most positions of the cache that the sequence needs.

        The last token needs none, as nothing follows it.
        """
        return len(self.tokens) - self.generated + self.max_tokens - 1

    def restarted(self) -> Sequence:
        """Return the same request with the same output so far, but with nothing in the cache.

        It is another object, so that the engine ignores the batches of this one that are still in
        the pipeline.
        """
        sequence = copy.copy(self)
        sequence.computed = 0
        sequence.slot = -1
        sequence.pages = []
        sequence.capacity = 0
        return sequence

    def guess(self, most: int) -> list[int]:
        """Return up to `most` likely next tokens: those that followed the sequence's last tokens
        before.

        Only for greedy text.

        Source: Saxena, "Prompt Lookup Decoding", 2023.
        """
        tokens = self.tokens
        most = min(most, self.max_tokens - self.generated - 1)
        if most < 1 or self.params.temperature or self.matcher:
            return []
        for end in range(self._indexed, len(tokens)):
            self._followers.update((tuple(tokens[end - n : end]), end) for n in NGRAMS if n <= end)
        self._indexed = len(tokens)
        start = next(
            (
                self._followers[ending]
                for n in NGRAMS
                if (ending := tuple(tokens[-n:])) in self._followers
            ),
            None,
        )
        return (
            []
            if start is None
            else list(itertools.islice(itertools.cycle(tokens[start : start + most]), most))
        )

    def append(self, token: int) -> str:
        """Add the next token.

        Return the finish reason: "stop", "length", "refused", or "" if the sequence continues.
        """
        self.tokens.append(token)
        self.generated += 1
        if self.matcher is not None:
            # first, since a schema that spells out the end-of-text token forces that token
            self.matcher.append(token)
            if self.matcher.error:
                return "refused"
        if any(
            len(end) <= self.generated and tuple(self.tokens[-len(end) :]) == end
            for end in self.stop
        ):
            return "stop"
        return "length" if self.generated == self.max_tokens else ""


class ScheduledBatch(NamedTuple):
    """The rows of one forward pass, and the sequences that get their next token from it, in the
    order of `rows.ends`.

    A sequence appears once more for each guessed token.
    """

    rows: TokenBatch
    sequences: list[Sequence]


class Scheduler:
    """The running and then the waiting sequences, oldest first.

    The running ones form `groups` groups, which take turns.

    slots: how many sequences may run. pages: of the cache. context_pages: of a whole context.
    max_rows: of a batch. guesses: a batch is filled with guessed tokens up to 1 + guesses rows,
    since so few rows take hardly longer than one.
    """

    def __init__(
        self,
        slots: int,
        pages: int,
        context_pages: int,
        max_rows: int,
        groups: int,
        guesses: int = 0,
    ):
        self.waiting = deque[Sequence]()
        self.running: dict[int, Sequence] = {}
        self.free_slots = list(reversed(range(slots)))
        self.free_pages = list(reversed(range(pages)))
        self.tables = np.zeros((slots, context_pages), np.int32)
        self.max_rows = max_rows
        self.groups = groups
        self.guesses = guesses
        self.turns = itertools.cycle(range(groups))

    def remove(self, id: int) -> None:
        """Drop a sequence, and free its slot and pages."""
        if sequence := self.running.pop(id, None):
            self.free_slots.append(sequence.slot)
            self.free_pages += reversed(sequence.pages)
        else:
            self.waiting = deque(other for other in self.waiting if other.id != id)

    def schedule(self) -> ScheduledBatch:
        """Return the next batch, which may be empty: one row for each decoding sequence, then
        chunks of prompts (prefill).
        """
        turn = next(self.turns)
        self._grow()
        self._admit()
        group = [
            sequence for sequence in self.running.values() if sequence.slot % self.groups == turn
        ]
        decoding = [sequence for sequence in group if len(sequence.tokens) - sequence.computed == 1]
        prefilling = (
            sequence for sequence in group if len(sequence.tokens) - sequence.computed > 1
        )
        budget = self.max_rows
        scheduled = list[tuple[Sequence, int]]()
        for sequence in itertools.chain(decoding, prefilling):
            if count := min(budget, len(sequence.tokens) - sequence.computed):
                scheduled.append((sequence, count))
                budget -= count
        return self._batch(scheduled, min(budget, 1 + self.guesses - (self.max_rows - budget)))

    def _grow(self) -> None:
        """Give each running sequence the pages for its tokens.

        Preempt the youngest sequences if too few are free.
        """
        for sequence in [
            other for other in self.running.values() if len(other.tokens) > other.capacity
        ]:
            while sequence.id in self.running and not self._reserve(sequence, len(sequence.tokens)):
                self._preempt_youngest()

    def _preempt_youngest(self) -> None:
        youngest = next(reversed(self.running.values()))
        self.remove(youngest.id)
        self.waiting.appendleft(youngest.restarted())

    def _admit(self) -> None:
        """Start waiting sequences.

        A page stays free for each one that can grow, or a new one would be preempted at once.
        """
        while self.waiting and self.free_slots:
            growing = sum(other.capacity < other.cache_length for other in self.running.values())
            if len(self.waiting[0].tokens) > (len(self.free_pages) - growing) * PAGE:
                return
            sequence = self.waiting.popleft()
            sequence.slot = self.free_slots.pop()
            self._reserve(sequence, len(sequence.tokens))
            self.running[sequence.id] = sequence

    def _reserve(self, sequence: Sequence, positions: int) -> bool:
        """Give a sequence pages until it has so many positions.

        Return False, and give none, if too few are free.
        """
        if positions > sequence.capacity + len(self.free_pages) * PAGE:
            return False
        while sequence.capacity < positions:
            page = self.free_pages.pop()
            self.tables[sequence.slot, len(sequence.pages)] = page
            sequence.pages.append(page)
            sequence.capacity += PAGE
        return True

    def _batch(self, scheduled: Iterable[tuple[Sequence, int]], spare: int) -> ScheduledBatch:
        """Return the batch for so many tokens of each sequence, and up to `spare` guessed tokens."""
        tokens = list[int]()
        slots = list[int]()
        positions = list[int]()
        ends = list[int]()
        sequences = list[Sequence]()
        for sequence, count in scheduled:
            tokens += sequence.tokens[sequence.computed : sequence.computed + count]
            slots += [sequence.slot] * count
            positions += range(sequence.computed, sequence.computed + count)
            sequence.computed += count
            if sequence.computed == len(sequence.tokens):
                guessed = sequence.guess(spare)
                if guessed and not self._reserve(sequence, sequence.computed + len(guessed)):
                    del guessed[sequence.capacity - sequence.computed :]  # a guess preempts nobody
                ends += range(len(tokens) - 1, len(tokens) + len(guessed))
                sequences += [sequence] * (1 + len(guessed))
                tokens += guessed
                slots += [sequence.slot] * len(guessed)
                positions += range(sequence.computed, sequence.computed + len(guessed))
                spare -= len(guessed)
        columns = [np.array(column, np.int64) for column in (tokens, slots, positions, ends)]
        return ScheduledBatch(TokenBatch._make([*columns, self.tables]), sequences)
