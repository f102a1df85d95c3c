"""Tokenizes a client's request for the engine, and detokenizes the engine's outputs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, NamedTuple

from hpcai.common.text import one_line
from hpcai.data.language.chat import ChatTemplate
from hpcai.data.language.detokenizer import BYTE_TOKEN, PROMPT_TAIL, REPLACEMENT
from hpcai.data.language.text import Tokens
from hpcai.data.tokenizer.bpe import ALPHABET, ALPHABET_BYTES
from hpcai.errors import UsageError
from hpcai.tools.inference.stopping import StopChecker
from hpcai.tools.serve import completions
from hpcai.tools.serve.completions import CompletionChunk, CompletionRequest, TokenText
from hpcai.tools.serve.errors import HttpError, context_exceeded
from hpcai.tools.serve.mailbox import Mailbox, Ticket

CHARACTERS_PER_TOKEN = 6
"""More than ordinary text has on average, so a prompt that fits is usually tokenized only once."""

CUT_TOKENS = 1024
"""A bound on how many more tokens a prefix of a text can have than the full text.

Only the words at the cut are tokenized differently.
"""

_BYTE_OF = dict(zip(ALPHABET, ALPHABET_BYTES, strict=True))


class LanguageModel(NamedTuple):
    """A language model as the HTTP routes see it.

    Attributes:
        name: of the model.
        version: of the model.
        tokens: its tokenizer.
        context: the maximum number of tokens of a prompt and its output.
        make_request: make_request(prompt, max_tokens, body, seed) returns a request for the engine.
        template: None for a model that cannot chat.
        aliases: other names to which it answers.
    """

    name: str
    version: str
    tokens: Tokens
    context: int
    make_request: Callable[..., Any]
    template: ChatTemplate | None = None
    aliases: Sequence[str] = ()


class Generation(NamedTuple):
    """A submitted request: its ticket, a detokenizer for each text, and its prompts' length."""

    ticket: Ticket
    detokenizers: list[_Detokenizer]
    prompt_tokens: int


class TokenizedRequest(NamedTuple):
    """A request that is ready for the engine.

    Attributes:
        requests: one for each text.
        prompts: for each text the tokens that it continues; none in a chat.
        stops: the stop sequences.
        prompt_tokens: the number of tokens in the requests' prompts.
        hidden: the tokens that the texts leave out.
    """

    requests: list[Any]
    prompts: list[tuple[int, ...]]
    stops: Sequence[str]
    prompt_tokens: int
    hidden: frozenset[int]


def tokenize(model: LanguageModel, body: CompletionRequest) -> TokenizedRequest:
    """Tokenize and check a request. This may take long, and may run on any thread.

    Raises: HttpError.
    """
    choices = completions.choices(body)
    n = body.n or 1
    # Each prompt occurs n times in a row; it is tokenized once.
    distinct_prompts = [_prompt_tokens(model, choice.prompt, body) for choice in choices[::n]]
    prompts = [prompt for prompt in distinct_prompts for _ in range(n)]
    requests = []
    for prompt, choice in zip(prompts, choices, strict=True):
        max_tokens = body.max_tokens or _room(model, prompt)
        requests.append(model.make_request(prompt, max_tokens, body, choice.seed))
    return TokenizedRequest(
        requests,
        prompts,
        stops=completions.stops(body),
        prompt_tokens=sum(map(len, distinct_prompts)),
        hidden=model.tokens.special if body.skip_special_tokens else frozenset(),
    )


def submit(mailbox: Mailbox, model: LanguageModel, tokenized: TokenizedRequest) -> Generation:
    """Submit a request to the engine. Raises: HttpError."""
    ticket = mailbox.submit(tokenized.requests)
    detokenizers = [
        _Detokenizer(model.tokens, prompt, tokenized.stops, tokenized.hidden)
        for prompt in tokenized.prompts
    ]
    return Generation(ticket, detokenizers, tokenized.prompt_tokens)


def encode_prompt(model: LanguageModel, field: str, text: str) -> tuple[int, ...]:
    """Return the tokens of a text.

    A long text is tried in growing prefixes, so a refusal costs time in proportion to the context.

    field: of the request, for the error.
    Raises: HttpError if a prefix is already too long; UsageError.
    """
    max_prefix_tokens = model.context + CUT_TOKENS
    prefix_characters = CHARACTERS_PER_TOKEN * max_prefix_tokens
    while prefix_characters < len(text):
        prefix_tokens = len(model.tokens.encode(text[:prefix_characters]))
        if prefix_tokens > max_prefix_tokens:
            problem = (
                f"the first {prefix_characters:,} of {len(text):,} characters are "
                f"{prefix_tokens:,} tokens"
            )
            raise context_exceeded(
                f"{field}: {problem}, which exceed this model's context of {model.context}", field
            )
        prefix_characters *= 2
    return model.tokens.encode(text)


