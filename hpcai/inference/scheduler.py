"""Who is computed when: requests wait, get a slot and pages of the cache, and give their next tokens to each pass.

Every rank decides this for itself from the same calls, so ranks need not talk about it. A request is let in when all the pages
that it can need are free. So it always ends, and none is ever put out to be computed again.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.inference.decoder import TokenBatch
from hpcai.inference.sampling import SamplingParams
from hpcai.ops.packed import PAGE


class Text:
    """A request that is under way. tokens: of the prompt and of the answer; done: how many of them have been in a pass."""

    def __init__(self, id: int, prompt: Sequence[int], most: int, taste: SamplingParams, stop: Sequence[tuple[int, ...]]):
        self.id, self.taste, self.stop = id, taste, stop
        self.tokens, self.done, self.given, self.most = list(prompt), 0, 0, most
        self.slot, self.pages = -1, list[int]()

    @property
    def length(self) -> int:
        """How many positions of the cache it needs at most. The last token needs none, as nothing comes after it."""
        return len(self.tokens) - self.given + self.most - 1

    def add(self, token: int) -> str:
        """Take the next token. Return why the text ends with it: "stop", "length" or ""."""
        self.tokens.append(token)
        self.given += 1
        if any(len(end) <= self.given and tuple(self.tokens[-len(end) :]) == end for end in self.stop):
            return "stop"
        return "length" if self.given == self.most else ""


class ScheduledBatch(NamedTuple):
    """The rows of one pass, and the texts that get a next token from it, in the order of `rows.ends`."""

    rows: TokenBatch
    texts: list[Text]


class Scheduler:
    """The texts that wait and those that are under way, in `groups` of which one has its turn at a time.

    slots: how many texts may be under way. pages: of the cache. longest: pages of a whole context. most_rows: of a pass.
    """

    def __init__(self, slots: int, pages: int, longest: int, most_rows: int, groups: int):
        self.waiting = deque[Text]()
        self.under_way: dict[int, Text] = {}
        self.free_slots, self.free_pages = list(reversed(range(slots))), list(reversed(range(pages)))
        self.tables = np.zeros((slots, longest), np.int32)
        self.most_rows, self.groups = most_rows, groups
        self.turns = itertools.cycle(range(groups))

    def remove(self, id: int) -> None:
        """Forget a text and free what it has."""
        if text := self.under_way.pop(id, None):
            self.free_slots.append(text.slot)
            self.free_pages += reversed(text.pages)
        else:
            self.waiting = deque(one for one in self.waiting if one.id != id)

    def next(self) -> ScheduledBatch:
        """Return the next pass, which may be empty: one row for each text that has begun to answer, then parts of prompts."""
        self._let_in()
        turn = next(self.turns)
        texts = [one for one in self.under_way.values() if one.slot % self.groups == turn]
        answering = [one for one in texts if len(one.tokens) - one.done == 1]
        rows, taken = self.most_rows, list[tuple[Text, int]]()
        for text in itertools.chain(answering, (one for one in texts if len(one.tokens) - one.done > 1)):
            if count := min(rows, len(text.tokens) - text.done):
                taken.append((text, count))
                rows -= count
        return self._pass(taken)

    def _let_in(self) -> None:
        while self.waiting and self.free_slots:
            needed = -(-self.waiting[0].length // PAGE)
            if needed > len(self.free_pages):
                return
            text = self.waiting.popleft()
            text.slot, text.pages = self.free_slots.pop(), [self.free_pages.pop() for _ in range(needed)]
            self.tables[text.slot, :needed] = text.pages
            self.under_way[text.id] = text

    def _pass(self, taken: Iterable[tuple[Text, int]]) -> ScheduledBatch:
        tokens, slots, positions, ends, texts = list[int](), list[int](), list[int](), list[int](), list[Text]()
        for text, count in taken:
            tokens += text.tokens[text.done : text.done + count]
            slots += [text.slot] * count
            positions += range(text.done, text.done + count)
            text.done += count
            if text.done == len(text.tokens):
                ends.append(len(tokens) - 1)
                texts.append(text)
        rows, places, at, last = (np.array(one, np.int64) for one in (tokens, slots, positions, ends))
        return ScheduledBatch(TokenBatch(rows, places, at, last, self.tables), texts)
