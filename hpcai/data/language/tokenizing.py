"""All ranks tokenize the chunks of a file, in rounds.

In a round rank 0 sends each rank some chunks, receives their results, and stores them. So only rank
0 touches a file, and a preempted job loses at most one round. Chunks are cut by the text alone, so
nothing depends on the number of ranks.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import pickle
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from hpcai.comm import WorkGroup
from hpcai.common import log, progress
from hpcai.data.dataset import Dataset
from hpcai.data.language import chat
from hpcai.data.language.text import BYTES, TextChunk, TokenizingPlan, Tokens
from hpcai.data.language.token_store import TokenStore
from hpcai.errors import DataError, UsageError

ACTIVITY = "tokenizing"

MIN_BYTES = 1 << 16
"""Rank 0 tokenizes a shorter text alone, and does not store it."""

RANK_BYTES = 1 << 20
"""A rank's text in a round, rounded up to whole chunks. It takes a few seconds."""

ROUND_BYTES = 1 << 29
"""The limit for the text of all ranks in a round, which bounds rank 0's buffers."""

WORKER_BYTES = 1 << 29
"""About the memory for a large tokenizer and a chunk. If ranks have less, only some tokenize."""

_Outcome = bytes | DataError | UsageError
"""A chunk's result or its error. Errors travel as values, so that the file's first is raised."""


def only_on_root(ranks: WorkGroup, work: Callable[[], Any]) -> Any:
    """As `ranks.on_root`, but the result stays on rank 0, and the other ranks get None."""
    return ranks.on_all(work if ranks.rank == 0 else lambda: None)


def run(
    make_plan: Callable[[], TokenizingPlan], ranks: WorkGroup, store: TokenStore | None = None
) -> Dataset | None:
    """Return a plan's data set on rank 0, and None on the other ranks. Collective.

    Args:
        make_plan: is called on rank 0.
        store: has the results of earlier jobs, and gets the new ones.
    Raises: DataError, UsageError, on all ranks.
    """
    plan = only_on_root(ranks, make_plan)
    count, nbytes = ranks.on_root(
        lambda: (len(plan.chunks), sum(len(chunk.content) for chunk in plan.chunks))
    )
    if nbytes < MIN_BYTES:
        return only_on_root(ranks, lambda: plan.run())

    file = only_on_root(ranks, lambda: store and store.file_for(plan))
    results = only_on_root(ranks, lambda: file.read(count) if file else [])
    stored = ranks.on_root(lambda: len(results))
    log.info("the tokens of %d of %d chunks are stored", stored, count, speaks=ranks.rank == 0)
    lines = progress.ProgressLines(ACTIVITY)

    def keep(new: list[bytes]) -> None:
        results.extend(new)
        if file:
            file.append(new)
        lines.update(f"{len(results) / count:.0%} done")

    def assemble() -> Dataset:
        plan.chunks.clear()  # frees the text
        return plan.assemble(results)

    if stored < count:
        with _as_worker():
            _run_rounds(plan, range(stored, count), nbytes / count, ranks, keep)
    return only_on_root(ranks, assemble)


def _run_rounds(
    plan: TokenizingPlan,
    missing: range,
    chunk_bytes: float,
    ranks: WorkGroup,
    keep: Callable[[list[bytes]], None],
) -> None:
    """Tokenize the missing chunks, and pass each round's results to `keep`. Collective.

    Only rank 0 has a plan, and calls `keep`.
    """
    tokenize, recipe = ranks.on_root(lambda: (plan.tokenize, plan.tokens.recipe))
    stride = math.ceil(WORKER_BYTES / max(1, ranks.memory_per_rank()))
    workers = sorted(rank for node in ranks.layout.nodes for rank in node[::stride])
    per_round = min(
        len(workers) * math.ceil(RANK_BYTES / chunk_bytes), math.ceil(ROUND_BYTES / chunk_bytes)
    )

    @functools.cache
    def tokenizer() -> Tokens:
        if ranks.rank == 0:
            return plan.tokens
        return recipe.build() if recipe else BYTES

    def work(received: dict[int, Any]) -> dict[int, bytes]:
        """Return the answer to rank 0's chunks, if it has sent any."""
        if not received:
            return {}
        outcomes: list[_Outcome] = []
        try:
            for chunk in pickle.loads(received[0]):
                progress.advance()
                outcomes.append(tokenize(tokenizer(), chunk))
        except (DataError, UsageError) as error:
            outcomes.append(error)
        return {0: pickle.dumps(outcomes)}

    def run_round(start: int) -> None:
        dealt = only_on_root(ranks, lambda: _deal(plan.chunks[start : start + per_round], workers))
        received = ranks.alltoall(dealt or {})
        answers = ranks.alltoall(ranks.on_all(lambda: work(received), ACTIVITY))
        only_on_root(ranks, lambda: keep(_results_of(answers)))

    for start in missing[::per_round]:
        run_round(start)


def _deal(chunks: list[TextChunk], workers: Sequence[int]) -> dict[int, bytes]:
    """Return by rank the pickle of its chunks. Ranks take turns, as costly lines lie together."""
    return {
        rank: pickle.dumps(chunks[turn :: len(workers)])
        for turn, rank in enumerate(workers[: len(chunks)])
    }


def _results_of(answers: dict[int, Any]) -> list[bytes]:
    """Return the results in the ranks' answers, in the file's order, or raise the first error."""
    turns = itertools.zip_longest(*(pickle.loads(answers[rank]) for rank in sorted(answers)))
    outcomes = [outcome for turn in turns for outcome in turn if outcome is not None]
    for outcome in outcomes:
        if isinstance(outcome, Exception):
            raise outcome
    return outcomes


@contextlib.contextmanager
def _as_worker() -> Iterator[None]:
    """Leave neither threads nor a process behind, since a node may have a hundred ranks.

    The package tokenizers would start a thread for each core, though a text uses only one.
    """
    variable = "TOKENIZERS_PARALLELISM"
    was_set = variable in os.environ
    os.environ.setdefault(variable, "false")
    try:
        yield
    finally:
        chat.release_sandbox()
        if not was_set:
            with contextlib.suppress(KeyError):  # ranks may be threads
                del os.environ[variable]
