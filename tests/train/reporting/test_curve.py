"""The plots of a run, as they are drawn."""

import json

import pytest

from hpcai.train.reporting import curve, trace

matplotlib_figure = pytest.importorskip("matplotlib.figure")

pytestmark = pytest.mark.slow

LONG_TITLE = f"/data/{'WIDE_folder_$1/' * 12}customers.parquet, mlp, 4 ranks"


@pytest.fixture
def saved(monkeypatch):
    """The figures that were saved, laid out."""
    figures = []

    def save(figure, path, **options):
        figure.draw_without_rendering()
        figures.append(figure)

    monkeypatch.setattr(matplotlib_figure.Figure, "savefig", save)
    return figures


def plot_losses(folder, accuracies, title="digits"):
    history = [
        {"step": i + 1, "loss": 0.5, "test_loss": 0.6, "test_accuracy": accuracy}
        for i, accuracy in enumerate(accuracies)
    ]
    metrics = folder / "metrics.jsonl"
    metrics.write_text("".join(json.dumps(record) + "\n" for record in history))
    curve.plot(metrics, history, folder / "loss.png", title)


def test_a_long_title_is_whole_and_inside_the_picture(tmp_path, saved):
    plot_losses(tmp_path, [0.5, 0.9], LONG_TITLE)
    curve.range_test([0.1, 1.0], [2.0, 1.0], [2.0, 1.0], None, tmp_path / "lr.png", LONG_TITLE)
    trace.plot(tmp_path / "trace.png", [[], [], [], []], LONG_TITLE)
    assert len(saved) == 3
    for figure in saved:
        title = figure.axes[0].title
        box = title.get_window_extent()
        assert figure.bbox.contains(box.x0, box.y0)
        assert figure.bbox.contains(box.x1, box.y1)
        letters = "".join(title.get_text().split()).replace("\\$", "$")
        assert letters == "".join(LONG_TITLE.split())


def test_an_accuracy_axis_stays_between_0_and_1(tmp_path, saved):
    for accuracies in ([0.0, 1.0], [1.0, 1.0], [0.3, 0.4]):
        plot_losses(tmp_path, accuracies)
    full, perfect, poor = (figure.axes[1].get_ylim() for figure in saved)
    assert full == (0, 1)
    assert perfect[0] < perfect[1] == 1
    assert 0.2 < poor[0] < 0.3 < 0.4 < poor[1] < 0.5
