"""Text generation for many requests at once: each forward pass computes the next token of all
running sequences.

On a pipeline of P stages the sequences form P groups. In each step a stage computes another group
and sends its activations to the next stage. So all stages are always busy, and a group's tokens
leave the last stage P - 1 steps after its batch was scheduled.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import NamedTuple

import numpy as np

from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.inference import memory_check, sampling
from hpcai.inference.decoder import F32, ModelRunner
from hpcai.inference.grammar import JsonGrammars
from hpcai.inference.model import Restored
from hpcai.inference.sampling import SamplingParams
from hpcai.inference.scheduler import MAX_GUESSES, ScheduledBatch, Scheduler, Sequence
from hpcai.nn import memory
from hpcai.ops import random
from hpcai.ops.packed import PAGE


class GenerationRequest(NamedTuple):
    """A request for text.

    prompt: tokens, at least one. most: the maximum number of new tokens. temperature, top_k, top_p,
    seed: see SamplingParams.
    stop: sequences of tokens; the output ends with the first one that it contains. ignore_eos:
    continue after the model's end-of-text token. top_logprobs: how many of the likeliest tokens
    each output lists. json_schema: the text of a schema, if the output is to be JSON.
    """

    prompt: tuple[int, ...]
    most: int
    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0
    stop: tuple[tuple[int, ...], ...] = ()
    ignore_eos: bool = False
    top_logprobs: int = 0
    json_schema: str = ""


class TokenOutput(NamedTuple):
    """A new token of a request.

    ended: the finish reason, "stop" or "length"; "refused", with a `message`, if the JSON schema
    cannot be followed further; "" if more follows. logprob: at temperature 1. likeliest: (token,
    logprob) for the request's top_logprobs.
    """

    id: int
    token: int
    ended: str
    logprob: float
    likeliest: tuple[tuple[int, float], ...] = ()
    message: str = ""


class Engine:
    """Generates text for requests.

    All ranks of the restored model's mesh make the same calls in the same order.

    An output depends only on its own request: not on other requests, their order, or how a prompt
    is cut into batches. On one mesh its scores have the same bits; on another mesh they differ by
    rounding.

    Texts take pages of the KV cache as they grow. When it is full, the youngest requests pause
    until older ones have ended.
    """

    def __init__(
        self,
        restored: Restored,
        *,
        slots: int = 64,
        cache_tokens: int | None = None,
        most_rows: int = 256,
        quantize: str = "",
        speculate: int = 0,
    ):
        """Pack the model's weights. Collective.

        Args:
            restored: a language model; it may be dropped afterwards.
            slots: how many sequences are computed together.
            cache_tokens: positions in the KV cache, for all sequences; None: a quarter of `slots`
                whole contexts, or as many as fit into memory. If not even one context fits, the
                context is shorter.
            most_rows: the most tokens in a batch. Larger batches read long prompts faster, and
                delay other requests.
            quantize: "bf16", "int8" or "int4" rounds the matrices; "" keeps them.
            speculate: the most guessed tokens that a step checks; see Sequence.guess. Outputs stay
                the same.
        Raises: UsageError for another model, and for invalid options.
        """
        described = restored.described
        if not described.is_language:
            raise UsageError(
                f"{restored.path} has the model {described.label}; text comes from a gpt or a llama"
            )
        self.context = described.transformer.max_positions
        self.vocabulary = described.transformer.tokens
        if not isinstance(speculate, int) or not 0 <= speculate <= MAX_GUESSES:
            raise UsageError(
                f"--speculate: expected an integer from 0 to {MAX_GUESSES}, got {speculate!r}"
            )
        self._eos = tuple((token,) for token in described.inputs.eos_token_ids)
        self.grammars = JsonGrammars()  # replaced by a caller that has the tokenizer
        most_pages = memory_check.cache_pages(described, restored.mesh, quantize)
        self.context = min(self.context, most_pages * PAGE)
        self.pp, context_pages = restored.mesh.pp, -(-self.context // PAGE)
        if cache_tokens is None:
            cache_tokens = min(slots * self.context // 4, most_pages * PAGE)
        self.pages = max(context_pages, -(-cache_tokens // PAGE))
        self._runner = ModelRunner(restored, self.pages, quantize)
        self._width = described.transformer.width
        self._tp, self.weight_bytes = restored.mesh.tp, self._runner.weight_bytes
        self._scheduler = Scheduler(
            slots, self.pages, context_pages, max(most_rows, slots), self.pp.size, speculate
        )
        # the batch of each stage
        self._batches = deque[ScheduledBatch | None]([None] * self.pp.size, self.pp.size)
        self._received: Array | None = None

    @property
    def busy(self) -> bool:
        """Whether a request is waiting or running."""
        return bool(self._scheduler.waiting or self._scheduler.running)

    @property
    def free(self) -> int:
        """The number of free pages of the KV cache. A page has 16 positions."""
        return len(self._scheduler.free_pages)

    @property
    def used(self) -> int:
        """The number of pages of the KV cache that are in use."""
        return self.pages - self.free

    def submit(self, id: int, asked: GenerationRequest) -> None:
        """Add a request; `step` returns its tokens under this id.

        Raises: UsageError for an invalid request.
        """
        if id in self._scheduler.running or any(
            sequence.id == id for sequence in self._scheduler.waiting
        ):
            raise UsageError(f"request {id} is under way already")
        self._check(asked)
        params = SamplingParams(asked.temperature, asked.top_k, asked.top_p, asked.seed)
        stop = asked.stop if asked.ignore_eos else asked.stop + self._eos
        sequence = Sequence(id, asked.prompt, asked.most, params, stop)
        sequence.top_logprobs = min(asked.top_logprobs, self.vocabulary)
        sequence.matcher = self.grammars.matcher(asked.json_schema) if asked.json_schema else None
        self._scheduler.waiting.append(sequence)

    def cancel(self, id: int) -> None:
        """Drop a request and free its pages at once. Unknown ids are ignored."""
        self._scheduler.remove(id)

    def step(self) -> list[TokenOutput]:
        """Compute one batch, and return the new tokens: at most one a request, and one more for
        each right guess.

        Collective.
        """
        self._batches.appendleft(self._scheduler.schedule())
        batch = self._batches[self.pp.rank]
        finished = self._batches[-1]
        x = self._forward(batch) if batch is not None and len(batch.rows.tokens) else None
        last = self.pp.rank == self.pp.size - 1
        if self.pp.size > 1:
            self._exchange(None if last else x)
        if finished is None or not finished.sequences:
            return []
        outputs = list[TokenOutput]()
        rows = finished.rows
        wrong = set[int]()
        for sequence, end, sampled in zip(
            finished.sequences, rows.ends, self._sample(finished.sequences, x), strict=True
        ):
            position = int(rows.positions[end])
            if not self._is_running(sequence) or sequence.id in wrong:
                continue
            if sequence.tokens[position] != rows.tokens[end]:
                wrong.add(sequence.id)
                continue
            sequence.computed = position + 1
            outputs.append(self._append(sequence, *sampled))
        return outputs

    def room(self, prompt: int) -> int:
        """Return how many new tokens fit into the context after `prompt` tokens.

        The last new token needs no position.
        """
        return self.context - prompt + 1

    def _forward(self, batch: ScheduledBatch) -> Array:
        """Return this stage's activations; on the last stage the scores of the next tokens."""
        x = self._runner.embed(batch.rows) if self.pp.rank == 0 else self._received
        assert x is not None
        x = self._runner.run(x, batch.rows)
        return (
            self._runner.score(x, batch.rows)
            if self.pp.rank == self.pp.size - 1 and batch.sequences
            else x
        )

    def _exchange(self, x: Array | None) -> None:
        """Send x to the next stage, and receive this stage's input for the next step."""
        sent = None if x is None else self.pp.isend(x, self.pp.rank + 1)
        incoming = self._batches[self.pp.rank - 1] if self.pp.rank else None
        if incoming is not None and len(incoming.rows.tokens):
            self._received = memory.empty((len(incoming.rows.tokens), self._width), F32)
            self.pp.recv(self._received, self.pp.rank - 1)
        if sent is not None:
            sent.wait()

    def _sample(self, sequences: list[Sequence], scores: Array | None) -> list[list[list[float]]]:
        """Return for each sequence tokens and their log probabilities: the next token, then the
        likeliest ones.

        On all stages.
        """
        sampled = np.zeros(
            (len(sequences), 2, 1 + max(sequence.top_logprobs for sequence in sequences))
        )
        if self.pp.rank == self.pp.size - 1:
            assert scores is not None
            rank = self._tp.rank
            ranks = self._tp.size
            # the ranks share the rows
            own = slice(rank * len(sequences) // ranks, (rank + 1) * len(sequences) // ranks)
            if sequences[own]:
                _sample_into(sampled[own], sequences[own], scores[own])
            if ranks > 1:
                self._tp.allreduce(sampled)
        if self.pp.size > 1:
            self.pp.broadcast(sampled, self.pp.size - 1)
        return sampled.tolist()

    def _is_running(self, sequence: Sequence) -> bool:
        """Return False if the sequence was canceled or preempted after its batch was scheduled."""
        return self._scheduler.running.get(sequence.id) is sequence

    def _append(
        self, sequence: Sequence, tokens: list[float], logprobs: list[float]
    ) -> TokenOutput:
        (token, logprob), *likeliest = zip(
            map(int, tokens[: 1 + sequence.top_logprobs]), logprobs, strict=False
        )
        finish_reason = sequence.append(token)
        if finish_reason:
            self._scheduler.remove(sequence.id)
        message = sequence.matcher.error if sequence.matcher else ""
        return TokenOutput(sequence.id, token, finish_reason, logprob, tuple(likeliest), message)

    def _check(self, request: GenerationRequest) -> None:
        """Raise UsageError for the first invalid field of a request."""
        extremes = min(request.prompt, default=0), max(request.prompt, default=0)
        outside = next((token for token in extremes if not 0 <= token < self.vocabulary), None)
        prompt = counted(len(request.prompt), "token")
        fitting = self.room(len(request.prompt))
        hint = f"; {fitting} would" if fitting > 0 else ""
        problems = [
            (not request.prompt, "the prompt is empty; it needs at least one token"),
            (
                outside is not None,
                f"the prompt has the token {outside}; expected tokens from 0 to "
                f"{self.vocabulary - 1}",
            ),
            (request.most < 1, f"expected at least 1 new token, got {request.most}"),
            (
                request.most > fitting,
                f"a prompt of {prompt} and {request.most} new ones do not fit the model's context "
                f"of {self.context}{hint}",
            ),
            (
                not 0 <= request.temperature < inf,
                f"temperature is {request.temperature}; expected a finite number from 0",
            ),
            (
                request.top_k < 0,
                f"top_k is {request.top_k}; expected at least 1, or 0 for all tokens",
            ),
            (
                not 0 <= request.top_p <= 1,
                f"top_p is {request.top_p}; expected a number from 0 to 1",
            ),
            (
                not 0 <= request.top_logprobs <= sampling.MAX_TOP_LOGPROBS,
                f"top_logprobs is {request.top_logprobs}; expected 0 to "
                f"{sampling.MAX_TOP_LOGPROBS}",
            ),
            (not all(request.stop), "a stop sequence is empty"),
        ]
        if problem := next((message for failed, message in problems if failed), ""):
            raise UsageError(problem)
        try:
            random.check_seed(request.seed)
        except (TypeError, ValueError) as error:
            raise UsageError(str(error)) from None


def _sample_into(sampled: Array, sequences: list[Sequence], scores: Array) -> None:
    """Write each sequence's tokens and log probabilities; see Engine._sample."""
    positions = [len(sequence.tokens) for sequence in sequences]
    allowed = {
        i: sequence.matcher.allowed for i, sequence in enumerate(sequences) if sequence.matcher
    }
    tokens, logprobs = sampling.sample_tokens(
        scores, [sequence.params for sequence in sequences], positions, allowed
    )
    sampled[:, 0, 0], sampled[:, 1, 0] = tokens, logprobs
    for i, sequence in enumerate(sequences):
        if count := sequence.top_logprobs:
            sampled[i, :, 1 : 1 + count] = sampling.likeliest_tokens(
                scores[i], count, tokens[i], logprobs[i]
            )
