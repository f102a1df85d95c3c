"""Text tables as solvers write them give the rows of numpy.loadtxt, in training and predictions."""

import itertools
import re
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

import hpcai
from hpcai.checkpoint import finding
from hpcai.checkpoint.retention import Retention
from hpcai.comm import threads
from hpcai.data import sources
from hpcai.data.table import cells, csv_text, featurize
from hpcai.data.table.apply import Table
from hpcai.data.table.names import is_other_header
from hpcai.errors import DataError
from hpcai.tools.predict.predictions import predictions

NAMES = ["mach", "alpha", "drag"]
ROWS = np.random.default_rng(0).uniform(1, 2, (40, 3))
DELIMITERS = [" ", "\t", ",", ", "]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "wing.dat"


def load(path, label="drag", **options):
    return sources.load(f"csv:{path}", label=label, **options)


def predicted_rows(path, names=NAMES):
    *columns, label = (
        {"name": name, "kind": "number", "mean": 0.0, "deviation": 1.0} for name in names
    )
    files, _ = sources.table_files(f"csv:{path}", None)
    chunks = [read() for read in Table(files, {"columns": columns, "label": label}).parts()]
    return np.vstack([np.column_stack(chunk.take(np.arange(chunk.rows))) for chunk in chunks])


def check(path, rows=ROWS, names=NAMES):
    plain = path.with_name("plain.csv")
    np.savetxt(plain, rows, delimiter=",", header=",".join(names), comments="")
    assert load(path, names[-1]).encoding.items() >= load(plain, names[-1]).encoding.items()
    np.testing.assert_allclose(predicted_rows(path, names), rows, rtol=1e-6, atol=1e-30)


@pytest.mark.parametrize(("delimiter", "between"), [*itertools.product(DELIMITERS, repeat=2)])
def test_names_in_a_comment_need_not_have_the_delimiter_of_the_rows(path, delimiter, between):
    above = "the drag of a wing, at sea level\ndrag polar\nrun of today\n\n"
    header = f"{above}{between.join(NAMES)}\n{between.join('1°N')}"
    options = {"delimiter": delimiter, "header": header, "encoding": "utf-8"}
    np.savetxt(path, ROWS, footer="all done\nend of file\n1,2,3", **options)
    check(path)
    np.savetxt(path, ROWS[:1], **options)
    np.testing.assert_allclose(predicted_rows(path), ROWS[:1], rtol=1e-6)


@pytest.mark.parametrize("mark", ["% ", "! ", "## ", "  # ", "// ", "# columns: "])
def test_other_marks_of_comments(path, mark):
    np.savetxt(path, ROWS, header="mach alpha drag", footer="the end", comments=mark)
    check(path)


def test_a_long_header_units_and_the_default_label(path):
    np.savetxt(path, ROWS, header="a setting of the solver = 1\n" * 400 + "v [m/s] p (Pa) y")
    check(path, names=["v [m/s]", "p (Pa)", "y"])
    assert load(path, None).encoding["label"]["name"] == "y"


def test_two_comments_that_may_be_the_header_are_refused(path):
    np.savetxt(path, ROWS, header="drag of wings\nmach alpha drag")
    with pytest.raises(DataError, match="expected one comment that names the columns"):
        load(path)
    assert load(path, columns=[("mach", "number")]).encoding["columns"][1]["name"] == "alpha"


@pytest.mark.parametrize(("delimiter", "mark"), [*itertools.product(" \t,", ["#", "# "])])
def test_rows_that_are_commented_out_are_left_out(path, monkeypatch, delimiter, mark):
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 4000)
    with path.open("w") as file:
        print(*NAMES, sep=delimiter, file=file)
        for part in np.split(ROWS, 2):
            np.savetxt(file, np.ones((310, 3)), mark + delimiter.join(["%.1f"] * 3))
            np.savetxt(file, part, delimiter=delimiter)
    check(path, np.loadtxt(path, delimiter=delimiter, skiprows=1))
    assert "lines of comments are left out" in load(path).notes


def test_a_comment_may_follow_a_row(path):
    lines = [
        f"{a} {b} {c}{' # restarted here' * int(a == ROWS[9, 0])}\n" for a, b, c in ROWS.tolist()
    ]
    path.write_text("# mach alpha drag\n" + "".join(lines))
    check(path, np.loadtxt(path))


