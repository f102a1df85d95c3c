"""The report as one self-contained HTML page. All text that comes from runs is escaped."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape
from importlib import resources

import numpy as np

from hpcai.report import figures, formatting
from hpcai.report.chart import Series, chart
from hpcai.report.reading import RunRecord
from hpcai.report.timeline import timeline

HEADLINE = ("test_accuracy", "test_loss", "loss", "steps", "samples_per_s", "seconds")
"""The figures at the top of the page."""


def page(runs: Sequence[RunRecord]) -> str:
    """Return the report of a run, or the comparison of several."""
    title = runs[0].name if len(runs) == 1 else f"{len(runs)} runs"
    body = _single_run(runs[0]) if len(runs) == 1 else _comparison(runs)
    style = resources.files("hpcai.report").joinpath("page.css").read_text(encoding="utf-8")
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{escape(title)}</title><style>{style}</style></head><body><h1>{escape(title)}</h1>{body}</body></html>\n"
    )


def _single_run(run: RunRecord) -> str:
    results, failed = figures.result(run), run.of("failure")
    names = [name for name in HEADLINE if results[name] is not None]
    headline = "".join(
        f"<div><b>{escape(formatting.figure(name, results[name]))}</b><span>{formatting.COLUMNS[name]}</span></div>"
        for name in names
    )
    reason = f": {escape(failed[-1]['message'])}" if failed and run.state == "failed" else ""
    return (
        f'<p>The run has {escape(run.state)}{reason}.</p><div class="figures">{headline}</div>'
        f'<h2>Curves<small>over steps</small></h2><div class="charts">{"".join(_curves([run]))}</div>'
        f"<h2>Where the time went</h2>{_budget(run)}"
        f"<h2>What happened</h2>{timeline(run)}"
        f"<h2>Machine and energy</h2>{_facts(_machine(run))}"
        f"<h2>Options</h2>{_options(run)}"
    )


def _comparison(runs: Sequence[RunRecord]) -> str:
    order, criterion = figures.ranked(runs)
    rows, text_columns = formatting.comparison(order)
    return (
        f"<p>The best {escape(criterion)} comes first. Options are shown where they differ.</p>{_table(rows, text_columns)}"
        f'<h2>Curves<small>over steps</small></h2><div class="charts">{"".join(_curves(order))}</div>'
    )


def _curves(runs: Sequence[RunRecord]) -> Iterable[str]:
    single = len(runs) == 1
    losses = []
    for run in runs:
        steps = run.steps["step"], run.steps["loss"]
        losses.append(Series("training" if single else run.name, *steps))
        if single:
            losses.append(_of_events("test", run.epochs, "test_loss"))
    yield chart("Loss", losses)
    yield chart("Test accuracy", [_of_events("test" if single else run.name, run.epochs, "test_accuracy") for run in runs])
    if not single:
        yield chart("Test loss", [_of_events(run.name, run.epochs, "test_loss") for run in runs])
    speeds = [Series("speed" if single else run.name, run.steps["step"], run.steps["samples_per_s"]) for run in runs]
    yield chart("Samples a second", speeds, from_zero=True)
    for title, key, unit in (("Waiting for the latest rank", "waiting_share", "share of the steps' time"),
                             ("Residual of compression", "residual", "norm of the residual")):  # fmt: skip
        yield chart(title, [_of_events(run.name, run.of("ranks"), key) for run in runs], unit, from_zero=True)


def _of_events(name: str, events: Sequence[dict], key: str) -> Series:
    values = [np.nan if event.get(key) is None else event[key] for event in events]
    return Series(name, np.array([event["step"] for event in events], float), np.array(values, float), marked=True)


def _budget(run: RunRecord) -> str:
    spent = figures.budget(run)
    total = sum(spent) or 1.0
    names = ("computing", "communication, with waiting", "between steps: start, evaluation, checkpoints")
    bars = "".join(f'<i class="c{i}" style="flex:{seconds / total:.4f}"></i>' for i, seconds in enumerate(spent))
    legend = "".join(
        f'<span><i class="c{i}"></i>{name}: {formatting.in_two_units(seconds)} ({seconds / total:.0%})</span>'
        for i, (name, seconds) in enumerate(zip(names, spent, strict=True))
    )
    return f'<div class="budget">{bars}</div><div class="legend">{legend}</div>'


def _machine(run: RunRecord) -> dict[str, str]:
    begun = (run.of("begin") or [{}])[-1]
    versions = ", ".join(f"{name} {version}" for name, version in run.summary.get("versions", {}).items())
    facts = {
        "ranks": f"{begun.get('ranks', '')}",
        "machine of rank 0": begun.get("machine", ""),
        "MPI": begun.get("mpi", ""),
        "versions": versions,
        "energy": formatting.energy(figures.energy_of(run)),
    }
    return {name: value for name, value in facts.items() if value}


def _options(run: RunRecord) -> str:
    changed = {name: formatting.option(value) for name, value in figures.changed(run).items()}
    every = {name: formatting.option(value) for name, value in run.options.items()}
    return f"{_facts(changed)}<details><summary>All options</summary>{_facts(every)}</details>"


def _facts(facts: dict[str, str]) -> str:
    rows = "".join(f"<tr><th>{escape(name)}</th><td>{escape(value)}</td></tr>" for name, value in facts.items())
    return f'<div class="scroll"><table class="facts">{rows}</table></div>'


def _table(rows: Sequence[Sequence[str]], text_columns: int) -> str:
    """Return a table whose first row is the header. The first `text_columns` columns hold text, the rest numbers."""

    def row(cells: Sequence[str], tag: str) -> str:
        classes = [" class=n" * (i >= text_columns) for i in range(len(cells))]
        tags = (f"<{tag}{kind}>{escape(cell)}</{tag}>" for kind, cell in zip(classes, cells, strict=True))
        return f"<tr>{''.join(tags)}</tr>"

    return f'<div class="scroll"><table>{row(rows[0], "th")}{"".join(row(cells, "td") for cells in rows[1:])}</table></div>'
