"""OpenAI's chat API: the fields of a request, its prompt, and the format of a response."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, ClassVar, Literal

from pydantic import BaseModel, ConfigDict, Field, field_validator

from hpcai.common.text import one_line
from hpcai.data.language.chat import MAX_CHARACTERS
from hpcai.errors import UsageError
from hpcai.tools.inference.sampling import MAX_TOP_LOGPROBS
from hpcai.tools.serve import completions, texts
from hpcai.tools.serve.completions import (
    CompletionChunk,
    CompletionRequest,
    GenerationFields,
    TokenText,
)
from hpcai.tools.serve.errors import HttpError, context_exceeded
from hpcai.tools.serve.texts import LanguageModel, TokenizedRequest

MAX_MESSAGES = 4096
MAX_SCHEMA_CHARACTERS = 1 << 15

UNSUPPORTED_FIELDS = completions.UNSUPPORTED_FIELDS | {
    "add_generation_prompt": (True,),
    "add_special_tokens": (False,),
    "audio": (),
    "chat_template": (),
    "continue_final_message": (False,),
    "documents": ([],),
    "function_call": ("none", "auto"),
    "functions": ([],),
    "include_reasoning": (True,),
    "modalities": (["text"],),
    "moderation": (),
    "parallel_tool_calls": (False, True),
    "prediction": (),
    "reasoning_effort": (),
    "store": (False,),
    "tool_choice": ("none", "auto"),
    "tools": ([],),
    "verbosity": ("medium",),
    "web_search_options": (),
}

ANY_OBJECT = {"type": "object"}

RESERVED_VARIABLES = ("self", "tokens", "messages", "add_generation_prompt", "tools")
"""Names that `chat_template_kwargs` may not have."""


class ChatMessage(BaseModel):
    """A message. Its other fields must be null or empty, as in an answer that a client sends back.

    parsed: OpenAI's client adds it to an answer in JSON. It repeats the content.
    """

    model_config = ConfigDict(extra="allow", strict=True)
    role: Literal["system", "developer", "user", "assistant"]
    content: str
    name: str | None = None
    reasoning_content: str | None = None
    parsed: Any = Field(None, exclude=True)

    @field_validator("content", mode="before")
    @classmethod
    def _join_parts(cls, value: Any) -> Any:
        """Join content that is a list of text parts with newlines; return other content as is."""
        if not isinstance(value, list):
            return value
        for part in value:
            kind = part.get("type") if isinstance(part, dict) else type(part).__name__
            if kind != "text" or not isinstance(part.get("text"), str):
                raise ValueError(
                    'expected parts such as {"type": "text", "text": "..."}, got one of type '
                    f"{str(kind)[:40]}"
                )
        return "\n".join(part["text"] for part in value)


class JsonSchema(BaseModel):
    """The schema of an answer.

    It is always enforced, whatever `strict` says. By default it allows any object.
    """

    model_config = ConfigDict(strict=True)
    definition: dict[str, Any] = Field(ANY_OBJECT, alias="schema")


class ResponseFormat(BaseModel):
    """Whether an answer is free text, any JSON object, or JSON of a schema."""

    model_config = ConfigDict(strict=True)
    type: Literal["text", "json_object", "json_schema"]
    json_schema: JsonSchema | None = None


class ChatRequest(GenerationFields):
    """A request for the next message.

    chat_template_kwargs is vLLM's. The fields after it do not change an answer.
    """

    unsupported: ClassVar = UNSUPPORTED_FIELDS
    messages: Annotated[
        list[ChatMessage], Field(fail_fast=True, min_length=1, max_length=MAX_MESSAGES)
    ]
    max_tokens: Annotated[int, Field(ge=1)] | None = None
    max_completion_tokens: Annotated[int, Field(ge=1)] | None = None
    logprobs: bool | None = False
    top_logprobs: Annotated[int, Field(ge=0, le=MAX_TOP_LOGPROBS)] | None = None
    response_format: ResponseFormat | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    metadata: dict[str, Any] | None = None
    prompt_cache_key: str | None = None
    prompt_cache_options: dict[str, Any] | None = None
    prompt_cache_retention: str | None = None
    safety_identifier: str | None = None
    service_tier: str | None = None


def tokenize(model: LanguageModel, body: ChatRequest) -> TokenizedRequest:
    """Render, tokenize and check a request. This may take long, and may run on any thread.

    Raises: HttpError.
    """
    if body.top_logprobs and not body.logprobs:
        raise HttpError(400, "top_logprobs: needs logprobs: true", "top_logprobs")
    schema = _schema(body)
    prompt = _render_prompt(model, body)
    limit_field = "max_completion_tokens" if body.max_completion_tokens else "max_tokens"
    max_tokens = getattr(body, limit_field)
    _require_room(model, len(prompt), max_tokens, limit_field)

    # From here on, a chat is a completion of the rendered prompt.
    assert model.template is not None
    stop_token_ids = [*(body.stop_token_ids or ())]
    if not body.ignore_eos:
        stop_token_ids += model.template.end_tokens(model.tokens)
    fields: dict[str, Any] = {name: getattr(body, name) for name in GenerationFields.model_fields}
    fields |= {
        "prompt": [*prompt],
        "max_tokens": max_tokens,
        "logprobs": body.top_logprobs,
        "skip_special_tokens": body.skip_special_tokens is not False,
        "stop_token_ids": stop_token_ids,
    }
    tokenized = texts.tokenize(model, CompletionRequest.model_construct(**fields))
    requests = tokenized.requests
    if schema:
        requests = [request._replace(json_schema=schema) for request in requests]
    # An answer is a text of its own, with no leading space, so it continues no prompt.
    return tokenized._replace(requests=requests, prompts=[()] * len(requests))


def _require_room(
    model: LanguageModel, prompt_length: int, max_tokens: int | None, limit_field: str
) -> None:
    """Raise HttpError unless the prompt and `max_tokens`, or one token, fit into the context."""
    # The last generated token is not read again, so it needs no position: hence the + 1.
    max_new_tokens = model.context + 1 - prompt_length
    if max_new_tokens < 1:
        raise context_exceeded(
            f"messages of {prompt_length} tokens exceed this model's context of {model.context}; "
            "shorten the conversation",
            "messages",
        )
    if max_tokens and max_new_tokens < max_tokens:
        raise context_exceeded(
            f"messages of {prompt_length} tokens and {limit_field} {max_tokens} exceed this "
            f"model's context of {model.context}; at most {max_new_tokens} new tokens fit",
            limit_field,
        )


def _render_prompt(model: LanguageModel, body: ChatRequest) -> tuple[int, ...]:
    """Return the tokens of the conversation, rendered by the model's chat template."""
    if model.template is None:
        raise HttpError(
            400,
            f"{model.name} has no chat template; ask /v1/completions, by which it continues a text",
            "model",
        )
    for index, message in enumerate(body.messages):
        extra = message.model_extra or {}
        unsupported = next((name for name, value in extra.items() if value), "")
        if unsupported:
            raise HttpError(
                400,
                f"messages[{index}].{unsupported[:80]}: is not supported here; leave it out",
                "messages",
            )
    variables = body.chat_template_kwargs or {}
    for name in RESERVED_VARIABLES:
        if name in variables:
            raise HttpError(
                400, f"chat_template_kwargs: {name} cannot be set", "chat_template_kwargs"
            )

    messages = []
    for message in body.messages:
        fields = message.model_dump(include=set(ChatMessage.model_fields))
        if message.role == "developer":
            fields["role"] = "system"
        messages.append(fields)
    template = model.template._replace(origin="the chat template")  # without its path
    tokens = model.tokens._replace(encode=partial(texts.encode_prompt, model, "messages"))
    try:
        return template.prompt(tokens, messages, **variables)
    except UsageError as error:
        if sum(len(message.content) for message in body.messages) > MAX_CHARACTERS:
            raise context_exceeded(
                f"messages: {one_line(error)}; shorten the conversation", "messages"
            ) from None
        raise HttpError(400, f"messages: {one_line(error)}", "messages") from None