@pytest.mark.parametrize(
    ("name", "values", "delimiter"),
    [("#", "1 2", " "), ("a", "#f00 #0f0", " "), ("a", "#f00 red", ","), ("a", "1.5 #N/A", ",")],
)
def test_values_and_names_with_the_mark_are_kept(path, name, values, delimiter):
    rows = np.c_[values.split() * 20, ROWS[:, 1:]]
    np.savetxt(path, [[name, *NAMES[1:]], *rows], "%s", delimiter)
    data = load(path, impute="mean")
    assert len(data.x_train) + len(data.x_test) == 40
    assert name in [column["name"] for column in data.encoding["columns"]]


@pytest.mark.parametrize("suffix", ["dat", "txt", "xvg"])
def test_a_folder_has_a_file_for_each_case(tmp_path, suffix):
    (folder := tmp_path / "cases").mkdir()
    for case, part in enumerate(np.split(ROWS, [1, 3, 20])):
        order = np.roll(range(3), case)
        header = f"case {case}\n" + " ".join(np.take(NAMES, order))
        np.savetxt(folder / f"case_{case}.{suffix}", part[:, order], header=header)
    check(folder)


def write_restarted(path, second, mark="# ", delimiter=" "):
    with path.open("w") as file:
        for header, rows in (NAMES, ROWS[:30]), (second.split(), ROWS[30:]):
            columns = rows[:, np.arange(len(header)) % 3]
            header = delimiter.join(header)
            np.savetxt(file, columns, delimiter=delimiter, header=header, comments=mark)


@pytest.mark.parametrize("block_bytes", [500, 1 << 20])
@pytest.mark.parametrize(
    ("mark", "delimiter"), [("# ", " "), ("#", ","), ("% ", "\t"), ("", ","), ("", " ")]
)
@pytest.mark.parametrize(
    "second",
    [
        "mach drag alpha",
        "re alpha drag",
        "MACH Drag Alpha",
        "mach(1) drag[N] alpha[deg]",
        "re drag alpha",
    ],
)
def test_a_second_header_with_other_names_is_refused(
    path, monkeypatch, block_bytes, mark, delimiter, second
):
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", block_bytes)
    write_restarted(path, second, mark, delimiter)
    listed = re.escape(second.replace(" ", ", "))
    for read in load, predicted_rows:
        with pytest.raises(DataError, match=f"line 32: .* header with {listed}"):
            read(path)


@pytest.mark.parametrize("delimiter", " ,")
@pytest.mark.parametrize("mark", ["# ", "#", "% ", "", "# columns: "])
def test_a_second_header_may_repeat_the_first_but_not_differ_in_width(path, mark, delimiter):
    write_restarted(path, "mach alpha drag", mark, delimiter)
    data = load(path)
    assert len(data.x_train) + len(data.x_test) == len(ROWS)
    for second in "mach drag", "mach alpha drag lift":
        write_restarted(path, second, mark, delimiter)
        with pytest.raises(DataError):
            load(path)


def write_commented(path, comment):
    with path.open("w") as file:
        np.savetxt(file, ROWS[:30], header="t x y")
        np.savetxt(file, ROWS[30:], header=comment)


@pytest.mark.parametrize(
    "comment",
    [
        *("t = 10", "t is 10", "y = x", "t=1 y=2 x=3", "y: 1 x: 2 t: 3"),
        *("y depends on x and t", "y(x, t) is smooth", "x and y were reset at t = 5"),
        *("T X Y", "t(s) x(m) y (m)", "restart: t x y", "restart with t, x, y as above"),
    ],
)
def test_prose_and_the_same_names_are_no_second_header(path, comment):
    write_commented(path, comment)
    check(path, names=["t", "x", "y"])


@pytest.mark.parametrize(
    "comment", ["restart: t y x", "now t, y, x follow", "t (s) y (m) x (m)", "1:t 2:y 3:x", "t u v"]
)
@pytest.mark.promise
def test_a_comment_with_other_names_or_another_order_is_refused(path, comment):
    write_commented(path, comment)
    with pytest.raises(DataError, match="line 32: .* second header"):
        load(path, "y")


@pytest.mark.parametrize(
    ("first", "second"), [("u(1) u(2)", "u(2) u(1)"), ("t T", "T t"), ("x[m] y", "x[mm] y")]
)
def test_case_and_units_count_where_they_tell_columns_apart(first, second):
    assert is_other_header(second.split(), first.split())


