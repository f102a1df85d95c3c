"""The report as one self-contained HTML page. All text that comes from runs is escaped."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from html import escape
from importlib import resources

import numpy as np

from hpcai.report import figures, formatting
from hpcai.report.chart import Series, chart
from hpcai.report.reading import RunRecord
from hpcai.report.timeline import timeline

HEADLINE = (
    "test_accuracy",
    "test_loss",
    "loss",
    "steps",
    "samples_per_s",
    "steps_per_s",
    "seconds",
)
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
    results = figures.result(run)
    failed = run.of("failure")
    names = [name for name in HEADLINE if results[name] is not None]
    headline = "".join(
        f"<div><b>{escape(formatting.figure(name, results[name]))}</b><span>{formatting.COLUMNS[name]}</span></div>"
        for name in names
    )
    reason = f": {escape(failed[-1]['message'])}" if failed and run.state == "failed" else ""
    return (
        f'<p>The run has {escape(run.state)}{reason}.</p><div class="figures">{headline}</div>'
        f"{_logged(run)}"
        f'<h2>Curves<small>over steps</small></h2><div class="charts">{"".join(_curves([run]))}</div>'
        f"<h2>Where the time went</h2>{_budget(run)}"
        f"<h2>What happened</h2>{timeline(run)}"
        f"<h2>Machine and energy</h2>{_facts(_machine(run))}"
        f"{_options(run)}"
    )


def _comparison(runs: Sequence[RunRecord]) -> str:
    order, criterion = figures.ranked(runs)
    rows, text_columns = formatting.comparison(order)
    sorting = "" if criterion is None else f"The best {escape(criterion)} comes first. "
    return (
        f"<p>{sorting}Options are shown where they differ.</p>{_table(rows, text_columns)}"
        f'<h2>Curves<small>over steps</small></h2><div class="charts">{"".join(_curves(order))}</div>'
    )


def _logged(run: RunRecord) -> str:
    """Return a table of the names that the run has logged; nothing if there are none."""
    rows = [["name", "last", "lowest", "highest", "steps", "not finite"]]
    for name, last in run.logged.items():
        curve = run.curve(name)
        values = (last, *(curve.extremes() or (None, None)))
        rows.append(
            [
                name,
                *map(formatting.number, values),
                f"{curve.count:,}",
                f"{curve.count - curve.finite:,}",
            ]
        )
    return f"<h2>Logged values</h2>{_table(rows, 1)}" if rows[1:] else ""


def _curves(runs: Sequence[RunRecord]) -> Iterable[str]:
    single = len(runs) == 1
    only_training = all(run.is_training for run in runs)
    draw = partial(chart, keep_colours=not (single or only_training))
    losses = []
    for run in runs:
        losses.append(_of_steps("training" if single else run.name, run, "loss"))
        if single:
            losses.append(_of_tests("test", run, "test_loss"))
    yield draw("Loss", losses)
    yield draw(
        "Test accuracy",
        [_of_tests("test" if single else run.name, run, "test_accuracy") for run in runs],
    )
    if not single:
        yield draw("Test loss", [_of_tests(run.name, run, "test_loss") for run in runs])
    for name in figures.own_names(runs):
        yield draw(name, [_of_steps(name if single else run.name, run, name) for run in runs])
    speeds = [_of_steps("speed" if single else run.name, run, "samples_per_s") for run in runs]
    yield draw("Samples a second", speeds, from_zero=True)
    if not only_training:
        yield draw("Time of a step", [_of_steps(run.name, run, "step_ms") for run in runs], "ms")
    for title, key, unit in (("Waiting for the latest rank", "waiting_share", "share of the steps' time"),
                             ("Residual of compression", "residual", "norm of the residual")):  # fmt: skip
        yield draw(
            title,
            [_of_events(run.name, run.of("ranks"), key) for run in runs],
            unit,
            from_zero=True,
        )


def _of_steps(name: str, run: RunRecord, key: str) -> Series:
    bins = run.curve(key).bins
    return Series(
        name, bins.step, bins.mean, marked=not run.is_training, low=bins.low, high=bins.high
    )


def _of_tests(name: str, run: RunRecord, key: str) -> Series:
    """Return a figure that training reports by epochs, and other loops in any of their steps."""
    return _of_events(name, run.epochs, key) if run.epochs else _of_steps(name, run, key)


def _of_events(name: str, events: Sequence[dict], key: str) -> Series:
    values = [np.nan if event.get(key) is None else event[key] for event in events]
    return Series(
        name,
        np.array([event["step"] for event in events], float),
        np.array(values, float),
        marked=True,
    )


def _budget(run: RunRecord) -> str:
    spent = figures.budget(run)
    total = sum(spent) or 1.0
    if figures.times_communication(run):
        names = {
            0: "computing",
            1: "communication, with waiting",
            2: "between steps: start, evaluation, checkpoints",
        }
    else:
        names = {0: "steps", 2: "between steps: reports, checkpoints"}
    bars = "".join(f'<i class="c{i}" style="flex:{spent[i] / total:.4f}"></i>' for i in names)
    legend = "".join(
        f'<span><i class="c{i}"></i>{name}: {formatting.in_two_units(spent[i])} '
        f"({spent[i] / total:.0%})</span>"
        for i, name in names.items()
    )
    return f'<div class="budget">{bars}</div><div class="legend">{legend}</div>'


def _machine(run: RunRecord) -> dict[str, str]:
    begun = (run.of("begin") or [{}])[-1]
    versions = ", ".join(
        f"{name} {version}" for name, version in run.summary.get("versions", {}).items()
    )
    facts = {
        "ranks": f"{begun.get('ranks', '')}",
        "machine of rank 0": begun.get("machine", ""),
        "MPI": begun.get("mpi", ""),
        "versions": versions,
        "energy": formatting.energy(figures.energy_of(run)),
    }
    return {name: value for name, value in facts.items() if value}


def _options(run: RunRecord) -> str:
    if not run.options:
        return ""
    changed = {name: formatting.option(value) for name, value in figures.changed(run).items()}
    every = {name: formatting.option(value) for name, value in run.options.items()}
    return (
        f"<h2>Options</h2>{_facts(changed)}<details><summary>All "
        f"options</summary>{_facts(every)}</details>"
    )


def _facts(facts: dict[str, str]) -> str:
    rows = "".join(
        f"<tr><th>{escape(name)}</th><td>{escape(value)}</td></tr>" for name, value in facts.items()
    )
    return f'<div class="scroll"><table class="facts">{rows}</table></div>'


def _table(rows: Sequence[Sequence[str]], text_columns: int) -> str:
    """Return a table whose first row is the header.

    The first `text_columns` columns hold text, the rest numbers.
    """

    def row(cells: Sequence[str], tag: str) -> str:
        classes = [" class=n" * (i >= text_columns) for i in range(len(cells))]
        tags = (
            f"<{tag}{kind}>{escape(cell)}</{tag}>"
            for kind, cell in zip(classes, cells, strict=True)
        )
        return f"<tr>{''.join(tags)}</tr>"

    return (
        "<div "
        f'class="scroll"><table>{row(rows[0], "th")}{"".join(row(cells, "td") for cells in rows[1:])}</table></div>'
    )
