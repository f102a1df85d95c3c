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
from hpcai.data.table.apply import said_of
from hpcai.errors import DataError
from hpcai.inference import row_engine as rows_of
from hpcai.inference.row_engine import Rows, tensor
from hpcai.serve import completions, middleware, tensors, texts
from hpcai.serve.completions import Body, Written
from hpcai.serve.errors import Refused, unavailable
from hpcai.serve.mailbox import Desk, Ticket
from hpcai.serve.metrics import Metrics
from hpcai.serve.texts import Asked, Language, Wanted

BINARY = "binary_tensor_data"

MOST_WARNING = 1000
"""Characters of a warning in an answer."""

HINTS = ("priority", "timeout")
"""Parameters of Triton's clients about queues that this server does not have."""

LONG = 1 << 16
"""Bytes of a body from which on its request is read on a thread of its own, so that others are answered meanwhile."""


class Web:
    """The handlers of routes. desk: where they ask; its `about` is the model, a Language or Rows. most_answer: bytes that an
    answer's arrays may have.
    """

    def __init__(self, desk: Desk, most_answer: int):
        self.desk, self.most_answer, self.metrics, self.began = desk, most_answer, Metrics(desk), int(time.time())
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
            raise Refused(404, f"there is no model {name[:80]!r} here, but {model.name}", "model")
        if version not in (None, model.version):
            raise Refused(404, f"there is no version {version[:80]!r} of {model.name} here, but {model.version}")
        return model

    async def _apart(self, raw: bytes, work: Callable[..., Any], *arguments: Any) -> Any:
        """Return what the work on a request returns. raw: the request's body, which says whether it may take long."""
        if len(raw) < LONG:
            return work(*arguments)
        return await asyncio.get_running_loop().run_in_executor(self._long, work, *arguments)

    def _read(self, raw: bytes) -> tuple[Language, Body, Wanted]:
        body = completions.read(raw)
        model = self._check(body.model)
        if not isinstance(model, Language):
            raise Refused(400, f"{model.name} is no language model; ask /v2/models/{model.name}/infer", "model")
        return model, body, texts.read(model, body)

    async def complete(self, request: Request) -> Response:
        """Write texts that go on from prompts."""
        raw = await request.body()
        model, body, wanted = await self._apart(raw, self._read, raw)
        asked = texts.ask(self.desk, model, wanted)
        self.metrics.read.inc(asked.prompt_tokens)
        if body.stream:
            events = self._events(request, model, body, asked)
            first = await anext(events)  # so that a refusal still has its status
            return StreamingResponse(_chained(first, events), media_type="text/event-stream")
        written = await self._written(request, asked)
        name = f"cmpl-{secrets.token_hex(12)}"
        made = completions.answer(name, model.name, written, body.logprobs is not None)
        return JSONResponse(made | {"usage": self._usage(asked)})

    async def _written(self, request: Request, asked: Asked) -> list[Written]:
        """Return the whole texts."""
        found = [list[Written]() for _ in asked.writers]
        with self._waited_for(request, asked.ticket):
            async for piece in self._pieces(asked):
                found[piece.choice].append(piece)
        return [completions.joined(pieces) for pieces in found]

    async def _pieces(self, asked: Asked) -> AsyncIterator[Written]:
        began = time.perf_counter()
        async for piece in texts.pieces(self.desk, asked):
            if began:
                self.metrics.first.observe(time.perf_counter() - began)
                began = 0.0
            self.metrics.written.inc()
            yield piece

    async def _events(self, request: Request, model: Language, body: Body, asked: Asked) -> AsyncIterator[str]:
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
                        yield _event(completions.answer(name, model.name, [piece], with_logprobs))
            if with_usage:
                yield _event(completions.answer(name, model.name, [], False) | {"usage": self._usage(asked)})
            yield "data: [DONE]\n\n"
        except Refused as why:
            if not begun:
                raise
            yield f"data: {middleware.refusal('/v1/', why)[2].decode()}\n\n"

    def _usage(self, asked: Asked) -> dict[str, int]:
        return completions.usage(asked.prompt_tokens, sum(one.count for one in asked.writers))

    @contextlib.contextmanager
    def _waited_for(self, request: Request, ticket: Ticket) -> Iterator[None]:
        """Forget the ticket when the client leaves, and in any case at the end."""

        async def watch() -> None:
            while (await request.receive())["type"] != "http.disconnect":
                pass
            self.desk.hang_up(ticket, Refused(499, "the client has left"))

        watching = asyncio.create_task(watch())
        try:
            yield
        finally:
            watching.cancel()
            self.desk.hang_up(ticket)

    # The Open Inference Protocol.

    async def server(self) -> Any:
        """Describe the server."""
        return {"name": "hpcai", "version": __version__, "extensions": [BINARY]}

    async def about(self, name: str, version: str | None = None) -> Any:
        """Describe the model, with the arrays that it takes and gives."""
        model = self._check(name, version)
        inputs, outputs = (INPUTS, OUTPUTS) if isinstance(model, Language) else (model.inputs, model.outputs)
        told = {"name": name, "versions": [model.version], "platform": "hpcai", "inputs": inputs, "outputs": outputs}
        classes = () if isinstance(model, Language) else model.classes
        return told | ({"properties": {"classes": json.dumps([*classes])}} if classes else {})

    async def model_ready(self, name: str, version: str | None = None) -> Response:
        """Say whether the model answers."""
        self._check(name, version)
        return await self.ready()

    async def infer(self, request: Request, name: str, version: str | None = None) -> Response:
        """Compute outputs from inputs."""
        raw = await request.body()
        asked = await self._apart(raw, tensors.read, raw, request.headers.get(tensors.JSON_BYTES))
        model = self._check(name, version)
        read, compute = (_prompts, self._texts) if isinstance(model, Language) else (_rows, self._rows)
        wanted, remarks = await self._apart(raw, read, model, asked)
        described, rows = (OUTPUTS, 0) if isinstance(model, Language) else (model.outputs, len(wanted))
        tensors.check_outputs(asked, described, rows, self.most_answer)
        outputs = await compute(request, model, wanted, asked.outputs)
        pieces, length = tensors.pieces(name, model.version, asked, outputs, remarks)
        kind = "application/json" if length is None else "application/octet-stream"
        headers = {} if length is None else {tensors.JSON_BYTES: str(length)}
        if sum(x.size for x in outputs.values()) > tensors.AT_ONCE:
            return StreamingResponse(pieces, media_type=kind, headers=headers)  # which takes the pieces on other threads
        return Response(b"".join(pieces), media_type=kind, headers=headers)

    async def _texts(self, request: Request, model: Language, wanted: Wanted, outputs: Collection[str]) -> dict[str, Any]:
        written = await self._written(request, texts.ask(self.desk, model, wanted))
        return {"text_output": np.array([one.text for one in written], object)}

    async def _rows(self, request: Request, model: Rows, rows: Array, outputs: Collection[str]) -> dict[str, Any]:
        ticket = self.desk.ask([rows_of.Asked(rows, [*outputs])])
        with self._waited_for(request, ticket):
            _, told = await ticket.part()
        if told.ended == "refused":
            raise Refused(400, told.message)
        return told.outputs


