"""The timeline of a run: starts, epochs, checkpoints, recoveries and failures."""

from __future__ import annotations

from html import escape
from typing import Any

from hpcai.common.integers import ceil_div
from hpcai.tools.report import formatting
from hpcai.tools.report.reading import RunRecord

LANES = {
    "begin": ("starts", "c0"),
    "epoch": ("epochs", "c5"),
    "checkpoint": ("checkpoints", "c2"),
    "recovery": ("recoveries", "c1"),
    "failure": ("failures", "c7"),
}
"""The label and color of each kind of event. Each kind that occurs in a run gets a row of marks."""

# Sizes in the picture's units.
WIDTH = 1000
LEFT = 120
LANE = 24

MAX_MARKS = 500
"""The largest number of marks in a row; of more events an evenly spaced subset is drawn."""


def timeline(run: RunRecord) -> str:
    """Return the timeline as SVG, with a tooltip on each mark."""
    if not run.events:
        return "<p>There is no events.jsonl in its folder.</p>"
    start_time = run.events[0]["at"]
    duration_s = max(run.events[-1]["at"] - start_time, 0.0)
    lanes = [kind for kind in LANES if run.of(kind)]
    drawn = []
    for i, kind in enumerate(lanes):
        name, color = LANES[kind]
        y = LANE * (i + 0.5)
        events = run.of(kind)
        drawn.append(f'<path class="grid" d="M{LEFT} {y}H{WIDTH}"/>')
        drawn.append(f'<text x="0" y="{y + 4}">{name}, {len(events):,}</text>')
        stride = ceil_div(len(events), MAX_MARKS)
        for event in events[::stride]:
            x = LEFT + 6 + (event["at"] - start_time) / (duration_s or 1.0) * (WIDTH - LEFT - 12)
            tooltip = f"<title>{escape(describe(event, start_time))}</title>"
            drawn.append(f'<circle class="{color}" cx="{x:.1f}" cy="{y}" r="4">{tooltip}</circle>')
    height = LANE * len(lanes)
    duration = formatting.in_two_units(duration_s)
    drawn.append(f'<text x="{LEFT}" y="{height + 12}">0</text>')
    drawn.append(f'<text x="{WIDTH}" y="{height + 12}" text-anchor="end">{duration}</text>')
    attributes = f'viewBox="0 0 {WIDTH} {height + 18}" role="img" aria-label="timeline"'
    svg = f"<svg {attributes}>{''.join(drawn)}</svg>"
    recoveries = [
        f"<p>{escape(describe(event, start_time))}</p>" for event in run.of("recovery")[-10:]
    ]
    return f'<div class="scroll timeline">{svg}</div>{"".join(recoveries)}'


def describe(event: dict[str, Any], begin: float) -> str:
    """Describe an event in a sentence, with its time since the timestamp `begin`."""
    descriptions = {
        "begin": "the run begins" if not event["step"] else "the run goes on",
        "epoch": f"epoch {event.get('epoch')} ends",
        "checkpoint": f"the checkpoint of step {event.get('saved', 0):,} is complete",
        "recovery": (
            f"{len(event.get('lost', ()))} of {event.get('of')} ranks failed; {event.get('ranks')} "
            f"went on {event.get('seconds', 0.0):.2g} s later"
        ),
        "failure": f"{event.get('error')}: {event.get('message')}",
    }
    return (
        f"after {formatting.in_two_units(event['at'] - begin)}, step {event['step']:,}: "
        f"{descriptions[event['kind']]}"
    )
