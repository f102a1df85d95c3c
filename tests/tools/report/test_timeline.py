"""The timeline of a run's events."""

import html

from hpcai.tools.report.reading import RunRecord
from hpcai.tools.report.timeline import timeline


def test_texts_of_events_stay_text():
    text = "</title><b>this & that</b>"
    for kind, field in (
        ("failure", "message"),
        ("failure", "error"),
        ("epoch", "epoch"),
        ("recovery", "ranks"),
    ):
        drawn = timeline(
            RunRecord("run", {}, [{"kind": kind, "at": 1.0, "step": 2, field: text}], {})
        )
        assert "<b>" not in drawn
        assert html.escape(text) in drawn
