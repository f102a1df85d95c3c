"""What README and the docs show runs, and so do the examples."""

import importlib.util
import shutil

import pytest

from tests.support import pages
from tests.support.command import needs_mpirun, run
from tests.support.examples import RUN

pytestmark = [
    needs_mpirun,
    pytest.mark.skipif(not pages.DOCS.exists(), reason="installed without docs"),
]
EXAMPLES = pages.ROOT / "examples"

RUN_ELSEWHERE = (
    "numba_cuda_codec",
    "own_loop_epochs",
    "own_loop_numpy",
    "own_loop_torch",
    "own_loop_jax",
    "torch_deepspeed",
    "torch_halos",
)
"""tests/compress/test_numba_cuda.py, tests/torch/ and tests/run/ run these."""


README, *PAGES = [path for path in pages.pages() if pages.programs(path)] or [None]

PROMISED = {
    *("first-run", "tables", "images", "language-models", "fields", "parallelism"),
    *("failures", "encryption", "solvers", "torch_horovod"),
}
"""The pages and examples that show what README promises."""


def case(value, name):
    return pytest.param(value, marks=[pytest.mark.promise] if name in PROMISED else [])


@pytest.mark.promise
@pytest.mark.slow
def test_readme_runs(tmp_path):
    pytest.importorskip("torch")
    assert not (failed := pages.run_page(README, tmp_path)), failed


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [case(path, path.stem) for path in PAGES],
    ids=lambda path: str(path.relative_to(pages.ROOT)),
)
def test_a_page_runs(path, tmp_path):
    if path.stem in ("torch", "torch-preemption", "horovod", "own-loop"):
        pytest.importorskip("torch")
    (tmp_path / "examples").symlink_to(EXAMPLES)
    assert not (failed := pages.run_page(path, tmp_path)), failed


@pytest.mark.slow
@pytest.mark.parametrize("name", [case(name, name) for name in RUN])
def test_an_example_runs_on_two_ranks(name, tmp_path, monkeypatch):
    library = {"torch_trainer": "accelerate", "torch_lightning": "lightning"}.get(name, "torch")
    if name.startswith("torch") and importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    if name.startswith("jax") and importlib.util.find_spec("jax") is None:
        pytest.skip("jax is not installed")
    if name == "diffusion":
        pytest.importorskip("h5py")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 200)
    words, expected = RUN[name]
    code, out, err = run(2, *words, program=(EXAMPLES / f"{name}.py",))
    assert code == 0, err
    assert expected in out.splitlines()[-1]


@pytest.mark.slow
def test_the_example_of_predictions_says_what_the_model_says(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code, _, err = run(2, program=(EXAMPLES / "own_model.py",))
    assert code == 0, err
    code, out, err = run(1, program=(EXAMPLES / "predict.py",))
    assert code == 0, err
    assert out.splitlines()[-1] == "[0 1 2]"


def test_each_promised_page_has_a_program():
    assert {path.stem for path in PAGES} | set(RUN) >= PROMISED


def test_all_examples_are_run():
    names = {path.stem for path in EXAMPLES.glob("*.py")}
    assert names == {*RUN, "predict", *RUN_ELSEWHERE}


def test_a_page_that_fails_is_noticed(tmp_path):
    for text in ("```python\n1 / 0\n```\n", "```shell\nfalse\ntrue\n```\n"):
        (tmp_path / "page.md").write_text(text)
        assert "ended with 1" in pages.run_page(tmp_path / "page.md", tmp_path)
    (tmp_path / "page.md").write_text(
        "<!-- file: mine.py -->\n"
        "```python\n"
        "X = 3\n"
        "```\n"
        "```python\n"
        "from mine import X\n"
        "assert X == 3\n"
        "```\n"
    )
    assert not pages.run_page(tmp_path / "page.md", tmp_path)
    assert shutil.which("mpirun", path=pages.with_this_python()["PATH"])


@pytest.mark.parametrize(
    "shown, is_true",
    [
        ("epoch 3 loss 0.52 1.2 s", True),
        ("epoch 3 ... 7 ms", True),
        ("epoch 4 loss 0.52", False),
        ("epoch 3 loss 0.62", False),
        ("steps 3", False),
    ],
)
def test_output_that_a_program_does_not_print_is_noticed(shown, is_true, tmp_path):
    program = "echo 'epoch   3  loss 0.5123  0.4 s'; echo steps 36"
    (tmp_path / "page.md").write_text(f"```shell\n{program}\n```\n```output\n{shown}\n```\n")
    assert bool(pages.run_page(tmp_path / "page.md", tmp_path)) != is_true
