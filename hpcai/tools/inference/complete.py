"""hpcai.complete: the text that follows a prompt, in Python."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from hpcai.checkpoint import finding
from hpcai.comm import job
from hpcai.data.language import chat
from hpcai.data.language.stored_tokenizer import load_tokenizer
from hpcai.data.language.text import Detokenizer
from hpcai.errors import HpcaiError, RankFailed, StallError, UsageError
from hpcai.parallel import mesh as meshes
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.model import restore, with_sparse_kernels
from hpcai.tools.inference.splitting import default_mesh
from hpcai.tools.inference.stopping import StopChecker


def complete(
    checkpoint: str | Path,
    prompt: str | Sequence[Mapping[str, Any]],
    comm: Any = None,
    *,
    max_tokens: int | None = None,
    temperature: float = 0.0,
    top_k: int = 0,
    top_p: float = 1.0,
    seed: int = 0,
    stop: str | Sequence[str] = (),
    mesh: str = "",
    quantize: str = "",
    speculate: int = 0,
) -> Iterator[str]:
    """Continue a prompt with a language model, and stream the text in pieces. Collective.

    Args:
        checkpoint: a run's folder, a folder of checkpoints, or a checkpoint (step-N); or the URL of
            one of these.
        prompt: at least one character. Or a conversation, to which a model with a chat template
            answers: a list of messages such as {"role": "user", "content": "Hello"}.
        comm: the ranks that compute, as for `fit`.
        max_tokens: the maximum number of new tokens (bytes, for a model over bytes). None: as many
            as fit into the context. The model's end-of-text token ends a text earlier.
        temperature: 0 always takes the likeliest token; 1 samples with the model's probabilities;
            values in between favor likely tokens.
        top_k: sample only from the k likeliest tokens; 0 means all.
        top_p: sample only from the likeliest tokens whose probabilities add up to p.
        seed: of the sampling. The same request gives the same text, on any ranks.
        stop: a string, or several; the text ends before the first of them.
        mesh: how ranks share the model, as in "tp=2,pp=2"; by default tp takes as many ranks as the
            model allows.
        quantize: "bf16", "int8" or "int4" rounds the model's matrices while they are loaded; ""
            keeps them.
        speculate: at temperature 0, check up to this many tokens a step that are guessed from the
            text so far. The text stays the same.
    Returns: an iterator, which gives the same pieces on all ranks; all ranks must consume it
        together.
    Raises: CheckpointError; UsageError for a model that writes no text, a prompt that is longer
        than its context, and invalid values. On all ranks alike.
    Cost: for each token, the time to read the ranks' weights from memory.
    """
    generator = TextGenerator(checkpoint, comm, mesh, quantize, speculate)
    return generator.stream(
        prompt,
        max_tokens=max_tokens,
        temperature=temperature,
        top_k=top_k,
        top_p=top_p,
        seed=seed,
        stop=stop,
    )


class TextGenerator:
    """A loaded language model that writes one text after another.

    All calls are collective; see `complete` for the arguments.
    """

    def __init__(
        self,
        checkpoint: str | Path,
        comm: Any = None,
        mesh: str = "",
        quantize: str = "",
        speculate: int = 0,
    ):
        self._comm = comm
        with self._raising_everywhere():
            self._comm = comm = job.default(comm)
            if not mesh and comm.size > 1:
                mesh = comm.on_root(
                    lambda: default_mesh(finding.newest(str(checkpoint)).described, comm.size)
                )
            rank_mesh = meshes.mesh(comm, meshes.sizes(mesh, comm.size))
            restored = with_sparse_kernels(restore(str(checkpoint), rank_mesh, quantize=quantize))
            self._engine = Engine(
                restored,
                slots=restored.mesh.pp.size,
                cache_tokens=0,
                quantize=quantize,
                speculate=speculate,
            )
            self._path = restored.path
            self._tokenizer = load_tokenizer(restored.path, self._engine.vocabulary)

    @cached_property
    def template(self) -> chat.ChatTemplate:
        """The model's chat template. Raises: CheckpointError; UsageError if the model has none."""
        with self._raising_everywhere():
            template = self._comm.on_root(lambda: chat.find(self._path))
            if template is None:
                raise UsageError(
                    f"{self._path} has no chat template ({chat.TEMPLATE_FILE}, or in "
                    f"{chat.CONFIG_FILE}); give a text to continue, or take a model that was "
                    "tuned for chat"
                )
        return template

    def stream(
        self,
        prompt: str | chat.Messages,
        *,
        max_tokens: int | None = None,
        stop: str | Sequence[str] = (),
        **sampling: Any,
    ) -> Iterator[str]:
        """Stream the text that follows a prompt, or the answer to a conversation."""
        engine = self._engine
        tokenizer = self._tokenizer
        with self._raising_everywhere():
            if isinstance(prompt, str):
                prompt_tokens = tokenizer.prompt(prompt)
                preceding_tokens = prompt_tokens
                stop_tokens: tuple[tuple[int, ...], ...] = ()
                hidden_tokens = frozenset[int]()
            else:
                template = self.template
                # Only rank 0 renders, since a template may read the clock.
                prompt_tokens = self._comm.on_root(lambda: template.prompt(tokenizer, prompt))
                preceding_tokens = ()  # an answer is a text of its own, with no leading space
                stop_tokens = tuple((token,) for token in template.end_tokens(tokenizer))
                hidden_tokens = tokenizer.special
            stop = [stop] if isinstance(stop, str) else [*stop]
            if not all(stop):
                raise UsageError("a stop sequence is empty; it needs at least one character")
            if max_tokens is None:
                max_tokens = max(1, engine.room(len(prompt_tokens)))
            request_id = 0  # there is one request at a time
            engine.cancel(request_id)  # the previous text, if a stop sequence has ended it
            request = GenerationRequest(prompt_tokens, max_tokens, stop=stop_tokens, **sampling)
            engine.submit(request_id, request)
        detokenizer = tokenizer.decoder(preceding_tokens)
        return _stream_text(engine, detokenizer, StopChecker(stop), hidden_tokens)

    @contextlib.contextmanager
    def _raising_everywhere(self) -> Iterator[None]:
        """Mark the errors that all ranks of the job raise alike."""
        try:
            yield
        except HpcaiError as error:
            if isinstance(error, (StallError, RankFailed)):
                error.everywhere = False
            else:
                error.everywhere = self._comm is None or job.has_all(self._comm)
            raise


def _stream_text(
    engine: Engine, detokenizer: Detokenizer, checker: StopChecker, hidden_tokens: frozenset[int]
) -> Iterator[str]:
    """Step the engine until its one request ends, and yield the text as it grows. Collective.

    The text ends before the first stop sequence that `checker` finds. The end-of-text token and
    `hidden_tokens` are left out.
    """
    while engine.busy and not checker.stopped:
        for output in engine.step():
            is_end_of_text = output.ended == "stop"
            if is_end_of_text or output.token in hidden_tokens or checker.stopped:
                continue
            piece = checker.add(detokenizer.add(output.token))
            if piece:
                yield piece
    if not checker.stopped:
        yield checker.add(detokenizer.end()) + checker.end()
