"""OpenAI's completions API: the fields of a request, and the format of a response."""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, TypeVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from hpcai.tools.inference.sampling import MAX_TOP_LOGPROBS
from hpcai.tools.serve import parsing
from hpcai.tools.serve.errors import HttpError

MAX_CHOICES = 128
"""The maximum number of texts in a request."""

MAX_STOPS = 4
"""The maximum number of stop sequences."""

UNSUPPORTED_FIELDS: dict[str, tuple[Any, ...]] = {
    "allowed_token_ids": ([],),
    "bad_words": ([],),
    "best_of": (1,),
    "early_stopping": (False,),
    "echo": (False,),
    "frequency_penalty": (0,),
    "include_stop_str_in_output": (False,),
    "length_penalty": (1,),
    "logit_bias": ({},),
    "logits_processors": ([],),
    "min_p": (0,),
    "min_tokens": (0,),
    "presence_penalty": (0,),
    "priority": (0,),
    "repetition_penalty": (1,),
    "response_format": ({"type": "text"},),
    "return_token_ids": (False,),
    "return_tokens_as_token_ids": (False,),
    "spaces_between_special_tokens": (False, True),
    "suffix": ("",),
    "typical_p": (1,),
    "use_beam_search": (False,),
}
"""Fields of OpenAI, vLLM and other servers that are not implemented.

Each has the values that turn it off, which are accepted. null turns off any field.
"""

Seed = Annotated[int, Field(ge=-(2**63), lt=2**63)]

# Validation of a list stops at its first error: a long list could have millions, which would take
# memory and time.
Prompt = Annotated[list[int], Field(fail_fast=True)]
Texts = Annotated[list[str], Field(fail_fast=True, max_length=MAX_CHOICES)]
Prompts = Annotated[list[Prompt], Field(fail_fast=True, max_length=MAX_CHOICES)]
StopTokens = Annotated[list[int], Field(fail_fast=True, max_length=MAX_CHOICES)]


class StreamOptions(BaseModel):
    """How a stream ends."""

    model_config = ConfigDict(extra="allow", strict=True)
    include_usage: bool | None = False
    include_obfuscation: bool | None = False
    continuous_usage_stats: Literal[False] | None = False


class GenerationFields(BaseModel):
    """The fields that completions and chats share.

    `parse_as` checks the extra fields, since pydantic would list every one.

    ignore_eos, stop_token_ids and skip_special_tokens are vLLM's.
    """

    model_config = ConfigDict(extra="allow", strict=True)
    unsupported: ClassVar[Mapping[str, tuple[Any, ...]]] = UNSUPPORTED_FIELDS
    model: str
    temperature: Annotated[float, Field(ge=0, le=2, allow_inf_nan=False)] | None = 1.0
    top_p: Annotated[float, Field(ge=0, le=1, allow_inf_nan=False)] | None = 1.0
    top_k: Annotated[int, Field(ge=-1)] | None = 0
    n: Annotated[int, Field(ge=1, le=MAX_CHOICES)] | None = 1
    stop: str | Texts | None = None
    seed: Seed | None = None
    stream: bool | None = False
    stream_options: StreamOptions | None = None
    user: str | None = None
    request_id: str | None = None
    ignore_eos: bool | None = False
    stop_token_ids: StopTokens | None = None
    skip_special_tokens: bool | None = None

    @field_validator("stream_options")
    @classmethod
    def _check_stream_options(cls, value: Any) -> Any:
        if value is not None:
            unknown_field = _unsupported(value.model_extra, UNSUPPORTED_FIELDS)
            if unknown_field is not None:
                raise ValueError(f"has no field {unknown_field[:80]!r}")
        return value

    @field_validator("stop")
    @classmethod
    def _check_stop(cls, value: Any) -> Any:
        stops = [value] if isinstance(value, str) else value or []
        if len(stops) > MAX_STOPS or "" in stops:
            raise ValueError(f"expected up to {MAX_STOPS} texts that are not empty")
        return value


class CompletionRequest(GenerationFields):
    """A request for texts that continue prompts. add_special_tokens is vLLM's."""

    prompt: str | Texts | Prompt | Prompts
    max_tokens: Annotated[int, Field(ge=1)] | None = 16
    logprobs: Annotated[int, Field(ge=0, le=MAX_TOP_LOGPROBS)] | None = None
    add_special_tokens: bool | None = True


Fields = TypeVar("Fields", bound=GenerationFields)

PROMPT_ERROR = (
    "expected a text, a list of texts, a list of tokens, or a list of lists of tokens; "
    f"{MAX_CHOICES} texts at most"
)


def parse_request(raw: bytes) -> CompletionRequest:
    """Return the completion request in a JSON text. Raises: as `parse_as`."""
    return parse_as(CompletionRequest, raw)


def parse_as(kind: type[Fields], raw: bytes) -> Fields:
    """Return the request in a JSON text. Raises: HttpError, with the first field that is wrong."""
    try:
        body = parsing.parse_body(kind, raw)
    except ValidationError as error:
        errors = error.errors(include_url=False, include_input=False, include_context=False)
        raise _to_http_error(errors[0]) from None
    name = _unsupported(body.model_extra, kind.unsupported)
    if name is None:
        return body
    if name in kind.unsupported:
        raise HttpError(
            400, f"{name}: is not supported here; leave it out", name, code="unsupported_parameter"
        )
    raise HttpError(
        400, f"{name[:80]}: there is no such field here", name[:80], code="unknown_parameter"
    )