OPENAIS = "/v1/models and /v1/completions, by which a language model goes on from a text (it has no chat)"
INPUTS, OUTPUTS = [tensor("text_input", "BYTES", -1)], [tensor("text_output", "BYTES", -1)]


def _prompts(model: Language, asked: tensors.Asked) -> tuple[Wanted, dict[str, str]]:
    prompts = asked.inputs.get("text_input")
    if prompts is None or prompts.dtype != object or len(asked.inputs) > 1:
        raise Refused(400, "wanted is one input, text_input, of BYTES")
    fields = {name: value for name, value in asked.parameters.items() if name not in HINTS}
    body = completions.read(json.dumps({**fields, "model": model.name, "prompt": [*prompts.flat]}).encode())
    return texts.read(model, body), {}


def _rows(model: Rows, asked: tensors.Asked) -> tuple[Array, dict[str, str]]:
    """Return the rows, and the answer's parameters: a warning if there are categories that training had not."""
    try:
        rows = model.read(asked.inputs)
    except DataError as error:
        raise Refused(400, str(error)) from None
    said = said_of(model.unseen(asked.inputs))
    return rows, {"warning": "; ".join(said)[:MOST_WARNING]} if said else {}


async def _chained(first: str, rest: AsyncIterator[str]) -> AsyncIterator[str]:
    yield first
    async for one in rest:
        yield one


def _event(told: dict[str, Any]) -> str:
    return f"data: {json.dumps(told)}\n\n"


async def _refused(request: Request, why: Exception) -> Response:
    assert isinstance(why, Refused)
    status, headers, body = middleware.refusal(request.url.path, why)
    return Response(body, status, headers)


async def _no_route(request: Request, why: Exception) -> Response:
    """What FastAPI itself refuses: paths and methods that there are not. A path's methods are in the header Allow."""
    status, path = getattr(why, "status_code", 404), request.url.path
    methods = (getattr(why, "headers", None) or {}).get("Allow", "")
    allow = {"Allow": f"{methods}{', HEAD' if methods == 'GET' else ''}, OPTIONS"} if methods else {}
    if request.method == "OPTIONS" and allow:
        return Response(status_code=204, headers=allow)
    there = f"; of OpenAI's API there are {OPENAIS}" if path.startswith("/v1/") and status == 404 else ""
    answer = await _refused(request, Refused(status, f"{request.method} {path[:200]}: {getattr(why, 'detail', why)}{there}"))
    answer.headers.update(allow)
    return answer


async def _failed(request: Request, why: Exception) -> Response:
    """What nobody expected. The log has the traceback."""
    return await _refused(request, Refused(500, f"the server failed: {type(why).__name__}: {one_line(why)}"))


def app(desk: Desk, keys: Sequence[bytes], most_bytes: int, most_answer: int) -> middleware.Door:
    """Return the ASGI application."""
    web = Web(desk, most_answer)
    made = FastAPI(title="hpcai", version=__version__, docs_url=None, redoc_url=None)
    made.add_exception_handler(Refused, _refused)
    made.add_exception_handler(Exception, _failed)
    for status in (404, 405):
        made.add_exception_handler(status, _no_route)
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
    return middleware.Door(made, keys, most_bytes, web.metrics.count)
