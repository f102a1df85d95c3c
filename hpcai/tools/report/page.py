"""The report as one self-contained HTML page. All text that comes from runs is escaped."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from html import escape
from importlib import resources

import numpy as np

from hpcai.tools.report import figures, formatting
from hpcai.tools.report.chart import Series, chart
from hpcai.tools.report.reading import RunRecord
from hpcai.tools.report.timeline import timeline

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

PAGE_START = (
    '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
    '<meta name="viewport" content="width=device-width, initial-scale=1"><title>'
)
"""Every page begins so, which tells it from another program's report.html."""


def page(runs: Sequence[RunRecord]) -> str:
    """Return the report of a run, or the comparison of several."""
    title = runs[0].name if len(runs) == 1 else f"{len(runs)} runs"
    body = _single_run(runs[0]) if len(runs) == 1 else _comparison(runs)
    style = resources.files("hpcai.tools.report").joinpath("page.css").read_text(encoding="utf-8")
    return (
        f"{PAGE_START}{escape(title)}</title><style>{style}</style></head>"
        f"<body><h1>{escape(title)}</h1>{body}</body></html>\n"
    )


def _single_run(run: RunRecord) -> str:
    """Return the body of one run's page."""
    failures = run.of("failure")
    reason = ""
    if failures and run.state == "failed":
        reason = f": {escape(failures[-1]['message'])}"
    return (
        f"<p>The run has {escape(run.state)}{reason}.</p>"
        f"{_headline(run)}"
        f"{_logged(run)}"
        f"{_charts([run])}"
        f"<h2>Where the time went</h2>{_budget(run)}"
        f"<h2>What happened</h2>{timeline(run)}"
        f"<h2>Machine and energy</h2>{_facts(_machine(run))}"
        f"{_options(run)}"
    )


def _headline(run: RunRecord) -> str:
    """Return the tiles at the top of a run's page, one for each known figure of HEADLINE."""
    results = figures.result(run)
    tiles = ""
    for name in HEADLINE:
        if results[name] is not None:
            value = escape(formatting.figure(name, results[name]))
            tiles += f"<div><b>{value}</b><span>{formatting.COLUMNS[name]}</span></div>"
    return f'<div class="figures">{tiles}</div>'


def _charts(runs: Sequence[RunRecord]) -> str:
    charts = "".join(_curves(runs))
    return f'<h2>Curves<small>over steps</small></h2><div class="charts">{charts}</div>'


def _comparison(runs: Sequence[RunRecord]) -> str:
    """Return the body of the page for several runs: their table, best first, and their charts."""
    order, criterion = figures.ranked(runs)
    rows, number_columns = formatting.comparison(order)
    sorting = "" if criterion is None else f"The best {escape(criterion)} comes first. "
    return (
        f"<p>{sorting}Options are shown where they differ.</p>"
        f"{_table(rows, number_columns)}"
        f"{_charts(order)}"
    )


def _logged(run: RunRecord) -> str:
    """Return a table of the names that the run has logged; nothing if there are none."""
    rows = [["name", "last", "lowest", "highest", "steps", "not finite"]]
    for name, last in run.logged.items():
        curve = run.curve(name)
        lowest, highest = curve.extremes() or (None, None)
        values = [formatting.number(value) for value in (last, lowest, highest)]
        not_finite = curve.count - curve.finite
        rows.append([name, *values, f"{curve.count:,}", f"{not_finite:,}"])
    if len(rows) == 1:
        return ""
    return f"<h2>Logged values</h2>{_table(rows, range(1, len(rows[0])))}"


def _curves(runs: Sequence[RunRecord]) -> Iterable[str]:
    """Yield the charts. A chart without points is an empty string."""
    single = len(runs) == 1
    only_training = all(run.is_training for run in runs)
    draw = partial(chart, keep_colors=not (single or only_training))

    def label(run: RunRecord, if_single: str) -> str:
        return if_single if single else run.name

    losses = [_of_steps(label(run, "training"), run, "loss") for run in runs]
    if single:
        losses.append(_of_tests("test", runs[0], "test_loss"))
    yield draw("Loss", losses)
    accuracies = [_of_tests(label(run, "test"), run, "test_accuracy") for run in runs]
    yield draw("Test accuracy", accuracies, ceiling=1.0)
    if not single:
        yield draw("Test loss", [_of_tests(run.name, run, "test_loss") for run in runs])
    for name in figures.logged_names(runs):
        yield draw(name, [_of_steps(label(run, name), run, name) for run in runs])
    speeds = [_of_steps(label(run, "speed"), run, "samples_per_s") for run in runs]
    yield draw("Samples a second", speeds, from_zero=True)
    if not only_training:
        yield draw("Time of a step", [_of_steps(run.name, run, "step_ms") for run in runs], "ms")
    waits = [_of_events(run.name, run.of("ranks"), "waiting_share") for run in runs]
    yield draw("Waiting for the latest rank", waits, "share of the steps' time", from_zero=True)
    residuals = [_of_events(run.name, run.of("ranks"), "residual") for run in runs]
    yield draw("Residual of compression", residuals, "norm of the residual", from_zero=True)


