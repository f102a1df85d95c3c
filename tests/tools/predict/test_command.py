"""`python -m hpcai.predict` as a person starts it, and as a machine ends it."""

import glob
import json
import os
import random
import time

import pytest

from tests.support import command
from tests.support.predict.predictions import SIZE, table
from tests.support.serve.trained import trained

pytestmark = command.needs_mpirun
ROWS = int(os.environ.get("HPCAI_PREDICTED_ROWS", "60000"))
KILLS = 10
PROGRAM = ("-m", "hpcai.predict")


@pytest.fixture(scope="module")
def ready(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ready")
    path, _ = trained(folder, "mlp", table(folder), steps=40, **SIZE)
    return path, table(folder, rows=ROWS, name="new.csv", seed=1)


def test_killed_and_started_again_every_row_comes_once(tmp_path, ready):
    path, data = ready
    arguments = (path, "--data", data, "--top", "1", "--output")
    code, out, err = command.run(1, *arguments, tmp_path / "whole.csv", program=PROGRAM)
    assert (code, err) == (0, "")
    assert f"rows           {ROWS:,} in" in out
    rng = random.Random(0)
    file = tmp_path / "some.csv"
    for kills in range(KILLS + 1):
        job = command.start(
            rng.choice([1, 2, 3]), *arguments, file, program=PROGRAM, errors=tmp_path / "errors"
        )
        if kills < KILLS:
            command.wait_for(lambda: glob.glob(f"{tmp_path}/.some.csv.*/[0-9]*") or file.exists())
            time.sleep(rng.random() / 5)
            command.end(job)
    # which also removes what a kill just after the end has left
    assert job.wait(150) == 0, (tmp_path / "errors").read_text()
    assert file.read_bytes() == (tmp_path / "whole.csv").read_bytes()
    assert file.read_text().count("\n") == ROWS + 1
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["errors", "some.csv", "whole.csv"]


def test_metrics_are_printed_and_written(tmp_path, ready):
    pytest.importorskip("matplotlib")
    figures = tmp_path / "figures.json"
    picture = tmp_path / "confusion.png"
    options = ("--summary", figures, "--plot", picture, "--rows", "test")
    code, out, err = command.run(2, ready[0], "--data", table(tmp_path), *options, program=PROGRAM)
    assert (code, err) == (0, "")
    summary = json.loads(figures.read_text())
    assert f"accuracy       {summary['test_accuracy']:.4f}" in out
    assert f"{summary['confusion'][0][0]:,}" in out.split("predicted")[1]
    assert picture.read_bytes().startswith(b"\x89PNG")


def test_a_table_that_does_not_fit_ends_all_ranks_with_one_line(tmp_path, ready):
    (tmp_path / "bad.csv").write_text("a,kind\n1,x\n")
    code, _, err = command.run(
        2, ready[0], "--data", tmp_path / "bad.csv", "--output", tmp_path / "o.csv", program=PROGRAM
    )
    assert code == 1
    assert err.count("hpcai.predict: error:") == 1
    assert "has no column 'b'" in err
    assert not (tmp_path / "o.csv").exists()
    code, _, err = command.run(
        2, ready[0], "--data", ready[1], "--outptu", "o.csv", program=PROGRAM
    )
    assert code == 2
    assert "--output" in err


def test_without_labels_and_output_the_command_suggests_output(tmp_path, ready):
    (tmp_path / "new.csv").write_text("a,b,kind\n1,2,x\n")
    code, out, _ = command.run(1, ready[0], "--data", tmp_path / "new.csv", program=PROGRAM)
    assert (code, "not judged; --output FILE.csv writes them" in out) == (0, True)


def test_memory_that_runs_out_ends_all_ranks_with_one_line(tmp_path, ready):
    path, data = ready
    program = """if True:
        import sys
        import numpy as np
        import hpcai
        from hpcai.parallel.predictor import Predictor
        from hpcai.tools.predict import cli
        def forward(*arguments):
            if hpcai.init().rank >= int(sys.argv[1]):
                np.empty(1 << 60, np.uint8)
            return [0.0, 0]
        Predictor.forward = forward
        sys.exit(cli.main(sys.argv[2:]))
    """
    for first in 0, 1:  # on all ranks, and on one for which the other waits
        code, _, err = command.run(
            2, first, path, "--data", data, "--output", tmp_path / "o.csv", program=("-c", program)
        )
        assert code != 0
        assert "out of memory (Unable to allocate 1.00 EiB" in err
        assert "Traceback" not in err
        assert not (tmp_path / "o.csv").exists()