def _to_http_error(error: Mapping[str, Any]) -> HttpError:
    """Return the HttpError for one of pydantic's errors."""
    problem = error["msg"].removeprefix("Value error, ")
    if not error["loc"]:
        return HttpError(400, f"the body is invalid: {problem}")
    field = str(error["loc"][0])
    is_missing = error["type"] == "missing"
    if field == "prompt" and not is_missing:
        problem = PROMPT_ERROR
    location = field
    if field in ("messages", "response_format"):  # they have fields of their own
        for key in error["loc"][1:]:
            location += f"[{key}]" if isinstance(key, int) else f".{key}"
    code = "missing_required_parameter" if is_missing else "invalid_value"
    return HttpError(400, f"{location}: {problem}", field, code=code)


def _unsupported(
    extra: dict[str, Any] | None, neutral: Mapping[str, tuple[Any, ...]]
) -> str | None:
    """Return the name of the first unsupported or unknown field; None if there is none.

    `extra` has the fields that the pydantic model does not declare. A field is accepted if it is
    null, or has one of the values that `neutral` lists for its name.
    """
    for name, value in (extra or {}).items():
        if value is not None and value not in neutral.get(name, ()):
            return name
    return None


class SeededPrompt(NamedTuple):
    """The prompt of one requested text, and the seed for its sampling."""

    prompt: str | Sequence[int]
    seed: int


def choices(body: CompletionRequest) -> list[SeededPrompt]:
    """Return the requested texts in order: `n` for each prompt, each with its own seed."""
    is_single = isinstance(body.prompt, str) or (body.prompt and isinstance(body.prompt[0], int))
    prompts: Any = [body.prompt] if is_single else body.prompt
    seed = secrets.randbits(62) if body.seed is None else body.seed
    count = body.n or 1
    total = len(prompts) * count
    if not 1 <= total <= MAX_CHOICES:
        raise HttpError(
            400, f"prompt: expected 1 to {MAX_CHOICES} texts in all, got {total}", "prompt"
        )
    return [SeededPrompt(prompt, (seed + i) % 2**63) for prompt in prompts for i in range(count)]


def stops(body: CompletionRequest) -> list[str]:
    """Return the stop sequences."""
    return [body.stop] if isinstance(body.stop, str) else body.stop or []


class TokenText(str):
    """A token's text, with the token's own bytes, which may be a part of a character."""

    raw: bytes


class CompletionChunk(NamedTuple):
    """A piece of one generated text.

    Attributes:
        choice: the index of the text.
        text: the new characters.
        tokens: its tokens as strings.
        logprobs: their log probabilities.
        offsets: their offsets in the whole text.
        ended: the finish reason; empty if more follows.
        likeliest: for each token, the likeliest tokens at its position with their log
            probabilities; empty unless requested.
    """

    choice: int
    text: str
    tokens: Sequence[TokenText] = ()
    logprobs: Sequence[float] = ()
    offsets: Sequence[int] = ()
    ended: str = ""
    likeliest: Sequence[Sequence[tuple[TokenText, float]]] = ()


def response(
    name: str, model: str, chunks: Sequence[CompletionChunk], with_logprobs: bool
) -> dict[str, Any]:
    """Return a response, or an event of a stream, in OpenAI's format."""
    return {
        "id": name,
        "object": "text_completion",
        "created": int(time.time()),
        "model": model,
        "choices": [
            {
                "index": chunk.choice,
                "text": chunk.text,
                "logprobs": _logprobs(chunk) if with_logprobs else None,
                "finish_reason": chunk.ended or None,
            }
            for chunk in chunks
        ],
    }


class CompletionReply:
    """Formats the response to one request: as a whole, or each event of its stream."""

    def __init__(self, model: str, body: CompletionRequest):
        self._name = f"cmpl-{secrets.token_hex(12)}"
        self._model = model
        self.with_logprobs = body.logprobs is not None

    def format(self, chunks: Sequence[CompletionChunk]) -> dict[str, Any]:
        """Return a response with these chunks."""
        return response(self._name, self._model, chunks, self.with_logprobs)

    def events(self, chunk: CompletionChunk) -> list[dict[str, Any]]:
        """Return the events of a stream for its next chunk."""
        return [self.format([chunk])]


def _logprobs(chunk: CompletionChunk) -> dict[str, Any]:
    """Return the "logprobs" object of a choice, in the format of OpenAI's completions."""
    top_logprobs = [_by_text(pairs) for pairs in chunk.likeliest]
    return {
        "tokens": [*chunk.tokens],
        "token_logprobs": [*chunk.logprobs],
        "text_offset": [*chunk.offsets],
        "top_logprobs": top_logprobs or None,
    }


def _by_text(likeliest: Sequence[tuple[str, float]]) -> dict[str, float]:
    """Return the log probability of each text.

    Of several tokens with the same text the likeliest counts.
    """
    logprobs = dict[str, float]()
    for text, logprob in likeliest:
        logprobs.setdefault(text, logprob)
    return logprobs


def usage(prompt_tokens: int, completion_tokens: int) -> dict[str, int]:
    """Return the `usage` field of a response."""
    return {
        "prompt_tokens": prompt_tokens,
        "completion_tokens": completion_tokens,
        "total_tokens": prompt_tokens + completion_tokens,
    }


def join_chunks(chunks: Sequence[CompletionChunk]) -> CompletionChunk:
    """Join the chunks of one choice."""
    return CompletionChunk(
        choice=chunks[0].choice,
        text="".join(chunk.text for chunk in chunks),
        tokens=[token for chunk in chunks for token in chunk.tokens],
        logprobs=[logprob for chunk in chunks for logprob in chunk.logprobs],
        offsets=[offset for chunk in chunks for offset in chunk.offsets],
        ended=chunks[-1].ended,
        likeliest=[pairs for chunk in chunks for pairs in chunk.likeliest] or (),
    )
