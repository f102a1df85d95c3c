"""The routes of the server."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib import resources
from typing import Any

import numpy as np
from fastapi import FastAPI, Request, Response
from fastapi.responses import HTMLResponse, JSONResponse, StreamingResponse

from hpcai.core.text import one_line
from hpcai.core.version import __version__
from hpcai.core.xp import Array
from hpcai.data.table.apply import unseen_warnings
from hpcai.errors import DataError
from hpcai.inference import row_engine as rows_of
from hpcai.inference.row_engine import RowModel, tensor_metadata
from hpcai.monitor.exposition import CONTENT_TYPE, Exposition
from hpcai.monitor.metrics import SERVING
from hpcai.serve import completions, middleware, tensors, texts
from hpcai.serve.completions import CompletionChunk, CompletionRequest
from hpcai.serve.errors import HttpError, unavailable
from hpcai.serve.mailbox import Mailbox, Ticket
from hpcai.serve.texts import Generation, LanguageModel, TokenizedRequest

BINARY_EXTENSION = "binary_tensor_data"

MAX_WARNING_LENGTH = 1000
"""Characters of a warning in an answer."""

IGNORED_PARAMETERS = ("priority", "timeout")
"""Parameters of Triton's clients about queues that this server does not have."""

LARGE_BODY_BYTES = 1 << 16
"""Bytes of a body from which on its request is read on a thread of its own, so that others are answered meanwhile."""


