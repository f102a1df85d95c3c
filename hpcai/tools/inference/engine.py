"""Text generation for many requests at once.

Each forward pass computes the next token of all running sequences.

On a pipeline of P stages the sequences form P groups. In each step a stage computes another group
and sends its activations to the next stage. So all stages are always busy, and a group's tokens
leave the last stage P - 1 steps after its batch was scheduled.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import NamedTuple

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import memory
from hpcai.ops import random
from hpcai.ops.packed import PAGE
from hpcai.tools.inference import memory_check, sampling
from hpcai.tools.inference.decoder import F32, ModelRunner
from hpcai.tools.inference.grammar import JsonGrammars
from hpcai.tools.inference.model import Restored
from hpcai.tools.inference.sampling import SamplingParams
from hpcai.tools.inference.scheduler import MAX_GUESSES, ScheduledBatch, Scheduler, Sequence


class GenerationRequest(NamedTuple):
    """A request for text.

    Attributes:
        prompt: its tokens, at least one.
        max_tokens: the maximum number of new tokens.
        temperature: see SamplingParams, as for top_k, top_p and seed.
        stop: sequences of tokens; the output ends with the first one that it contains.
        ignore_eos: continue after the model's end-of-text token.
        top_logprobs: how many of the likeliest tokens each output lists.
        json_schema: the text of a schema, if the output is to be JSON.
    """

    prompt: tuple[int, ...]
    max_tokens: int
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

    Attributes:
        id: of the request.
        token: the new token.
        ended: the finish reason: "stop", "length", or "refused" if the JSON schema cannot be
            followed further. "" if more tokens follow.
        logprob: of the token, at temperature 1.
        likeliest: (token, logprob) for the request's top_logprobs.
        message: why the request was refused.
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
    is cut into batches. On one mesh its logits have the same bits; on another mesh they differ by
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
        max_num_batched_tokens: int = 256,
        quantize: str = "",
        speculate: int = 0,
    ):
        """Pack the model's weights. Collective.

        Args:
            restored: a language model; it may be dropped afterwards.
            slots: how many sequences are computed together.
            cache_tokens: positions in the KV cache, for all sequences; None: a quarter of `slots`
                full contexts, or as many as fit into memory. If not even one context fits, the
                context is shorter.
            max_num_batched_tokens: the limit of a batch. Larger batches read long prompts faster,
                and delay other requests.
            quantize: "bf16", "int8" or "int4" rounds the matrices; "" keeps them.
            speculate: the maximum number of draft tokens that a step verifies; see
                Sequence.propose. Outputs stay the same.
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
        self.pp = restored.mesh.pp
        self._tp = restored.mesh.tp
        self._width = described.transformer.width

        max_cache_tokens = memory_check.cache_pages(described, restored.mesh, quantize) * PAGE
        self.context = min(self.context, max_cache_tokens)
        if cache_tokens is None:
            cache_tokens = min(slots * self.context // 4, max_cache_tokens)
        context_pages = ceil_div(self.context, PAGE)
        self.pages = max(context_pages, ceil_div(cache_tokens, PAGE))

        self._runner = ModelRunner(restored, self.pages, quantize)
        self.weight_bytes = self._runner.weight_bytes
        max_rows = max(max_num_batched_tokens, slots)
        self._scheduler = Scheduler(
            slots,
            self.pages,
            context_pages,
            max_rows,
            groups=self.pp.size,
            max_draft_tokens=speculate,
        )
        # The batch in each pipeline stage.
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

    def submit(self, id: int, request: GenerationRequest) -> None:
        """Add a request; `step` returns its tokens under this id.

        Raises: UsageError for an invalid request.
        """
        scheduler = self._scheduler
        if id in scheduler.running or any(sequence.id == id for sequence in scheduler.waiting):
            raise UsageError(f"request {id} is under way already")
        self._check(request)
        params = SamplingParams(request.temperature, request.top_k, request.top_p, request.seed)
        stop = request.stop if request.ignore_eos else request.stop + self._eos
        sequence = Sequence(id, request.prompt, request.max_tokens, params, stop)
        sequence.top_logprobs = min(request.top_logprobs, self.vocabulary)
        if request.json_schema:
            sequence.matcher = self.grammars.matcher(request.json_schema)
        scheduler.waiting.append(sequence)

    def cancel(self, id: int) -> None:
        """Drop a request and free its pages at once. Unknown ids are ignored."""
        self._scheduler.remove(id)

    def step(self) -> list[TokenOutput]:
        """Compute one batch, and return the new tokens. Collective.

        A request gets at most one token, and one more for each draft token that was right.
        """
        # Every batch moves on by one stage.
        self._batches.appendleft(self._scheduler.schedule())
        batch = self._batches[self.pp.rank]
        x = None
        if batch is not None and len(batch.rows.tokens):
            x = self._forward(batch)
        if self.pp.size > 1:
            is_last_stage = self.pp.rank == self.pp.size - 1
            self._exchange(None if is_last_stage else x)

        # All stages append the tokens of the batch that has left the last stage.
        finished_batch = self._batches[-1]
        if finished_batch is None or not finished_batch.sequences:
            return []
        sampled = self._sample(finished_batch.sequences, x)
        rows = finished_batch.rows
        outputs = list[TokenOutput]()
        ids_with_wrong_draft = set[int]()
        for sequence, row, (tokens, logprobs) in zip(
            finished_batch.sequences, rows.sample_rows, sampled, strict=True
        ):
            # A sequence may be canceled or preempted after its batch was scheduled.
            is_running = self._scheduler.running.get(sequence.id) is sequence
            if not is_running or sequence.id in ids_with_wrong_draft:
                continue
            position = int(rows.positions[row])
            if sequence.tokens[position] != rows.tokens[row]:
                ids_with_wrong_draft.add(sequence.id)  # the later draft tokens are void too
                continue
            sequence.num_computed = position + 1
            outputs.append(self._append(sequence, tokens, logprobs))
        return outputs

    def room(self, prompt: int) -> int:
        """Return how many new tokens fit into the context after `prompt` tokens.

        The last new token needs no position.
        """
        return self.context - prompt + 1

    def _forward(self, batch: ScheduledBatch) -> Array:
        """Return this stage's activations; on the last stage the logits of the next tokens."""
        x = self._runner.embed(batch.rows) if self.pp.rank == 0 else self._received
        assert x is not None
        x = self._runner.run(x, batch.rows)
        if self.pp.rank == self.pp.size - 1 and batch.sequences:
            return self._runner.compute_logits(x, batch.rows)
        return x

    def _exchange(self, x: Array | None) -> None:
        """Send x to the next stage, and receive this stage's input for the next step."""
        sent = None if x is None else self.pp.isend(x, self.pp.rank + 1)
        incoming = self._batches[self.pp.rank - 1] if self.pp.rank else None
        if incoming is not None and len(incoming.rows.tokens):
            self._received = memory.empty((len(incoming.rows.tokens), self._width), F32)
            self.pp.recv(self._received, self.pp.rank - 1)
        if sent is not None:
            sent.wait()

    def _sample(self, sequences: list[Sequence], logits: Array | None) -> list[list[list[float]]]:
        """Return, on all stages, the tokens and the log probabilities of each sequence.

        The first token is the sampled one; the likeliest ones follow, if the request asks for them.
        """
        max_top_logprobs = max(sequence.top_logprobs for sequence in sequences)
        # For each sequence, row 0 has tokens and row 1 their log probabilities.
        sampled = np.zeros((len(sequences), 2, 1 + max_top_logprobs))
        if self.pp.rank == self.pp.size - 1:
            assert logits is not None
            # The tensor-parallel ranks divide the rows.
            rank = self._tp.rank
            ranks = self._tp.size
            local = slice(rank * len(sequences) // ranks, (rank + 1) * len(sequences) // ranks)
            if sequences[local]:
                _sample_into(sampled[local], sequences[local], logits[local])
            if ranks > 1:
                self._tp.allreduce(sampled)  # acts as a gather: other ranks' rows are 0 here
        if self.pp.size > 1:
            self.pp.broadcast(sampled, self.pp.size - 1)
        return sampled.tolist()

    def _append(
        self, sequence: Sequence, tokens: list[float], logprobs: list[float]
    ) -> TokenOutput:
        """Add a result of `_sample` to its sequence, and remove the sequence if it has finished."""
        token = int(tokens[0])
        likeliest: tuple[tuple[int, float], ...] = ()
        if sequence.top_logprobs:
            top = slice(1, 1 + sequence.top_logprobs)
            likeliest = tuple(zip(map(int, tokens[top]), logprobs[top], strict=True))
        finish_reason = sequence.append(token)
        if finish_reason:
            self._scheduler.remove(sequence.id)
        message = sequence.matcher.error if sequence.matcher else ""
        return TokenOutput(sequence.id, token, finish_reason, logprobs[0], likeliest, message)

    def _check(self, request: GenerationRequest) -> None:
        """Raise UsageError for the first invalid field of a request."""
        if not request.prompt:
            raise UsageError("the prompt is empty; it needs at least one token")
        for token in (min(request.prompt), max(request.prompt)):
            if not 0 <= token < self.vocabulary:
                raise UsageError(
                    f"the prompt has the token {token}; expected tokens from 0 to "
                    f"{self.vocabulary - 1}"
                )
        if request.max_tokens < 1:
            raise UsageError(f"expected at least 1 new token, got {request.max_tokens}")
        max_new_tokens = self.room(len(request.prompt))
        if request.max_tokens > max_new_tokens:
            prompt = counted(len(request.prompt), "token")
            hint = f"; {max_new_tokens} would" if max_new_tokens > 0 else ""
            raise UsageError(
                f"a prompt of {prompt} and {request.max_tokens} new ones do not fit the model's "
                f"context of {self.context}{hint}"
            )
        if not 0 <= request.temperature < inf:
            raise UsageError(
                f"temperature is {request.temperature}; expected a finite number from 0"
            )
        if request.top_k < 0:
            raise UsageError(f"top_k is {request.top_k}; expected at least 1, or 0 for all tokens")
        if not 0 <= request.top_p <= 1:
            raise UsageError(f"top_p is {request.top_p}; expected a number from 0 to 1")
        if not 0 <= request.top_logprobs <= sampling.MAX_TOP_LOGPROBS:
            raise UsageError(
                f"top_logprobs is {request.top_logprobs}; expected 0 to {sampling.MAX_TOP_LOGPROBS}"
            )
        if not all(request.stop):
            raise UsageError("a stop sequence is empty")
        try:
            random.check_seed(request.seed)
        except (TypeError, ValueError) as error:
            raise UsageError(str(error)) from None


def _sample_into(sampled: Array, sequences: list[Sequence], logits: Array) -> None:
    """Sample a token for each sequence from its row of `logits`, and write it into `sampled`.

    `sampled` is (sequences, 2, 1 + top logprobs). Index 0 of its middle dim has tokens, and index 1
    their log probabilities. Column 0 is the sampled token; the likeliest tokens follow.
    """
    positions = [len(sequence.tokens) for sequence in sequences]
    allowed = {
        i: sequence.matcher.allowed for i, sequence in enumerate(sequences) if sequence.matcher
    }
    params = [sequence.params for sequence in sequences]
    tokens, logprobs = sampling.sample_tokens(logits, params, positions, allowed)
    sampled[:, 0, 0] = tokens
    sampled[:, 1, 0] = logprobs
    for i, sequence in enumerate(sequences):
        count = sequence.top_logprobs
        if count:
            top = sampling.likeliest_tokens(logits[i], count, tokens[i], logprobs[i])
            sampled[i, :, 1 : 1 + count] = top
