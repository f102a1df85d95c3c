"""From a client's request for texts to the engine's requests for tokens, and back."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, NamedTuple

from hpcai.core.text import one_line
from hpcai.data.text import Tokens
from hpcai.errors import UsageError
from hpcai.inference.stopping import StopChecker
from hpcai.serve import completions
from hpcai.serve.completions import CompletionChunk, CompletionRequest
from hpcai.serve.errors import HttpError
from hpcai.serve.mailbox import Mailbox, Ticket


class LanguageModel(NamedTuple):
    """A language model, as HTTP sees it. context: the most tokens of a prompt and its answer. submit(prompt, most, body, seed):
    returns what the engine takes.
    """

    name: str
    version: str
    tokens: Tokens
    context: int
    ask: Callable[..., Any]


class Generation(NamedTuple):
    """A request under way: its ticket, how each of its texts is written, and the number of tokens in its prompts."""

    ticket: Ticket
    writers: list[_Detokenizer]
    prompt_tokens: int


class TokenizedRequest(NamedTuple):
    """What a body asks for: the engine's requests and their prompts, one for each text; the stop sequences; the number of tokens
    in the prompts; the tokens that the texts leave out.
    """

    requests: list[Any]
    prompts: list[tuple[int, ...]]
    stops: Sequence[str]
    prompt_tokens: int
    hidden: frozenset[int]


def tokenize(model: LanguageModel, body: CompletionRequest) -> TokenizedRequest:
    """Return what a body asks for; on any thread, since it may take long. Raises: Refused."""
    found, each = completions.choices(body), body.n or 1
    encode = model.tokens.encode if body.add_special_tokens is False else model.tokens.prompt
    prompts = [_prompt_tokens(model, one.prompt, encode) for one in found[::each]]
    most = [_max_tokens(model, prompt, body) for prompt in prompts]
    requests = [model.ask(prompts[i // each], most[i // each], body, one.seed) for i, one in enumerate(found)]
    hidden = model.tokens.special if body.skip_special_tokens else frozenset[int]()
    return TokenizedRequest(
        requests, [one for one in prompts for _ in range(each)], completions.stops(body), sum(map(len, prompts)), hidden
    )


def submit(desk: Mailbox, model: LanguageModel, wanted: TokenizedRequest) -> Generation:
    """Open a request. Raises: Refused."""
    ticket = desk.ask(wanted.requests)
    return Generation(
        ticket,
        [_Detokenizer(model.tokens, prompt, wanted.stops, wanted.hidden) for prompt in wanted.prompts],
        wanted.prompt_tokens,
    )


def _prompt_tokens(
    model: LanguageModel, prompt: str | Sequence[int], encode: Callable[[str], tuple[int, ...]]
) -> tuple[int, ...]:
    try:
        tokens = encode(prompt) if isinstance(prompt, str) else tuple(prompt)
    except UsageError as error:
        raise HttpError(400, f"prompt: {one_line(error)}", "prompt") from None
    if not tokens:
        raise HttpError(400, "prompt: wants at least one token", "prompt")
    if wrong := next((one for one in tokens if not 0 <= one < model.tokens.size), None):
        raise HttpError(400, f"prompt: token {wrong} is not between 0 and {model.tokens.size - 1}", "prompt")
    return tokens


def _max_tokens(model: LanguageModel, prompt: Sequence[int], body: CompletionRequest) -> int:
    """Return how many tokens may follow the prompt: as many as are asked for, or fit if none are."""
    left = model.context + 1 - len(prompt)  # the last token is not read again
    most = left if body.max_tokens is None else body.max_tokens
    if left < max(most, 1):
        said = f"a prompt of {len(prompt)} tokens and max_tokens {max(most, 1)} exceed this model's context of {model.context}"
        raise HttpError(400, said, "max_tokens" if left > 0 else "prompt")
    return most


async def stream_chunks(desk: Mailbox, asked: Generation) -> AsyncIterator[CompletionChunk]:
    """Yield the texts in pieces as they come, until all are complete. Raises: Refused."""
    left = set(range(len(asked.writers)))
    while left:
        index, told = await asked.ticket.part()
        if told.ended == "refused":
            raise HttpError(400, told.message)
        if index in left:
            piece = asked.writers[index].add(index, told)
            if piece.ended:
                left.remove(index)
                desk.stop(asked.ticket, index)
            yield piece


class _Detokenizer:
    """Writes one text: tokens to characters, up to a stop sequence."""

    def __init__(self, tokens: Tokens, prompt: Sequence[int], stops: Sequence[str], hidden: frozenset[int]):
        self._tokens, self._hidden, self._decoder = tokens, hidden, tokens.decoder(prompt)
        self._stopping, self.count, self._length = StopChecker(stops), 0, 0

    def add(self, index: int, told: Any) -> CompletionChunk:
        """Return what this token adds to the text."""
        self.count += 1
        start, ended = self._length, told.ended
        if ended == "stop" or told.token in self._hidden:  # a token that ends the text is no part of it
            decoded, text = self._tokens.decode([told.token]), ""
        else:
            decoded = self._decoder.add(told.token)
            text, self._length = self._stopping.add(decoded), start + len(decoded)
        if ended:
            text += self._stopping.add(self._decoder.end())
        if self._stopping.stopped:
            ended = "stop"
        elif ended:
            text += self._stopping.end()
        return CompletionChunk(index, text, [decoded], [told.logprob], [start], ended)
