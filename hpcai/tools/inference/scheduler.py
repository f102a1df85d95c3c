"""Continuous batching: which tokens of which requests go into the next forward pass.

A request waits, gets a slot and pages of the KV cache, and then adds tokens to the batches.

A request is admitted when its prompt fits, and takes more pages as its text grows. If none is free,
the youngest running request is preempted: it gives up its pages, waits at the head of the queue,
and later computes its tokens again. Requests are admitted in their order and the cache holds a
full context, so the oldest request is never preempted, and every request finishes.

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

from hpcai.ops.packed import PAGE
from hpcai.tools.inference.decoder import TokenBatch
from hpcai.tools.inference.grammar import JsonMatcher
from hpcai.tools.inference.sampling import SamplingParams

MAX_GUESSES = 16
SPECULATE_HELP = (
    "check up to this many tokens a step that are guessed from the text so far; at temperature 0; "
    "the text is the same"
)

NGRAMS = (4, 3, 2)
"""The lengths of the suffixes that prompt lookup searches for, longest first."""


class Sequence:
    """A request in the engine.

    Attributes:
        tokens: the prompt, then the output.
        num_computed: how many of the tokens have been in a batch.
        num_generated: the length of the output.
        slot: its row of the block tables, while it runs.
        pages: its pages of the KV cache.
        capacity: how many positions these pages have.
        top_logprobs: see GenerationRequest.
        matcher: constrains the output, if it is to be JSON.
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
        self.num_computed = 0
        self.num_generated = 0
        self.slot = -1
        self.pages = list[int]()
        self.capacity = 0
        self.top_logprobs = 0
        self.matcher: JsonMatcher | None = None
        # The position after each n-gram's last occurrence, among the first `_indexed` tokens.
        self._ngram_ends = dict[tuple[int, ...], int]()
        self._indexed = 0

    @property
    def cache_length(self) -> int:
        """The maximum number of positions that the sequence needs in the KV cache.

        The last token needs none, as nothing follows it.
        """
        return len(self.tokens) - self.num_generated + self.max_tokens - 1

    def restarted(self) -> Sequence:
        """Return the same request with the same output so far, but with nothing in the cache.

        It is another object, so that the engine ignores the batches of this one that are still in
        the pipeline.
        """
        sequence = copy.copy(self)
        sequence.num_computed = 0
        sequence.slot = -1
        sequence.pages = []
        sequence.capacity = 0
        return sequence

    def propose(self, max_drafts: int) -> list[int]:
        """Return draft tokens: those that followed an earlier occurrence of the last tokens.

        There are none unless decoding is greedy and unconstrained.

        Source: Saxena, "Prompt Lookup Decoding", 2023.
        """
        tokens = self.tokens
        count = min(max_drafts, self.max_tokens - self.num_generated - 1)
        if count < 1 or self.params.temperature or self.matcher:
            return []
        for end in range(self._indexed, len(tokens)):
            for n in NGRAMS:
                if n <= end:
                    self._ngram_ends[tuple(tokens[end - n : end])] = end
        self._indexed = len(tokens)

        for n in NGRAMS:
            start = self._ngram_ends.get(tuple(tokens[-n:]))
            if start is not None:
                # A continuation that reaches the end of the text is repeated.
                continuation = itertools.cycle(tokens[start : start + count])
                return list(itertools.islice(continuation, count))
        return []

    def append(self, token: int) -> str:
        """Add the next token.

        Returns: the finish reason: "stop", "length", "refused", or "" if the sequence continues.
        """
        self.tokens.append(token)
        self.num_generated += 1
        if self.matcher is not None:
            # Before the stop check: a schema that spells out the end-of-text token forces it.
            self.matcher.append(token)
            if self.matcher.error:
                return "refused"
        for stop in self.stop:
            if len(stop) <= self.num_generated and tuple(self.tokens[-len(stop) :]) == stop:
                return "stop"
        return "length" if self.num_generated == self.max_tokens else ""


class ScheduledBatch(NamedTuple):
    """The rows of one forward pass, and the sequences that get their next token from it.

    The sequences are in the order of `rows.sample_rows`. One appears again for each draft token.
    """

    rows: TokenBatch
    sequences: list[Sequence]


