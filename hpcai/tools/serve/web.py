"""The routes of the server, and its metrics for Prometheus."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib import resources
from typing import Any

import numpy as np
from fastapi import FastAPI, Request, Response
from fastapi.responses import HTMLResponse, JSONResponse, StreamingResponse
from starlette.convertors import StringConvertor, register_url_convertor

from hpcai.common.text import one_line
from hpcai.common.version import __version__
from hpcai.common.xp import Array
from hpcai.data.dataset import unseen_warnings
from hpcai.errors import DataError
from hpcai.monitor.exposition import CONTENT_TYPE, Exposition
from hpcai.monitor.metrics import SERVING
from hpcai.tools.inference.row_engine import RowModel, RowRequest, tensor_metadata
from hpcai.tools.serve import chat, completions, middleware, tensors, texts
from hpcai.tools.serve.chat import ChatReply, ChatRequest
from hpcai.tools.serve.completions import (
    CompletionChunk,
    CompletionReply,
    CompletionRequest,
    Fields,
    GenerationFields,
)
from hpcai.tools.serve.errors import HttpError, unavailable
from hpcai.tools.serve.mailbox import Mailbox, Ticket
from hpcai.tools.serve.settings import NAME_IN_PATH
from hpcai.tools.serve.texts import Generation, LanguageModel, TokenizedRequest

BINARY_EXTENSION = "binary_tensor_data"

MAX_WARNING_LENGTH = 1000
"""The maximum number of characters of a warning in a response."""

IGNORED_PARAMETERS = ("priority", "timeout")
"""Parameters of Triton's clients for queues that this server does not have."""

LARGE_BODY_BYTES = 1 << 16
"""Bodies of this size or more are parsed on a separate thread, so that other requests go on."""

LARGE_ANSWER_LOGPROBS = 1 << 10
"""A response with more log probabilities is formatted on that thread too."""

OPENAI_ROUTES = "/v1/models, /v1/completions and /v1/chat/completions"
TEXT_INPUTS = [tensor_metadata("text_input", "BYTES", -1)]
TEXT_OUTPUTS = [tensor_metadata("text_output", "BYTES", -1)]


class _ModelName(StringConvertor):
    """The part of a route that names a model."""

    regex = NAME_IN_PATH


register_url_convertor("hpcai_model", _ModelName())


class ServerMetrics:
    """The metrics of one server."""

    def __init__(self, mailbox: Mailbox):
        exposition = Exposition(SERVING)
        self.exposition = exposition
        self.first_token = exposition.of("hpcai_first_token_seconds")
        self.prompt_tokens = exposition.of("hpcai_prompt_tokens_total")
        self.generated_tokens = exposition.of("hpcai_generated_tokens_total")
        gauges = {
            "hpcai_ready": lambda: not mailbox.why_not_ready(),
            "hpcai_open_requests": lambda: len(mailbox.open),
            "hpcai_cache_pages_used": lambda: mailbox.pages[0],
            "hpcai_cache_pages_free": lambda: mailbox.pages[1],
        }
        for name, gauge in gauges.items():
            exposition.of(name).set_function(gauge)

    def count(self, route: Any, status: int, seconds: float) -> None:
        """Count a request.

        Requests without a route share one label, so that clients cannot create new labels.
        """
        name = getattr(route, "path_format", "none")
        self.exposition.of("hpcai_requests_total", name, str(status)).inc()
        self.exposition.of("hpcai_request_seconds", name).observe(seconds)