def test_a_row_with_one_name_in_its_place_is_a_second_header(path):
    write_restarted(path, "mach x2 x3", mark="")
    with pytest.raises(DataError, match="line 32: .* second header"):
        load(path)


@pytest.mark.parametrize(
    ("mark", "second"), [("#! FIELDS ", "mach drag alpha"), ("", "MACH DRAG ALPHA")]
)
def test_the_advice_on_a_second_header_works(tmp_path, mark, second):
    (folder := tmp_path / "parts").mkdir()
    np.savetxt(folder / "COLVAR", ROWS[:30], header=" ".join(NAMES), comments=mark)
    np.savetxt(folder / "COLVAR2", ROWS[30:, [0, 2, 1]], header=second, comments=mark)
    (joined := tmp_path / "COLVAR").write_text(
        "".join(map(Path.read_text, sorted(folder.iterdir())))
    )
    for refused in joined, folder:
        with pytest.raises(DataError) as caught:
            load(refused)
        (pattern,) = re.findall(r"'csv:FOLDER/(.*?)'", str(caught.value))
        np.testing.assert_allclose(predicted_rows(folder / pattern), ROWS, rtol=1e-6)
        assert load(folder / pattern).shape == (2,)


def test_a_second_header_among_texts_is_refused_but_values_may_equal_names(path):
    games = "home,away,drag\n" + "x,home,won\nhome,x,lost\ny,home,won\n" * 5
    path.write_text(games)
    assert len(load(path).x_train) == 12
    path.write_text(games + "away,home,drag\nx,y,won\n")
    with pytest.raises(DataError, match="line 17: .* second header"):
        load(path)


@pytest.mark.promise
def test_plumeds_colvar_with_restarts(path):
    header = "FIELDS mach alpha drag\nSET min_alpha -pi\nSET periodic\nSET max_alpha pi"
    with path.open("w") as file:
        for rows in np.split(ROWS, 2):
            np.savetxt(file, rows, header=header, comments="#! ")
    check(path)
    assert load(path, "column3", has_header=False).shape == (2,)
    with path.open("a") as file:
        np.savetxt(file, ROWS, header="FIELDS a b c", comments="#! ")
    with pytest.raises(DataError, match="line 49: .* second header with a, b, c"):
        load(path)


def test_a_pattern_joins_colvar_files_by_their_fields(tmp_path):
    for walker, part in enumerate(np.split(ROWS, 2)):
        order = np.roll(range(3), walker)
        header = "FIELDS " + " ".join(np.take(NAMES, order))
        np.savetxt(tmp_path / f"COLVAR.{walker}", part[:, order], header=header, comments="#! ")
    check(tmp_path / "COLVAR.*")


XVG = '# gmx energy\n@    title "E"\n@    xaxis  label "Time (ps)"\n@    yaxis  label "RMSD (nm)"\n'


@pytest.mark.parametrize(
    ("commands", "names"),
    [
        ('@TYPE xy\n@ s1 legend "Kinetic En."\n@ s0 legend "LJ (SR)"', ["LJ (SR)", "Kinetic En."]),
        ('@ legend string 0 "a"\n@ legend string 1 "b"', ["a", "b"]),
        ("@TYPE xy", ["RMSD (nm)"]),
        ("@TYPE xy", ["column2", "column3"]),
        ('@TYPE xydy\n@ s0 legend "a"\n@ s1 legend "b"', ["a", "column3"]),
    ],
)
@pytest.mark.promise
def test_an_xvg_file_of_gromacs(path, commands, names):
    rows = ROWS[:, : 1 + len(names)]
    np.savetxt(path, rows, header=XVG + commands, footer="&", comments="")
    check(path, rows, ["Time (ps)", *names])
    with path.open("a") as file:
        np.savetxt(file, rows)
    with pytest.raises(DataError, match="expected one set of rows"):
        load(path, names[-1])


