"""OpenAI's completions: what a client may ask for, and the answers in their shape."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from hpcai.serve import errors
from hpcai.serve.errors import HttpError

MAX_CHOICES, MAX_STOPS = 128, 4
"""Texts that a request may ask for, and its stop sequences."""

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
"""Fields of OpenAI's, vLLM's and other servers that have no effect here, with the values that ask for none. null asks for none in
any field.
"""

Seed = Annotated[int, Field(ge=-(2**63), lt=2**63)]

# A check of a list ends at its first error: a long one could have millions, for which memory and time would be taken.
Prompt = Annotated[list[int], Field(fail_fast=True)]
Texts = Annotated[list[str], Field(fail_fast=True, max_length=MAX_CHOICES)]
Prompts = Annotated[list[Prompt], Field(fail_fast=True, max_length=MAX_CHOICES)]


class StreamOptions(BaseModel):
    """How a stream ends."""

    model_config = ConfigDict(extra="allow", strict=True)
    include_usage: bool | None = False
    include_obfuscation: bool | None = False
    continuous_usage_stats: Literal[False] | None = False


class CompletionRequest(BaseModel):
    """A request for texts. `parse_request` looks at the fields that are not here, of which pydantic would list each.

    ignore_eos, stop_token_ids, add_special_tokens and skip_special_tokens are vLLM's.
    """

    model_config = ConfigDict(extra="allow", strict=True)
    model: str
    prompt: str | Texts | Prompt | Prompts
    max_tokens: Annotated[int, Field(ge=1)] | None = 16
    temperature: Annotated[float, Field(ge=0, le=2, allow_inf_nan=False)] | None = 1.0
    top_p: Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)] | None = 1.0
    top_k: Annotated[int, Field(ge=-1)] | None = 0
    n: Annotated[int, Field(ge=1, le=MAX_CHOICES)] | None = 1
    stop: str | Texts | None = None
    seed: Seed | None = None
    stream: bool | None = False
    stream_options: StreamOptions | None = None
    logprobs: Annotated[int, Field(ge=0, le=0)] | None = None
    user: str | None = None
    request_id: str | None = None
    ignore_eos: bool | None = False
    stop_token_ids: Annotated[list[int], Field(fail_fast=True, max_length=MAX_CHOICES)] | None = None
    add_special_tokens: bool | None = True
    skip_special_tokens: bool | None = False

    @field_validator("stream_options")
    @classmethod
    def _known(cls, value: Any) -> Any:
        if value is not None and (wrong := _unsupported(value.model_extra)):
            raise ValueError(f"has no field {wrong[0]!r}")
        return value

    @field_validator("stop")
    @classmethod
    def _few_stops(cls, value: Any) -> Any:
        stops = [value] if isinstance(value, str) else value or []
        if len(stops) > MAX_STOPS or "" in stops:
            raise ValueError(f"wants up to {MAX_STOPS} texts that are not empty")
        return value


PROMPT_ERROR = f"wants a text, a list of texts, a list of tokens, or a list of lists of tokens; of texts {MAX_CHOICES} at most"


def parse_request(raw: bytes) -> CompletionRequest:
    """Return the request in a JSON text. Raises: Refused, with the first field that is wrong."""
    errors.check_json_size(raw)
    try:
        body = CompletionRequest.model_validate_json(raw)
    except ValidationError as error:
        first: Any = error.errors(include_url=False, include_input=False, include_context=False)[0]
    else:
        wrong = _unsupported(body.model_extra)
        if wrong is None:
            return body
        first = {"loc": (wrong[0],), "type": "unknown", "msg": wrong[1]}
    field = str(first["loc"][0]) if first["loc"] else None
    said = PROMPT_ERROR if field == "prompt" and first["type"] != "missing" else first["msg"].removeprefix("Value error, ")
    raise HttpError(400, f"{field}: {said}" if field else f"the body is not as it should be: {said}", field)


def _unsupported(extra: dict[str, Any] | None) -> tuple[str, str] | None:
    """Return the first field that asks for what there is not, and what is wrong with it."""
    for name, value in (extra or {}).items():
        if value is not None and value not in UNSUPPORTED_FIELDS.get(name, ()):
            return name[
                :80
            ], "is not supported here; leave it out" if name in UNSUPPORTED_FIELDS else "there is no such field here"
    return None


class SeededPrompt(NamedTuple):
    """One text that a request asks for. seed: of its random numbers."""

    prompt: str | Sequence[int]
    seed: int


def choices(body: CompletionRequest) -> list[SeededPrompt]:
    """Return the texts that the request asks for, in the order of their answers: `n` for each prompt, each with its own seed."""
    several = isinstance(body.prompt, list) and not (body.prompt and isinstance(body.prompt[0], int))
    prompts: Any = body.prompt if several else [body.prompt]
    seed, count = secrets.randbits(62) if body.seed is None else body.seed, body.n or 1
    if not 1 <= len(prompts) * count <= MAX_CHOICES:
        raise HttpError(400, f"prompt: wants 1 to {MAX_CHOICES} texts in all, got {len(prompts) * count}", "prompt")
    return [SeededPrompt(prompt, (seed + i) % 2**63) for prompt in prompts for i in range(count)]


def stops(body: CompletionRequest) -> list[str]:
    """Return the stop sequences."""
    return [body.stop] if isinstance(body.stop, str) else body.stop or []


class CompletionChunk(NamedTuple):
    """A piece of one of the texts, whose number is `choice`. tokens, logprobs, offsets: its tokens as texts, their logarithmic
    probabilities, and where they begin in the whole text. ended: why the text ends; empty if it goes on.
    """

    choice: int
    text: str
    tokens: Sequence[str] = ()
    logprobs: Sequence[float] = ()
    offsets: Sequence[int] = ()
    ended: str = ""


def response(name: str, model: str, written: Sequence[CompletionChunk], with_logprobs: bool) -> dict[str, Any]:
    """Return an answer, or a piece of a stream, in OpenAI's shape."""
    return {
        "id": name,
        "object": "text_completion",
        "created": int(time.time()),
        "model": model,
        "choices": [
            {
                "index": one.choice,
                "text": one.text,
                "logprobs": _logprobs(one) if with_logprobs else None,
                "finish_reason": one.ended or None,
            }
            for one in written
        ],
    }


def _logprobs(one: CompletionChunk) -> dict[str, Any]:
    lists = {"tokens": [*one.tokens], "token_logprobs": [*one.logprobs], "text_offset": [*one.offsets]}
    return lists | {"top_logprobs": None}


def usage(asked: int, made: int) -> dict[str, int]:
    """Return the numbers of tokens that were read and written."""
    return {"prompt_tokens": asked, "completion_tokens": made, "total_tokens": asked + made}


def join_chunks(pieces: Sequence[CompletionChunk]) -> CompletionChunk:
    """Return the pieces of one choice as one."""
    names = ("tokens", "logprobs", "offsets")
    tokens, logprobs, offsets = ([one for piece in pieces for one in getattr(piece, name)] for name in names)
    return CompletionChunk(pieces[0].choice, "".join(one.text for one in pieces), tokens, logprobs, offsets, pieces[-1].ended)