class Routes:
    """The route handlers. Their names and docstrings appear in /openapi.json.

    Args:
        mailbox: takes their requests, and has the served model.
        max_response_bytes: the limit for a response's arrays.
    """

    def __init__(self, mailbox: Mailbox, max_response_bytes: int):
        self.mailbox = mailbox
        self.max_response_bytes = max_response_bytes
        self.metrics = ServerMetrics(mailbox)
        self.created = int(time.time())
        # One large job at a time, to bound memory.
        self._large_executor = ThreadPoolExecutor(1, "hpcai large")
        self._small_executor = ThreadPoolExecutor(4, "hpcai small")

    # Health, the page, metrics.

    async def live(self) -> Response:
        """Say that the server answers, also in the JSON that KServe's client reads."""
        return JSONResponse({"live": True})

    async def ready(self) -> Response:
        """Say whether all ranks compute."""
        reason = self.mailbox.why_not_ready()
        if reason:
            raise unavailable(reason)
        return JSONResponse({"ready": True})

    async def page(self) -> Response:
        """Return a page on which to try the model."""
        return HTMLResponse(resources.files("hpcai.tools.serve").joinpath("page.html").read_text())

    async def count(self) -> Response:
        """Return the metrics for Prometheus."""
        return Response(self.metrics.exposition.page(), media_type=CONTENT_TYPE)

    # OpenAI's API.

    async def models(self) -> Any:
        """List the model."""
        return {"object": "list", "data": [self._model_card()]}

    async def model(self, name: str) -> Any:
        """Describe the model."""
        self._find_model(name)  # raises 404 for another name
        return self._model_card() | {"id": name}

    def _model_card(self) -> dict[str, Any]:
        model = self.mailbox.model
        card = {"id": model.name, "object": "model", "created": self.created, "owned_by": "hpcai"}
        if isinstance(model, LanguageModel) and model.template is not None:
            card |= {"max_model_len": model.context, "chat": True}
        return card

    def _find_model(self, name: str, version: str | None = None) -> Any:
        """Return the model. Raises: HttpError if it has another name or version."""
        model = self.mailbox.model
        aliases = model.aliases if isinstance(model, LanguageModel) else ()
        if name != model.name and name not in aliases:
            raise HttpError(
                404,
                f"there is no model {name[:80]!r} here, but {model.name}",
                "model",
                code="model_not_found",
            )
        if version not in (None, model.version):
            raise HttpError(
                404,
                f"there is no version {version[:80]!r} of {model.name} here, but {model.version}",
            )
        return model

    async def _offload(self, is_large: bool, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function, on another thread if its work is large."""
        if not is_large:
            return function(*arguments)
        return await asyncio.get_running_loop().run_in_executor(
            self._large_executor, function, *arguments
        )

    async def _tokenize(
        self, body_bytes: int, function: Callable[..., Any], *arguments: Any
    ) -> Any:
        """Call a function that tokenizes a body of this size on another thread.

        Small bodies do not wait for large ones.
        """
        executor = self._small_executor if body_bytes < LARGE_BODY_BYTES else self._large_executor
        return await asyncio.get_running_loop().run_in_executor(executor, function, *arguments)

    def _language_model(self, name: str) -> LanguageModel:
        """Return the served model. Raises: HttpError unless it is a language model of this name."""
        model = self._find_model(name)
        if not isinstance(model, LanguageModel):
            raise HttpError(
                400,
                f"{model.name} is not a language model; ask /v2/models/{model.name}/infer",
                "model",
            )
        return model

    async def complete(self, request: Request) -> Response:
        """Generate texts that continue prompts."""
        return await self._generate(request, CompletionRequest, texts.tokenize, CompletionReply)

    async def chat(self, request: Request) -> Response:
        """Generate the next message of a conversation."""
        return await self._generate(request, ChatRequest, chat.tokenize, ChatReply)

    async def _generate(
        self,
        request: Request,
        kind: type[Fields],
        tokenize: Callable[[LanguageModel, Fields], TokenizedRequest],
        make_reply: Callable[[str, Fields], CompletionReply | ChatReply],
    ) -> Response:
        """Return the response to a request for texts, whose body is of this kind.

        If the body asks for a stream, it sends server-sent events as tokens come. Otherwise this
        waits for all texts, and returns one JSON object. The reply formats either.
        """
        raw = await request.body()

        def read() -> tuple[LanguageModel, Fields, TokenizedRequest]:
            body = completions.parse_as(kind, raw)
            model = self._language_model(body.model)
            return model, body, tokenize(model, body)

        model, body, tokenized = await self._tokenize(len(raw), read)
        generation = texts.submit(self.mailbox, model, tokenized)
        reply = make_reply(body.model, body)
        self.metrics.prompt_tokens.inc(generation.prompt_tokens)
        if body.stream:
            events = self._events(request, body, generation, reply)
            # An error before the first event still gets its HTTP status.
            first_event = await anext(events)
            return StreamingResponse(_prepend(first_event, events), media_type="text/event-stream")
        choices = await self._collect(request, generation)
        logprob_count = sum(
            1 + sum(map(len, chunk.likeliest)) for chunks in choices for chunk in chunks
        )
        is_large = logprob_count > LARGE_ANSWER_LOGPROBS
        usage = self._usage(generation)
        content = await self._offload(is_large, _encode_response, reply, choices, usage)
        return Response(content, media_type="application/json")

    async def _collect(
        self, request: Request, generation: Generation
    ) -> list[list[CompletionChunk]]:
        """Return all chunks of each text."""
        by_choice = [list[CompletionChunk]() for _ in generation.detokenizers]
        with self._cancel_on_disconnect(request, generation.ticket):
            async for chunk in self._chunks(generation):
                by_choice[chunk.choice].append(chunk)
        return by_choice

    async def _chunks(self, generation: Generation) -> AsyncIterator[CompletionChunk]:
        """Yield the chunks of a generation, and record its metrics."""
        start = time.perf_counter()
        is_first = True
        async for chunk in texts.stream_chunks(self.mailbox, generation):
            if is_first:
                self.metrics.first_token.observe(time.perf_counter() - start)
                is_first = False
            self.metrics.generated_tokens.inc()
            yield chunk

    async def _events(
        self,
        request: Request,
        body: GenerationFields,
        generation: Generation,
        reply: CompletionReply | ChatReply,
    ) -> AsyncIterator[str]:
        """Yield server-sent events: the chunks, the usage if requested, then the end or an error.

        Raises: HttpError, before the first chunk.
        """
        has_started = False
        with_usage = body.stream_options is not None and body.stream_options.include_usage
        try:
            with self._cancel_on_disconnect(request, generation.ticket):
                async for chunk in self._chunks(generation):
                    # Some tokens have no text yet.
                    if chunk.text or chunk.ended or reply.with_logprobs:
                        has_started = True
                        yield "".join(map(_event, reply.events(chunk)))
            if with_usage:
                yield _event(reply.format([]) | {"usage": self._usage(generation)})
            yield "data: [DONE]\n\n"
        except HttpError as error:
            if not has_started:
                raise
            _, _, error_body = middleware.error_response("/v1/", error)
            yield f"data: {error_body.decode()}\n\n"

    def _usage(self, generation: Generation) -> dict[str, int]:
        completion_tokens = sum(detokenizer.count for detokenizer in generation.detokenizers)
        return completions.usage(generation.prompt_tokens, completion_tokens)

    @contextlib.contextmanager
    def _cancel_on_disconnect(self, request: Request, ticket: Ticket) -> Iterator[None]:
        """Cancel the ticket when the client disconnects, and in any case at the end."""

        async def watch() -> None:
            while (await request.receive())["type"] != "http.disconnect":
                pass
            self.mailbox.cancel(ticket, HttpError(499, "the client has left"))

        watcher = asyncio.create_task(watch())
        try:
            yield
        finally:
            watcher.cancel()
            self.mailbox.cancel(ticket)

    # The Open Inference Protocol.

    async def server(self) -> Any:
        """Describe the server."""
        return {"name": "hpcai", "version": __version__, "extensions": [BINARY_EXTENSION]}

    async def about(self, name: str, version: str | None = None) -> Any:
        """Describe the model, with the arrays that it takes and gives."""
        model = self._find_model(name, version)
        metadata: dict[str, Any] = {"name": name, "versions": [model.version], "platform": "hpcai"}
        if isinstance(model, LanguageModel):
            return metadata | {"inputs": TEXT_INPUTS, "outputs": TEXT_OUTPUTS}
        metadata |= {"inputs": model.inputs, "outputs": model.outputs}
        if model.classes:
            metadata["properties"] = {"classes": json.dumps([*model.classes])}
        return metadata

    async def model_ready(self, name: str, version: str | None = None) -> Response:
        """Say whether the model answers."""
        self._find_model(name, version)  # raises 404 for another name or version
        return await self.ready()

    async def infer(self, request: Request, name: str, version: str | None = None) -> Response:
        """Compute outputs from inputs."""
        raw = await request.body()
        is_large_request = len(raw) >= LARGE_BODY_BYTES
        json_header = request.headers.get(tensors.JSON_LENGTH_HEADER)
        parsed = await self._offload(is_large_request, tensors.parse_request, raw, json_header)
        model = self._find_model(name, version)

        if isinstance(model, LanguageModel):
            tokenized = await self._tokenize(len(raw), _read_prompts, model, parsed)
            parameters = dict[str, str]()
            tensors.check_outputs(parsed, TEXT_OUTPUTS, 0, self.max_response_bytes)
            outputs = await self._infer_texts(request, model, tokenized)
        else:
            rows, parameters = await self._offload(is_large_request, _read_rows, model, parsed)
            tensors.check_outputs(parsed, model.outputs, len(rows), self.max_response_bytes)
            outputs = await self._infer_rows(request, rows, parsed.outputs)

        is_large_response = sum(x.size for x in outputs.values()) > tensors.JSON_CHUNK
        chunks, json_length = await self._offload(
            is_large_response,
            tensors.response_chunks,
            name,
            model.version,
            parsed,
            outputs,
            parameters,
        )
        if json_length is None:
            media_type = "application/json"
            headers = {}
        else:
            media_type = "application/octet-stream"
            headers = {tensors.JSON_LENGTH_HEADER: str(json_length)}
        if is_large_response:  # a StreamingResponse produces the chunks on other threads
            return StreamingResponse(chunks, media_type=media_type, headers=headers)
        return Response(b"".join(chunks), media_type=media_type, headers=headers)

    async def _infer_texts(
        self, request: Request, model: LanguageModel, tokenized: TokenizedRequest
    ) -> dict[str, Any]:
        """Generate a text for each prompt, and return them as the output "text_output"."""
        choices = await self._collect(request, texts.submit(self.mailbox, model, tokenized))
        generated = ["".join(chunk.text for chunk in chunks) for chunks in choices]
        return {"text_output": np.array(generated, object)}

    async def _infer_rows(
        self, request: Request, rows: Array, outputs: Collection[str]
    ) -> dict[str, Any]:
        """Run the rows through the engine, and return the requested output arrays by name."""
        ticket = self.mailbox.submit([RowRequest(rows, [*outputs])])
        with self._cancel_on_disconnect(request, ticket):
            _, output = await ticket.next_output()
        if output.ended == "refused":
            raise HttpError(400, output.message)
        return output.outputs


def _encode_response(
    reply: CompletionReply | ChatReply, choices: list[list[CompletionChunk]], usage: dict[str, int]
) -> bytes:
    """Return the JSON of a response that is not streamed.

    It is encoded one text at a time, since encoding holds the GIL.
    """
    encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
    head = reply.format([]) | {"usage": usage}
    del head["choices"]
    encoded_choices = []
    for chunks in choices:
        [choice] = reply.format([completions.join_chunks(chunks)])["choices"]
        encoded_choices.append(encode(choice))
    opening = encode(head).removesuffix("}")
    return (opening + ',"choices":[' + ",".join(encoded_choices) + "]}").encode()


def _read_prompts(model: LanguageModel, request: tensors.InferenceRequest) -> TokenizedRequest:
    """Tokenize the prompts of an Open Inference request, as if it were a completion request.

    Its one input, text_input, has the prompts, and its parameters are the other fields.

    Raises: HttpError.
    """
    prompts = request.inputs.get("text_input")
    if prompts is None or prompts.dtype != object or len(request.inputs) > 1:
        raise HttpError(400, "expected one input, text_input, of BYTES")
    fields = {
        name: value for name, value in request.parameters.items() if name not in IGNORED_PARAMETERS
    }
    fields |= {"model": model.name, "prompt": [*prompts.flat]}
    body = completions.parse_request(json.dumps(fields).encode())
    return texts.tokenize(model, body)


def _read_rows(model: RowModel, request: tensors.InferenceRequest) -> tuple[Array, dict[str, str]]:
    """Return the rows, and the response's parameters, which warn of unseen categories."""
    try:
        rows = model.read(request.inputs)
    except DataError as error:
        raise HttpError(400, str(error)) from None
    warnings = unseen_warnings(model.unseen(request.inputs))
    if not warnings:
        return rows, {}
    return rows, {"warning": "; ".join(warnings)[:MAX_WARNING_LENGTH]}


async def _prepend(first: str, rest: AsyncIterator[str]) -> AsyncIterator[str]:
    yield first
    async for event in rest:
        yield event


def _event(payload: dict[str, Any]) -> str:
    return f"data: {json.dumps(payload)}\n\n"


async def _handle_http_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, HttpError)
    status, headers, body = middleware.error_response(request.url.path, error)
    return Response(body, status, headers)


