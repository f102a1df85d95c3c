"""The end of a run: its last figures, its files, and what `fit` returns of it."""

from __future__ import annotations

from typing import Any, NamedTuple

from hpcai.checkpoint import format, naming
from hpcai.comm.communicator import Communicator
from hpcai.data.dataset import Dataset
from hpcai.inference.metrics import MOST_LISTED, by_class
from hpcai.train import early_stopping, sampling
from hpcai.train.evaluation import evaluate
from hpcai.train.options.options import Options
from hpcai.train.reporting import trace
from hpcai.train.run import Run
from hpcai.train.setup import data


class Ended(NamedTuple):
    """The results of a run that has ended, on one rank.

    checkpoint: the path of the last checkpoint; digest: of its manifest; comm: of the ranks that continue with their program.
    """

    summary: dict[str, Any]
    history: list[dict[str, Any]]
    checkpoint: str
    digest: str
    dataset: Dataset
    options: Options
    comm: Communicator


def finish(run: Run) -> Ended:
    """Write and print the results of the whole run. Collective."""
    options = run.options
    run.reporter.settle()
    timelines = trace.gather(run.replica)
    with run.replica.agreed():
        text = ""
        if count := options.sample_bytes:
            text = sampling.sample(run.replica, options.context, count, options.seed, data.tokens_of(options))
        figures = _figures(run) | _best(run)
    last = run.saver.place.path(naming.name_of(run.progress.step))
    summary, digest = run.comm.on_root(lambda: (run.reporter.finish(timelines, text, figures), format.digest(last)))
    return Ended(summary, run.progress.history, last, digest, run.dataset, run.options, run.comm)


def _figures(run: Run) -> dict[str, Any]:
    """Return the last evaluation's figures of single classes or outputs, for the summary. Collective."""
    if run.evaluated is None and not run.dataset.context:  # no step was left, or the ranks have changed since
        run.evaluated = evaluate(run.replica, run.placed)
    if (found := run.evaluated) is None:
        return {}
    of_outputs = {"outputs": found.outputs[:MOST_LISTED]} if len(found.outputs) > 1 else {}
    total = None if found.counts is None else run.comm.allreduce(found.counts.copy())
    return by_class(total, run.dataset.class_names) | of_outputs


def _best(run: Run) -> dict[str, Any]:
    """Return the summary's entries about the best epoch and an early end. Collective."""
    progress, options = run.progress, run.options
    found: dict[str, Any] = {}
    if progress.best is not None and early_stopping.metric(options, run.dataset.validates):
        found["best"] = dict(progress.best)
        if options.keep_best is not None:
            step = progress.best["step"]
            found["best"]["checkpoint"] = run.comm.on_root(lambda: early_stopping.checkpoint(run.saver.retention, step))
    if early_stopping.waits_in_vain(progress, options):
        found["stopped_early"] = early_stopping.stopped(progress)
    return found