class Routes:
    """The handlers of routes. desk: where they ask; its `about` is the model, a Language or Rows. most_answer: bytes that an
    answer's arrays may have.
    """

    def __init__(self, desk: Mailbox, most_answer: int):
        self.desk, self.most_answer, self.metrics, self.began = desk, most_answer, ServerMetrics(desk), int(time.time())
        self._long = ThreadPoolExecutor(1, "hpcai long")  # one at a time, for the sake of memory

    # Health, the page, metrics.

    async def live(self) -> Response:
        """Say that the server answers, also in the JSON that KServe's client reads."""
        return JSONResponse({"live": True})

    async def ready(self) -> Response:
        """Say whether all ranks compute."""
        if why := self.desk.why_not_ready():
            raise unavailable(why)
        return JSONResponse({"ready": True})

    async def page(self) -> Response:
        """Return a page on which to try the model."""
        return HTMLResponse(resources.files("hpcai.serve").joinpath("page.html").read_text())

    async def count(self) -> Response:
        """Return the metrics for Prometheus."""
        text, kind = self.metrics.page()
        return Response(text, media_type=kind)

    # OpenAI's API.

    async def models(self) -> Any:
        """List the model."""
        return {"object": "list", "data": [self._model()]}

    async def model(self, name: str) -> Any:
        """Describe the model."""
        self._check(name)
        return self._model()

    def _model(self) -> dict[str, Any]:
        return {"id": self.desk.about.name, "object": "model", "created": self.began, "owned_by": "hpcai"}

    def _check(self, name: str, version: str | None = None) -> Any:
        """Return the model. Raises: Refused if that is not its name or its version."""
        model = self.desk.about
        if name != model.name:
            raise HttpError(404, f"there is no model {name[:80]!r} here, but {model.name}", "model")
        if version not in (None, model.version):
            raise HttpError(404, f"there is no version {version[:80]!r} of {model.name} here, but {model.version}")
        return model

    async def _apart(self, raw: bytes, work: Callable[..., Any], *arguments: Any) -> Any:
        """Return what the work on a request returns. raw: the request's body, which says whether it may take long."""
        if len(raw) < LARGE_BODY_BYTES:
            return work(*arguments)
        return await asyncio.get_running_loop().run_in_executor(self._long, work, *arguments)

    def _read(self, raw: bytes) -> tuple[LanguageModel, CompletionRequest, TokenizedRequest]:
        body = completions.parse_request(raw)
        model = self._check(body.model)
        if not isinstance(model, LanguageModel):
            raise HttpError(400, f"{model.name} is no language model; ask /v2/models/{model.name}/infer", "model")
        return model, body, texts.tokenize(model, body)

    async def complete(self, request: Request) -> Response:
        """Write texts that go on from prompts."""
        raw = await request.body()
        model, body, wanted = await self._apart(raw, self._read, raw)
        asked = texts.submit(self.desk, model, wanted)
        self.metrics.read.inc(asked.prompt_tokens)
        if body.stream:
            events = self._events(request, model, body, asked)
            first = await anext(events)  # so that a refusal still has its status
            return StreamingResponse(_prepend(first, events), media_type="text/event-stream")
        written = await self._written(request, asked)
        name = f"cmpl-{secrets.token_hex(12)}"
        made = completions.response(name, model.name, written, body.logprobs is not None)
        return JSONResponse(made | {"usage": self._usage(asked)})

    async def _written(self, request: Request, asked: Generation) -> list[CompletionChunk]:
        """Return the whole texts."""
        found = [list[CompletionChunk]() for _ in asked.writers]
        with self._waited_for(request, asked.ticket):
            async for piece in self._pieces(asked):
                found[piece.choice].append(piece)
        return [completions.join_chunks(pieces) for pieces in found]

    async def _pieces(self, asked: Generation) -> AsyncIterator[CompletionChunk]:
        began = time.perf_counter()
        async for piece in texts.stream_chunks(self.desk, asked):
            if began:
                self.metrics.first.observe(time.perf_counter() - began)
                began = 0.0
            self.metrics.written.inc()
            yield piece

    async def _events(
        self, request: Request, model: LanguageModel, body: CompletionRequest, asked: Generation
    ) -> AsyncIterator[str]:
        """Yield server-sent events: pieces of texts as they come, the usage if it is wanted, and the end, or an error.

        Raises: Refused, before the first piece.
        """
        name, with_usage = f"cmpl-{secrets.token_hex(12)}", body.stream_options is not None and body.stream_options.include_usage
        begun, with_logprobs = False, body.logprobs is not None
        try:
            with self._waited_for(request, asked.ticket):
                async for piece in self._pieces(asked):
                    if piece.text or piece.ended or with_logprobs:  # some tokens have no text yet
                        begun = True
                        yield _event(completions.response(name, model.name, [piece], with_logprobs))
            if with_usage:
                yield _event(completions.response(name, model.name, [], False) | {"usage": self._usage(asked)})
            yield "data: [DONE]\n\n"
        except HttpError as why:
            if not begun:
                raise
            yield f"data: {middleware.error_response('/v1/', why)[2].decode()}\n\n"

    def _usage(self, asked: Generation) -> dict[str, int]:
        return completions.usage(asked.prompt_tokens, sum(one.count for one in asked.writers))

    @contextlib.contextmanager
    def _waited_for(self, request: Request, ticket: Ticket) -> Iterator[None]:
        """Forget the ticket when the client leaves, and in any case at the end."""

        async def watch() -> None:
            while (await request.receive())["type"] != "http.disconnect":
                pass
            self.desk.hang_up(ticket, HttpError(499, "the client has left"))

        watching = asyncio.create_task(watch())
        try:
            yield
        finally:
            watching.cancel()
            self.desk.hang_up(ticket)

    # The Open Inference Protocol.

    async def server(self) -> Any:
        """Describe the server."""
        return {"name": "hpcai", "version": __version__, "extensions": [BINARY_EXTENSION]}

    async def about(self, name: str, version: str | None = None) -> Any:
        """Describe the model, with the arrays that it takes and gives."""
        model = self._check(name, version)
        inputs, outputs = (TEXT_INPUTS, TEXT_OUTPUTS) if isinstance(model, LanguageModel) else (model.inputs, model.outputs)
        told = {"name": name, "versions": [model.version], "platform": "hpcai", "inputs": inputs, "outputs": outputs}
        classes = () if isinstance(model, LanguageModel) else model.classes
        return told | ({"properties": {"classes": json.dumps([*classes])}} if classes else {})

    async def model_ready(self, name: str, version: str | None = None) -> Response:
        """Say whether the model answers."""
        self._check(name, version)
        return await self.ready()

    async def infer(self, request: Request, name: str, version: str | None = None) -> Response:
        """Compute outputs from inputs."""
        raw = await request.body()
        asked = await self._apart(raw, tensors.parse_request, raw, request.headers.get(tensors.JSON_LENGTH_HEADER))
        model = self._check(name, version)
        read, compute = (_read_prompts, self._texts) if isinstance(model, LanguageModel) else (_read_rows, self._rows)
        wanted, remarks = await self._apart(raw, read, model, asked)
        described, rows = (TEXT_OUTPUTS, 0) if isinstance(model, LanguageModel) else (model.outputs, len(wanted))
        tensors.check_outputs(asked, described, rows, self.most_answer)
        outputs = await compute(request, model, wanted, asked.outputs)
        pieces, length = tensors.response_chunks(name, model.version, asked, outputs, remarks)
        kind = "application/json" if length is None else "application/octet-stream"
        headers = {} if length is None else {tensors.JSON_LENGTH_HEADER: str(length)}
        if sum(x.size for x in outputs.values()) > tensors.JSON_CHUNK:
            return StreamingResponse(pieces, media_type=kind, headers=headers)  # which takes the pieces on other threads
        return Response(b"".join(pieces), media_type=kind, headers=headers)

    async def _texts(
        self, request: Request, model: LanguageModel, wanted: TokenizedRequest, outputs: Collection[str]
    ) -> dict[str, Any]:
        written = await self._written(request, texts.submit(self.desk, model, wanted))
        return {"text_output": np.array([one.text for one in written], object)}

    async def _rows(self, request: Request, model: RowModel, rows: Array, outputs: Collection[str]) -> dict[str, Any]:
        ticket = self.desk.ask([rows_of.RowRequest(rows, [*outputs])])
        with self._waited_for(request, ticket):
            _, told = await ticket.part()
        if told.ended == "refused":
            raise HttpError(400, told.message)
        return told.outputs


OPENAI_ROUTES = "/v1/models and /v1/completions, by which a language model goes on from a text (it has no chat)"
TEXT_INPUTS, TEXT_OUTPUTS = [tensor_metadata("text_input", "BYTES", -1)], [tensor_metadata("text_output", "BYTES", -1)]


