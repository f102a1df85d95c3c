"""The default context of fine-tuning follows the size of the data, and the model keeps its
positions.
"""

import json

import pytest

import hpcai
from hpcai.errors import DataError
from hpcai.tools.inference.engine import Engine
from hpcai.tools.inference.model import restore

pytest.importorskip("jinja2")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


@pytest.fixture(scope="module", params=["gpt", "llama"])
def base(request, tmp_path_factory):
    """A model with 512 positions, whose tokens are bytes."""
    folder = tmp_path_factory.mktemp("base")
    (folder / "a.txt").write_text("abcdefg " * 800)
    shape = {"model": request.param, "layers": 1, "width": 8, "heads": 2, "context": 512}
    hpcai.fit(data=f"text:{folder}/a.txt", steps=1, batch=1, run_dir=folder / "run", **shape)
    return {"weights": str(folder / "run"), "lora_rank": 1}


def conversations(*lengths):
    return "".join(
        json.dumps({"prompt": "q", "completion": "a" * length}) + "\n" for length in lengths
    )


@pytest.mark.parametrize(
    "kind, content, given, context",
    [
        ("text", "a" * 20_000, {}, 512),
        ("text", "a" * 5_000, {}, 128),
        ("text", "a" * 700, {}, 64),
        ("text", "a" * 5_000, {"context": 256}, 256),
        ("chat", conversations(*[30] * 40), {}, 64),
        ("chat", conversations(*[30] * 40, 200), {}, 256),
        ("chat", conversations(*[30] * 40, 600), {}, 512),
    ],
    ids=["long", "short", "shortest", "given", "short conversations", "one longer", "one cut"],
)
def test_small_data_get_shorter_windows(tmp_path, base, kind, content, given, context):
    (tmp_path / "data.txt").write_text(content)
    options = (
        base
        | given
        | {"data": f"{kind}:{tmp_path}/data.txt", "batch": 2, "run_dir": tmp_path / "run"}
    )
    assert hpcai.fit(**options, steps=1).options.context == context
    assert Engine(restore(str(tmp_path / "run"))).context == 512
    resumed = hpcai.run_threads(
        2, lambda comm: hpcai.fit(**options, steps=2, resume="auto", comm=comm)
    )[0]
    assert (resumed.options.context, resumed.summary["steps"]) == (context, 2)


def test_a_text_that_is_too_short_for_any_default_is_refused_with_the_least_length(tmp_path, base):
    (tmp_path / "a.txt").write_text("a" * 300)
    with pytest.raises(DataError, match="--context 64 needs 650 at least"):
        hpcai.fit(**base, data=f"text:{tmp_path}/a.txt", run_dir=tmp_path / "run")