def _schema(body: ChatRequest) -> str:
    """Return the JSON schema of the answer as a text; empty for a free answer.

    Raises: HttpError.
    """
    response_format = body.response_format
    if response_format is None or response_format.type == "text":
        return ""
    if (response_format.type == "json_schema") != (response_format.json_schema is not None):
        raise HttpError(
            400,
            "response_format: the type json_schema and the field json_schema go together",
            "response_format",
        )
    if body.ignore_eos:
        raise HttpError(
            400,
            "ignore_eos: an answer in JSON ends with its last bracket; leave it out",
            "ignore_eos",
        )
    schema = json.dumps(
        ANY_OBJECT
        if response_format.json_schema is None
        else response_format.json_schema.definition
    )
    if len(schema) > MAX_SCHEMA_CHARACTERS:
        problem = (
            f"expected a schema of at most {MAX_SCHEMA_CHARACTERS:,} characters, got "
            f"{len(schema):,}"
        )
        raise HttpError(400, f"response_format: {problem}", "response_format")
    return schema


class ChatReply:
    """Formats the response to one request: as a whole, or each event of its stream."""

    def __init__(self, model: str, body: ChatRequest):
        kind = "chat.completion.chunk" if body.stream else "chat.completion"
        self._head = {
            "id": f"chatcmpl-{secrets.token_hex(12)}",
            "object": kind,
            "created": int(time.time()),
            "model": model,
        }
        self._stream = body.stream
        self._started_choices = set[int]()
        self.with_logprobs = bool(body.logprobs)

    def format(self, chunks: Sequence[CompletionChunk]) -> dict[str, Any]:
        """Return a response with these chunks."""
        return self._head | {"choices": [self._choice(chunk) for chunk in chunks]}

    def events(self, chunk: CompletionChunk) -> list[dict[str, Any]]:
        """Return the events of a stream for its next chunk.

        A text begins with an event that has only the role: OpenAI's client counts the logprobs of a
        first event twice.
        """
        if chunk.choice in self._started_choices:
            return [self.format([chunk])]
        self._started_choices.add(chunk.choice)
        opening = {
            "index": chunk.choice,
            "delta": {"role": "assistant", "content": ""},
            "logprobs": None,
            "finish_reason": None,
        }
        return [self._head | {"choices": [opening]}, self.format([chunk])]

    def _choice(self, chunk: CompletionChunk) -> dict[str, Any]:
        """Return an element of "choices", with a "delta" in a stream and a "message" otherwise."""
        choice: dict[str, Any] = {"index": chunk.choice}
        if self._stream:
            choice["delta"] = {"content": chunk.text}
        else:
            choice["message"] = {"role": "assistant", "content": chunk.text}
        choice["logprobs"] = {"content": _logprobs(chunk)} if self.with_logprobs else None
        choice["finish_reason"] = chunk.ended or None
        return choice


def _logprobs(chunk: CompletionChunk) -> list[dict[str, Any]]:
    """Return OpenAI's chat logprobs of a chunk: an entry for each token, with its alternatives."""

    def entry(token: TokenText, logprob: float) -> dict[str, Any]:
        return {"token": token, "logprob": logprob, "bytes": [*token.raw]}

    alternatives = chunk.likeliest or [()] * len(chunk.tokens)
    entries = []
    for token, logprob, likeliest in zip(chunk.tokens, chunk.logprobs, alternatives, strict=True):
        top_logprobs = [entry(*pair) for pair in likeliest]
        entries.append(entry(token, logprob) | {"top_logprobs": top_logprobs})
    return entries