@pytest.mark.slow
@pytest.mark.parametrize("model", ["mlp", "fm"])
def test_a_run_that_took_comments_for_rows_resumes_and_predicts(path, monkeypatch, model):
    rows = np.c_[["1", "#1", "#2", "#3"] * 10, ROWS[:, 1], ROWS[:, 2] > 1.5]
    np.savetxt(path, [NAMES, *rows], "%s")
    options = {"label_column": "drag", "run_dir": path.parent / "run", "comm": threads.alone()}
    with monkeypatch.context() as patch:
        patch.setattr(csv_text, "_read_block", csv_text._parse_block)
        stored = finding.newest(hpcai.fit(model, str(path), steps=1, **options).checkpoint)
    Retention(stored.store, None).amend(stored.name, lambda meta: meta.pop("reading"))
    trained = hpcai.fit(model, str(path), steps=2, resume="auto", **options)
    if model == "mlp":
        assert predictions(trained.checkpoint, str(path)).rows == 40


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("gfortran"), reason="needs gfortran")
def test_numbers_are_those_that_fortran_wrote(tmp_path, path):
    (tmp_path / "a.f90").write_text("""
        double precision :: x(3)
        print *, '# mach alpha drag'
        do i = 1, 40
            read *, x
            print '(ES26.17, EN28.17, D27.18)', x
        end do
        end
    """)
    subprocess.run(["gfortran", "a.f90"], cwd=tmp_path, check=True, timeout=60)
    rows = ROWS.copy()
    rows[::3] *= -1e-104
    given = "\n".join(" ".join(map(str, row)) for row in rows) + "\n"
    path.write_bytes(subprocess.check_output(tmp_path / "a.out", input=given.encode(), timeout=60))
    check(path, rows)


def test_fortrans_exponents_are_told_from_texts():
    written = ["0.15D+04", "-.5d-1", "1.d0", "2.5Q+0003", "1.5-104", " 0.25+101"]
    values = cells.numbers(pa.array(written), cells.Notation()).values
    assert values.tolist() == [1500, -0.05, 1, 2500, 1.5e-104, 0.25e101]
    assert cells.numbers(pa.array(["1.500-104"]), cells.Notation()).values == 1.5e-104
    for text in ("2024-101", "12D4", "2024Q1", "2024.Q1", "5.15-101", "123.456-101", "1.500-2"):
        assert cells.numbers(pa.array([text]), cells.Notation()).invalid.all(), text


@pytest.mark.parametrize("column", [0, 2])
def test_the_stars_of_an_overflow_are_refused_until_they_are_declared(path, column):
    rows = ROWS.astype(str)
    rows[::7, column] = "*****"
    np.savetxt(path, rows, "%s", header="mach alpha drag")
    with pytest.raises(DataError, match=r"line 2, .*--missing-values '\*{5}' --impute mean"):
        load(path)
    assert load(path, missing=["*****"], impute="mean").shape == (2,)


@pytest.mark.parametrize("column", [0, 2])
@pytest.mark.parametrize("fill", [1e20, np.float32(1e20), np.float32(9.96921e36), -1e30, -9999])
def test_the_advice_on_a_fill_value_makes_it_missing(path, fill, column):
    def write(value):
        rows = ROWS.copy()
        rows[::7, column] = value
        np.savetxt(path, rows, header="mach alpha drag")
        return path

    (mark,) = re.findall(r"--missing-values=(\S+)", " ".join(load(write(fill)).warnings))
    declared = load(path, missing=[mark], impute="mean").encoding
    assert declared == load(write(np.nan), impute="mean").encoding | {"missing": [mark]}


def test_densities_are_no_fill_values(path):
    rows = np.c_[np.logspace(-19, 20, 40), ROWS[:, 1] * 1e20, ROWS[:, 2]]
    np.savetxt(path, rows, header="mach alpha drag")
    assert not any("missing" in warning for warning in load(path).warnings)


def test_a_model_of_20_001_columns_predicts(path):
    rows = np.random.default_rng(0).random((10, 20_002))
    names = [*(f"x{i}" for i in range(20_001)), "y"]
    np.savetxt(path, rows, header=" ".join(names))
    options = {"hidden": [2], "run_dir": path.parent / "run", "comm": threads.alone()}
    trained = hpcai.fit("mlp", str(path), steps=1, **options)
    predicted = predictions(trained.checkpoint, str(path)).columns["prediction"]
    expected = trained.predict(pa.table([*rows.T], names))
    np.testing.assert_allclose(predicted, expected.ravel(), rtol=1e-4)


def test_training_warns_of_columns_that_the_checkpoint_does_not_describe(path, monkeypatch):
    np.savetxt(path, ROWS, header="mach alpha drag")
    with monkeypatch.context() as narrow:
        narrow.setattr(featurize, "_MAX_ENCODING_VALUES", 15)
        data = load(path)
    assert "predictions cannot read a table" in data.warnings[0]
    assert load(path, like=data.encoding).encoding == data.encoding