def _prompt_tokens(
    model: LanguageModel, prompt: str | Sequence[int], body: CompletionRequest
) -> tuple[int, ...]:
    """Return the tokens of a prompt, after which `max_tokens` must fit. Raises: HttpError."""
    if isinstance(prompt, str):
        bos_tokens = () if body.add_special_tokens is False else model.tokens.begin
        try:
            prompt = bos_tokens + encode_prompt(model, "prompt", prompt)
        except UsageError as error:
            raise HttpError(400, f"prompt: {one_line(error)}", "prompt") from None
    if not prompt:
        raise HttpError(400, "prompt: expected at least one token", "prompt")
    max_new_tokens = _room(model, prompt)
    max_tokens = body.max_tokens or 1
    if max_new_tokens < max_tokens:
        problem = (
            f"a prompt of {len(prompt)} tokens and max_tokens {max_tokens} exceed this model's "
            f"context of {model.context}"
        )
        raise context_exceeded(problem, "max_tokens" if max_new_tokens > 0 else "prompt")
    vocabulary_size = model.tokens.size
    for token in prompt:
        if not 0 <= token < vocabulary_size:
            raise HttpError(
                400, f"prompt: token {token} is not between 0 and {vocabulary_size - 1}", "prompt"
            )
    return tuple(prompt)


def _room(model: LanguageModel, prompt: Sequence[int]) -> int:
    """Return how many tokens fit after a prompt.

    The last token is not read again, and needs no position.
    """
    return model.context + 1 - len(prompt)


async def stream_chunks(mailbox: Mailbox, generation: Generation) -> AsyncIterator[CompletionChunk]:
    """Yield chunks of the texts as they come, until all texts are complete. Raises: HttpError."""
    unfinished = set(range(len(generation.detokenizers)))
    while unfinished:
        index, output = await generation.ticket.next_output()
        if output.ended == "refused":
            raise HttpError(400, output.message)
        if index in unfinished:
            chunk = generation.detokenizers[index].add(index, output)
            if chunk.ended:
                unfinished.remove(index)
                mailbox.cancel_one(generation.ticket, index)
            yield chunk


class _Detokenizer:
    """Converts the tokens of one text to characters, up to a stop sequence."""

    def __init__(
        self, tokens: Tokens, prompt: Sequence[int], stops: Sequence[str], hidden: frozenset[int]
    ):
        self._tokens = tokens
        self._hidden = hidden
        self._decoder = tokens.decoder(prompt)
        self._checker = StopChecker(stops)
        self.count = 0  # of tokens
        self._length = 0  # in characters
        self._previous = tuple(prompt[-PROMPT_TAIL:])

    def add(self, index: int, output: Any) -> CompletionChunk:
        """Return the chunk that the engine's next token adds to the text of choice `index`."""
        self.count += 1
        text_offset = self._length
        finish_reason = output.ended
        if finish_reason == "stop" or output.token in self._hidden:
            # A token that ends the text is not part of it.
            decoded = self._tokens.decode([output.token])
            text = ""
        else:
            decoded = self._decoder.add(output.token)
            text = self._checker.add(decoded)
            self._length = text_offset + len(decoded)
        if finish_reason:  # flush an incomplete character
            text += self._checker.add(self._decoder.end())
        if self._checker.stopped:
            finish_reason = "stop"
        elif finish_reason:
            text += self._checker.end()

        likeliest = [(self._text_of(token), logprob) for token, logprob in output.likeliest]
        if likeliest and output.token not in self._hidden:
            self._previous = (*self._previous, output.token)[-PROMPT_TAIL:]
        return CompletionChunk(
            choice=index,
            text=text,
            tokens=[_token_text(decoded, self._bytes_of(output.token, decoded))],
            logprobs=[output.logprob],
            offsets=[text_offset],
            ended=finish_reason,
            likeliest=[likeliest] if likeliest else (),
        )

    def _text_of(self, token: int) -> TokenText:
        """Return the text that a token would have at this position, with its leading space."""
        decoder = self._tokens.decoder(self._previous)
        text = decoder.add(token) + decoder.end()
        raw = self._bytes_of(token, text)
        if REPLACEMENT in text:  # OpenAI's spelling, which tells parts of characters apart
            text = "bytes:" + "".join(f"\\x{byte:02x}" for byte in raw)
        return _token_text(text, raw)

    def _bytes_of(self, token: int, text: str) -> bytes:
        """Return a token's own bytes. text: the characters that it completes."""
        if text and text.isascii():
            return text.encode()
        piece = self._tokens.piece(token) or ""
        if byte := BYTE_TOKEN.fullmatch(piece):
            return bytes.fromhex(byte[1])
        alone = self._tokens.decode([token])
        if REPLACEMENT not in alone:  # any such mark in the text is from the tokens before
            return text.rpartition(REPLACEMENT)[2].encode()
        if not _BYTE_OF.keys() >= set(piece):
            return alone.encode()
        return bytes(_BYTE_OF[character] for character in piece)


def _token_text(text: str, raw: bytes) -> TokenText:
    token = TokenText(text)
    token.raw = raw
    return token