class Scheduler:
    """Keeps the running and the waiting sequences, oldest first, and forms batches of their tokens.

    Args:
        slots: how many sequences may run.
        pages: of the KV cache.
        context_pages: of a full context.
        max_rows: of a batch.
        groups: the running sequences form this many groups, which take turns.
        max_draft_tokens: a batch is filled with draft tokens up to 1 + max_draft_tokens rows, since
            so few rows take hardly longer than one.
    """

    def __init__(
        self,
        slots: int,
        pages: int,
        context_pages: int,
        max_rows: int,
        groups: int,
        max_draft_tokens: int = 0,
    ):
        self.waiting = deque[Sequence]()
        self.running: dict[int, Sequence] = {}
        self.free_slots = list(reversed(range(slots)))
        self.free_pages = list(reversed(range(pages)))
        self.block_tables = np.zeros((slots, context_pages), np.int32)
        self.max_rows = max_rows
        self.groups = groups
        self.max_draft_tokens = max_draft_tokens
        self.turns = itertools.cycle(range(groups))

    def remove(self, id: int) -> None:
        """Drop a sequence, and free its slot and pages."""
        sequence = self.running.pop(id, None)
        if sequence:
            self.free_slots.append(sequence.slot)
            self.free_pages += reversed(sequence.pages)
        else:
            self.waiting = deque(other for other in self.waiting if other.id != id)

    def schedule(self) -> ScheduledBatch:
        """Return the next batch, which may be empty.

        It has one row for each decoding sequence, then chunks of prompts (prefill).
        """
        group_index = next(self.turns)
        self._grow()
        self._admit()
        group = [
            sequence
            for sequence in self.running.values()
            if sequence.slot % self.groups == group_index
        ]
        decoding = [
            sequence for sequence in group if len(sequence.tokens) - sequence.num_computed == 1
        ]
        prefilling = (
            sequence for sequence in group if len(sequence.tokens) - sequence.num_computed > 1
        )
        free_rows = self.max_rows
        scheduled = list[tuple[Sequence, int]]()
        for sequence in itertools.chain(decoding, prefilling):
            count = min(free_rows, len(sequence.tokens) - sequence.num_computed)
            if count:
                scheduled.append((sequence, count))
                free_rows -= count
        used_rows = self.max_rows - free_rows
        draft_budget = min(free_rows, 1 + self.max_draft_tokens - used_rows)
        return self._batch(scheduled, draft_budget)

    def _grow(self) -> None:
        """Give each running sequence the pages for its tokens.

        Preempt the youngest sequences if too few are free.
        """
        outgrown = [other for other in self.running.values() if len(other.tokens) > other.capacity]
        for sequence in outgrown:
            while sequence.id in self.running and not self._reserve(sequence, len(sequence.tokens)):
                youngest = next(reversed(self.running.values()))
                self.remove(youngest.id)
                self.waiting.appendleft(youngest.restarted())

    def _admit(self) -> None:
        """Start waiting sequences.

        A page stays free for each one that can grow, or a new one would be preempted at once.
        """
        while self.waiting and self.free_slots:
            growing_count = sum(
                other.capacity < other.cache_length for other in self.running.values()
            )
            available_positions = (len(self.free_pages) - growing_count) * PAGE
            if len(self.waiting[0].tokens) > available_positions:
                return
            sequence = self.waiting.popleft()
            sequence.slot = self.free_slots.pop()
            self._reserve(sequence, len(sequence.tokens))
            self.running[sequence.id] = sequence

    def _reserve(self, sequence: Sequence, positions: int) -> bool:
        """Give a sequence pages until it has room for `positions` tokens.

        Returns: False, without giving any, if too few are free.
        """
        if positions > sequence.capacity + len(self.free_pages) * PAGE:
            return False
        while sequence.capacity < positions:
            page = self.free_pages.pop()
            self.block_tables[sequence.slot, len(sequence.pages)] = page
            sequence.pages.append(page)
            sequence.capacity += PAGE
        return True

    def _batch(
        self, scheduled: Iterable[tuple[Sequence, int]], draft_budget: int
    ) -> ScheduledBatch:
        """Build the batch of (sequence, number of tokens), with up to `draft_budget` drafts."""
        tokens = list[int]()
        slots = list[int]()
        positions = list[int]()
        sample_rows = list[int]()
        sequences = list[Sequence]()
        for sequence, count in scheduled:
            start = sequence.num_computed
            sequence.num_computed += count
            new_tokens = sequence.tokens[start : sequence.num_computed]

            # A sequence that has caught up samples after its last token, and after each draft.
            if sequence.num_computed == len(sequence.tokens):
                drafts = sequence.propose(draft_budget)
                if drafts and not self._reserve(sequence, sequence.num_computed + len(drafts)):
                    del drafts[sequence.capacity - sequence.num_computed :]  # drafts preempt nobody
                draft_budget -= len(drafts)
                new_tokens += drafts
                last_row = len(tokens) + count - 1
                sample_rows += range(last_row, last_row + 1 + len(drafts))
                sequences += [sequence] * (1 + len(drafts))

            tokens += new_tokens
            slots += [sequence.slot] * len(new_tokens)
            positions += range(start, start + len(new_tokens))

        rows = TokenBatch(
            np.array(tokens, np.int64),
            np.array(slots, np.int64),
            np.array(positions, np.int64),
            np.array(sample_rows, np.int64),
            self.block_tables,
        )
        return ScheduledBatch(rows, sequences)
