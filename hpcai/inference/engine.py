"""Texts from a language model, for many requests at once: each pass computes the next tokens of all that are under way.

On a pipeline of P stages, texts are in P groups. In each step a stage computes another group, and hands its activations on. So
all stages work all the time, and a group's tokens come from the last stage P - 1 steps after its pass began.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import NamedTuple

import numpy as np

from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.inference import sampling
from hpcai.inference.decoder import F32, ModelRunner
from hpcai.inference.model import Restored
from hpcai.inference.sampling import SamplingParams
from hpcai.inference.scheduler import ScheduledBatch, Scheduler, Text
from hpcai.nn import memory
from hpcai.ops import random
from hpcai.ops.packed import PAGE


class Request(NamedTuple):
    """A request for text.

    prompt: tokens, at least one. most: how many new tokens at most. temperature, top_k, top_p, seed: see sampling.Taste. stop:
    the text ends with the first of these sequences of new tokens. ignore_eos: it does not end with the model's end-of-text token.
    """

    prompt: tuple[int, ...]
    most: int
    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0
    stop: tuple[tuple[int, ...], ...] = ()
    ignore_eos: bool = False


class TokenOutput(NamedTuple):
    """A new token of a request. ended: "" while it goes on, else "stop" or "length". logprob: of the token at temperature 1."""

    id: int
    token: int
    ended: str
    logprob: float


class Engine:
    """Answers requests for text. All ranks of the restored model's mesh make the same calls in the same order.

    A text depends on its own request alone: not on requests beside it, their order, or how a prompt is cut into passes. On one
    mesh its scores have the same bits; on others they differ by rounding.
    """

    def __init__(self, restored: Restored, *, slots: int = 64, cache_tokens: int | None = None, most_rows: int = 256):
        """Pack the model's weights. Collective.

        Args:   restored: a gpt; it may be dropped afterwards.
                slots: how many texts are computed together.
                cache_tokens: positions of the cache for all texts; None: a quarter of what `slots` whole contexts would take.
                most_rows: how many tokens a pass computes at most. Longer passes read long prompts faster, and delay the others.
        Raises: UsageError for a model that is no gpt.
        """
        if restored.identity["model"] != "gpt":
            raise UsageError(f"{restored.path} has the model {restored.identity['model']}; text comes from a gpt")
        self.context: int = restored.identity["context"]
        self.vocabulary = restored.encoding["classes"]
        self._ends = tuple((token,) for token in restored.encoding.get("eos_token_ids") or ())
        self.pp, longest = restored.mesh.pp, -(-self.context // PAGE)
        wanted = cache_tokens if cache_tokens is not None else slots * self.context // 4
        self.pages = max(longest, -(-wanted // PAGE))
        self._decoder, self._width = ModelRunner(restored, self.pages), restored.identity["width"]
        self._batching = Scheduler(slots, self.pages, longest, max(most_rows, slots), self.pp.size)
        self._passes = deque[ScheduledBatch | None]([None] * self.pp.size, self.pp.size)  # by the stage that has it
        self._arrived: Array | None = None

    @property
    def busy(self) -> bool:
        """Whether there is a request to work on."""
        return bool(self._batching.waiting or self._batching.under_way)

    @property
    def free(self) -> int:
        """How many pages of the cache are free. A page has 16 positions."""
        return len(self._batching.free_pages)

    @property
    def used(self) -> int:
        """How many pages of the cache are in use."""
        return self.pages - self.free

    def submit(self, id: int, asked: Request) -> None:
        """Take a request, whose tokens `step` will tell by this id. Raises: UsageError for one that can have no answer."""
        if id in self._batching.under_way or any(one.id == id for one in self._batching.waiting):
            raise UsageError(f"request {id} is under way already")
        self._check(asked)
        taste = SamplingParams(asked.temperature, asked.top_k, asked.top_p, asked.seed)
        stop = asked.stop if asked.ignore_eos else asked.stop + self._ends
        self._batching.waiting.append(Text(id, asked.prompt, asked.most, taste, stop))

    def cancel(self, id: int) -> None:
        """Forget a request and free its pages at once. Unknown ids are ignored."""
        self._batching.remove(id)

    def step(self) -> list[TokenOutput]:
        """Compute one pass, and return the new tokens: at most one for each request. Collective."""
        self._passes.appendleft(self._batching.next())
        mine, ended = self._passes[self.pp.rank], self._passes[-1]
        x = self._computed(mine) if mine is not None and len(mine.rows.tokens) else None
        last = self.pp.rank == self.pp.size - 1
        if self.pp.size > 1:
            self._hand_on(None if last else x)
        if ended is None or not ended.texts:
            return []
        tokens, logprobs = self._chosen(ended, x)
        return [self._told(*one) for one in zip(ended.texts, tokens, logprobs, strict=True) if self._is_under_way(one[0])]

    def _computed(self, mine: ScheduledBatch) -> Array:
        """Return what leaves this stage; on the last one the scores of next tokens."""
        x = self._decoder.embed(mine.rows) if self.pp.rank == 0 else self._arrived
        assert x is not None
        x = self._decoder.run(x, mine.rows)
        return self._decoder.score(x, mine.rows) if self.pp.rank == self.pp.size - 1 and mine.texts else x

    def _hand_on(self, x: Array | None) -> None:
        """Send x to the next stage, and receive what this one computes in the next step."""
        sent = None if x is None else self.pp.isend(x, self.pp.rank + 1)
        coming = self._passes[self.pp.rank - 1] if self.pp.rank else None
        if coming is not None and len(coming.rows.tokens):
            self._arrived = memory.empty((len(coming.rows.tokens), self._width), F32)
            self.pp.recv(self._arrived, self.pp.rank - 1)
        if sent is not None:
            sent.wait()

    def _chosen(self, ended: ScheduledBatch, scores: Array | None) -> tuple[list[int], list[float]]:
        """Return the next token of each text and its logarithmic probability, on all stages."""
        told = np.empty((2, len(ended.texts)))
        if self.pp.rank == self.pp.size - 1:
            assert scores is not None
            told[:] = sampling.sample_tokens(scores, [one.taste for one in ended.texts], [len(one.tokens) for one in ended.texts])
        if self.pp.size > 1:
            self.pp.broadcast(told, self.pp.size - 1)
        return told[0].astype(int).tolist(), told[1].tolist()

    def _is_under_way(self, text: Text) -> bool:
        """Whether the text was not cancelled since its pass began."""
        return self._batching.under_way.get(text.id) is text

    def _told(self, text: Text, token: int, logprob: float) -> TokenOutput:
        ended = text.add(token)
        if ended:
            self._batching.remove(text.id)
        return TokenOutput(text.id, token, ended, logprob)

    def room(self, prompt: int) -> int:
        """Return how many new tokens the context has room for after a prompt of so many. The last one needs no place in it."""
        return self.context - prompt + 1

    def _check(self, asked: Request) -> None:
        """Raise UsageError, in which the first thing that is wrong is named."""
        outside = next((one for one in asked.prompt if not 0 <= one < self.vocabulary), None)
        prompt, room = counted(len(asked.prompt), "token"), self.room(len(asked.prompt))
        hint = f"; {room} would" if room > 0 else ""
        problems = [
            (not asked.prompt, "the prompt is empty; it needs at least one token"),
            (outside is not None, f"the prompt has the token {outside}; the model knows those from 0 to {self.vocabulary - 1}"),
            (asked.most < 1, f"{asked.most} new tokens are wanted; ask for at least 1"),
            (
                asked.most > room,
                f"a prompt of {prompt} and {asked.most} new ones do not fit the model's context of {self.context}{hint}",
            ),
            (not 0 <= asked.temperature < inf, f"temperature is {asked.temperature}; it is a number from 0"),
            (asked.top_k < 0, f"top_k is {asked.top_k}; it is at least 1, or 0 for all tokens"),
            (not 0 < asked.top_p <= 1, f"top_p is {asked.top_p}; it is above 0, and at most 1"),
            (not all(asked.stop), "a stop sequence is empty"),
        ]
        if said := next((words for wrong, words in problems if wrong), ""):
            raise UsageError(said)
        try:
            random.check_seed(asked.seed)
        except (TypeError, ValueError) as error:
            raise UsageError(str(error)) from None