def _of_steps(name: str, run: RunRecord, key: str) -> Series:
    """Return the series of the field `key` over a run's steps, labeled `name`."""
    bins = run.curve(key).bins
    return Series(
        name, bins.step, bins.mean, marked=not run.is_training, low=bins.low, high=bins.high
    )


def _of_tests(name: str, run: RunRecord, key: str) -> Series:
    """Return a figure that training reports by epochs, and other loops in any of their steps."""
    return _of_events(name, run.epochs, key) if run.epochs else _of_steps(name, run, key)


def _of_events(name: str, events: Sequence[dict], key: str) -> Series:
    """Return the series of the field `key` over these events, labeled `name`; NaN if absent."""
    steps = [event["step"] for event in events]
    values = [np.nan if event.get(key) is None else event[key] for event in events]
    return Series(name, np.array(steps, float), np.array(values, float), marked=True)


def _budget(run: RunRecord) -> str:
    """Return a stacked bar of where the run's time went, with its legend."""
    time_budget = figures.budget(run)
    total_s = sum(time_budget) or 1.0
    if figures.times_communication(run):
        parts = [
            ("c0", "computing", time_budget.computing),
            ("c1", "communication, with waiting", time_budget.communication),
            ("c2", "between steps: start, evaluation, checkpoints", time_budget.between),
        ]
    else:
        parts = [
            ("c0", "steps", time_budget.computing),
            ("c2", "between steps: reports, checkpoints", time_budget.between),
        ]
    bars = ""
    legend = ""
    for color, name, seconds in parts:
        share = seconds / total_s
        bars += f'<i class="{color}" style="flex:{share:.4f}"></i>'
        text = f"{name}: {formatting.in_two_units(seconds)} ({share:.0%})"
        legend += f'<span><i class="{color}"></i>{text}</span>'
    return f'<div class="budget">{bars}</div><div class="legend">{legend}</div>'


def _machine(run: RunRecord) -> dict[str, str]:
    """Return the known facts on the run's machine, software and energy."""
    last_start = (run.of("begin") or [{}])[-1]
    versions = ", ".join(
        f"{name} {version}" for name, version in run.summary.get("versions", {}).items()
    )
    facts = {
        "ranks": f"{last_start.get('ranks', '')}",
        "machine of rank 0": last_start.get("machine", ""),
        "MPI": last_start.get("mpi", ""),
        "versions": versions,
        "energy": formatting.energy(figures.energy_of(run)),
    }
    return {name: value for name, value in facts.items() if value}


def _options(run: RunRecord) -> str:
    """Return the section on options: those that differ from the defaults, then all, folded."""
    if not run.options:
        return ""
    changed = {name: formatting.option(value) for name, value in figures.changed(run).items()}
    all_options = {name: formatting.option(value) for name, value in run.options.items()}
    return (
        f"<h2>Options</h2>{_facts(changed)}"
        f"<details><summary>All options</summary>{_facts(all_options)}</details>"
    )


def _facts(facts: dict[str, str]) -> str:
    rows = "".join(
        f"<tr><th>{escape(name)}</th><td>{escape(value)}</td></tr>" for name, value in facts.items()
    )
    return f'<div class="scroll"><table class="facts">{rows}</table></div>'


def _table(rows: Sequence[Sequence[str]], number_columns: range) -> str:
    """Return a table whose first row is the header. Columns of numbers are aligned right."""
    html = ""
    for index, cells in enumerate(rows):
        tag = "th" if index == 0 else "td"
        html += "<tr>"
        for column, cell in enumerate(cells):
            attributes = " class=n" if column in number_columns else ""
            html += f"<{tag}{attributes}>{escape(cell)}</{tag}>"
        html += "</tr>"
    return f'<div class="scroll"><table>{html}</table></div>'