async def _handle_no_route(request: Request, error: Exception) -> Response:
    """Handle FastAPI's own errors: unknown paths and methods.

    The header Allow lists a path's methods.
    """
    status = getattr(error, "status_code", 404)
    path = request.url.path
    methods = (getattr(error, "headers", None) or {}).get("Allow", "")
    if methods == "GET":
        methods += ", HEAD"
    allow = {"Allow": f"{methods}, OPTIONS"} if methods else {}
    if request.method == "OPTIONS" and allow:
        return Response(status_code=204, headers=allow)
    message = f"{request.method} {path[:200]}: {getattr(error, 'detail', error)}"
    if path.startswith("/v1/") and status == 404:
        message += f"; of OpenAI's API there are {OPENAI_ROUTES}"
    response = await _handle_http_error(request, HttpError(status, message))
    response.headers.update(allow)
    return response


async def _handle_crash(request: Request, error: Exception) -> Response:
    """Handle an unexpected exception. The log has the traceback."""
    message = f"the server failed: {type(error).__name__}: {one_line(error)}"
    return await _handle_http_error(request, HttpError(500, message))


def app(
    mailbox: Mailbox,
    keys: Sequence[bytes],
    max_bytes: int,
    max_response_bytes: int,
    authorize: middleware.Authorize | None = None,
) -> middleware.RequestGate:
    """Return the ASGI application."""
    routes = Routes(mailbox, max_response_bytes)
    api = FastAPI(title="hpcai", version=__version__, docs_url=None, redoc_url=None)
    api.add_exception_handler(HttpError, _handle_http_error)
    api.add_exception_handler(Exception, _handle_crash)
    for status in (404, 405):
        api.add_exception_handler(status, _handle_no_route)
    api.get("/", include_in_schema=False)(routes.page)
    api.get("/metrics")(routes.count)
    api.get("/v1/models")(routes.models)
    api.get("/v1/models/{name:hpcai_model}")(routes.model)
    api.post("/v1/completions")(routes.complete)
    api.post("/v1/chat/completions")(routes.chat)
    api.get("/v2")(routes.server)
    api.get("/v2/", include_in_schema=False)(routes.server)
    api.get("/v2/health/live")(routes.live)
    api.get("/v2/health/ready")(routes.ready)
    model_path = "/v2/models/{name:hpcai_model}"
    for path in (model_path, model_path + "/versions/{version}"):
        api.get(path)(routes.about)
        api.get(f"{path}/ready")(routes.model_ready)
        api.post(f"{path}/infer")(routes.infer)
    return middleware.RequestGate(api, keys, max_bytes, routes.metrics.count, authorize)