def _read_prompts(model: LanguageModel, asked: tensors.InferenceRequest) -> tuple[TokenizedRequest, dict[str, str]]:
    prompts = asked.inputs.get("text_input")
    if prompts is None or prompts.dtype != object or len(asked.inputs) > 1:
        raise HttpError(400, "wanted is one input, text_input, of BYTES")
    fields = {name: value for name, value in asked.parameters.items() if name not in IGNORED_PARAMETERS}
    body = completions.parse_request(json.dumps({**fields, "model": model.name, "prompt": [*prompts.flat]}).encode())
    return texts.tokenize(model, body), {}


def _read_rows(model: RowModel, asked: tensors.InferenceRequest) -> tuple[Array, dict[str, str]]:
    """Return the rows, and the answer's parameters: a warning if there are categories that training had not."""
    try:
        rows = model.read(asked.inputs)
    except DataError as error:
        raise HttpError(400, str(error)) from None
    said = unseen_warnings(model.unseen(asked.inputs))
    return rows, {"warning": "; ".join(said)[:MAX_WARNING_LENGTH]} if said else {}


async def _prepend(first: str, rest: AsyncIterator[str]) -> AsyncIterator[str]:
    yield first
    async for one in rest:
        yield one


def _event(told: dict[str, Any]) -> str:
    return f"data: {json.dumps(told)}\n\n"


async def _handle_http_error(request: Request, why: Exception) -> Response:
    assert isinstance(why, HttpError)
    status, headers, body = middleware.error_response(request.url.path, why)
    return Response(body, status, headers)


async def _handle_no_route(request: Request, why: Exception) -> Response:
    """What FastAPI itself refuses: paths and methods that there are not. A path's methods are in the header Allow."""
    status, path = getattr(why, "status_code", 404), request.url.path
    methods = (getattr(why, "headers", None) or {}).get("Allow", "")
    allow = {"Allow": f"{methods}{', HEAD' if methods == 'GET' else ''}, OPTIONS"} if methods else {}
    if request.method == "OPTIONS" and allow:
        return Response(status_code=204, headers=allow)
    there = f"; of OpenAI's API there are {OPENAI_ROUTES}" if path.startswith("/v1/") and status == 404 else ""
    answer = await _handle_http_error(
        request, HttpError(status, f"{request.method} {path[:200]}: {getattr(why, 'detail', why)}{there}")
    )
    answer.headers.update(allow)
    return answer


async def _handle_crash(request: Request, why: Exception) -> Response:
    """What nobody expected. The log has the traceback."""
    return await _handle_http_error(request, HttpError(500, f"the server failed: {type(why).__name__}: {one_line(why)}"))


def app(desk: Mailbox, keys: Sequence[bytes], most_bytes: int, most_answer: int) -> middleware.RequestGate:
    """Return the ASGI application."""
    web = Routes(desk, most_answer)
    made = FastAPI(title="hpcai", version=__version__, docs_url=None, redoc_url=None)
    made.add_exception_handler(HttpError, _handle_http_error)
    made.add_exception_handler(Exception, _handle_crash)
    for status in (404, 405):
        made.add_exception_handler(status, _handle_no_route)
    made.get("/", include_in_schema=False)(web.page)
    made.get("/metrics")(web.count)
    made.get("/v1/models")(web.models)
    made.get("/v1/models/{name}")(web.model)
    made.post("/v1/completions")(web.complete)
    made.get("/v2")(web.server)
    made.get("/v2/", include_in_schema=False)(web.server)
    made.get("/v2/health/live")(web.live)
    made.get("/v2/health/ready")(web.ready)
    for path in ("/v2/models/{name}", "/v2/models/{name}/versions/{version}"):
        made.get(path)(web.about)
        made.get(f"{path}/ready")(web.model_ready)
        made.post(f"{path}/infer")(web.infer)
    return middleware.RequestGate(made, keys, most_bytes, web.metrics.count)


# What the server counts, for Prometheus.


class ServerMetrics:
    """The metrics of one server."""

    def __init__(self, desk: Mailbox):
        made = self._made = Exposition(SERVING)
        self.first = made.of("hpcai_first_token_seconds")
        self.read, self.written = made.of("hpcai_prompt_tokens_total"), made.of("hpcai_generated_tokens_total")
        gauges = {
            "hpcai_ready": lambda: not desk.why_not_ready(),
            "hpcai_open_requests": lambda: len(desk.open),
            "hpcai_cache_pages_used": lambda: desk.pages[0],
            "hpcai_cache_pages_free": lambda: desk.pages[1],
        }
        for name, value in gauges.items():
            made.of(name).set_function(value)

    def count(self, route: Any, status: int, seconds: float) -> None:
        """Count a request. Requests of no route share one name, so that strangers cannot make more."""
        name = getattr(route, "path", "none")
        self._made.of("hpcai_requests_total", name, str(status)).inc()
        self._made.of("hpcai_request_seconds", name).observe(seconds)

    def page(self) -> tuple[bytes, str]:
        """Return all metrics as Prometheus reads them, and their content type."""
        return self._made.page(), CONTENT_TYPE
