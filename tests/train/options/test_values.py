"""The values of all options, from every source: invalid values are refused in one line, valid
values are converted correctly.
"""

import contextlib
import dataclasses
import json
import math
import os
import re
import sys
import time
import types
import typing

import pytest

from hpcai.common.option_migration import RENAMED
from hpcai.errors import UsageError
from hpcai.train.__main__ import main
from hpcai.train.options import config_file, own_name, parser, readers
from hpcai.train.options.options import GROUPS, Options
from tests.support.train.valid_configs import VALID

pytestmark = pytest.mark.usefixtures("clean_environment")

NAMES = [field.name for field in dataclasses.fields(Options)]
HINTS = typing.get_type_hints(Options)


def of_type(kind):
    hints = {name: HINTS[name] for name in NAMES if typing.get_origin(HINTS[name]) is not tuple}
    return [name for name, hint in hints.items() if kind in (hint, *typing.get_args(hint))]


def flag(name, value):
    return [f"--{name.replace('_', '-')}={value}"]


def refused(arguments):
    """What is said, which is one line of printable characters and not too long."""
    return refused_by(lambda: parser.parse(arguments))


def refused_value(name, value):
    return refused_by(
        lambda: parser._read(Options, name, value, flag(name, value)[0].partition("=")[0])
    )


def refused_by(parse):
    with pytest.raises(UsageError) as caught:
        parse()
    message = str(caught.value)
    assert message.isprintable()
    assert len(message) < 1500
    return message


NO_NUMBER = [
    "",
    " ",
    "nan",
    "inf",
    "-inf",
    "1_000",
    "\uff11\uff12",
    "\u0663",
    "5%",
    "1,5",
    "0x10",
    "1e999",
    "9" * 400,
    "--",
    "1\n",
    "1\0",
    "1 2",
]


@pytest.mark.slow
@pytest.mark.parametrize("name", of_type(int))
def test_whole_numbers(name):
    expected = f"--{name.replace('_', '-')}: expected an integer from "
    for value in [*NO_NUMBER, "1.0", "1e3", "-1", "010", "+1", "1" * 5000, "true", "null", "[1]"]:
        assert expected in refused_value(name, value)
    assert expected in refused(flag(name, "1_000"))


@pytest.mark.parametrize("name", of_type(float))
def test_numbers(name):
    expected = f"--{name.replace('_', '-')}: expected "
    for value in [*NO_NUMBER, "-1", "-1e-300", "1" * 5000, "true", "1e", ".", "1..2"]:
        assert expected in refused_value(name, value)
    assert expected in refused(flag(name, "nan"))


def test_numbers_that_are_cast_fit():
    for name in ("lr", "weight_decay", "clip_norm"):
        assert "to 3e+38" in refused_value(name, "1e39")


@pytest.mark.parametrize("name", of_type(bool))
def test_flags_take_words(name, monkeypatch):
    for words, expected in (
        (("", "=true", "=1", "=Yes", "=on"), True),
        (("=false", "=0", "=no", "=OFF"), False),
    ):
        for word in words:
            values, _ = parser.collect(Options, [f"--{name.replace('_', '-')}{word}"], {})
            assert values == {name: expected}
    for value in ("2", "maybe", "\uff10", "1\n"):
        assert "expected true or false" in refused_value(name, value)


TEXTS = [name for name in of_type(str) if name != "mesh"]


@pytest.mark.parametrize("name", [*TEXTS, "ignore_columns", "signals"])
def test_texts_have_one_line(name):
    for value in ("a\nb", "a\0b", "a\rb", "\x1b[2J", "a\u2028b", "a\udc80", "a" * 5000):
        assert f"--{name.replace('_', '-')}: expected " in refused_value(name, value)


@pytest.mark.parametrize("name", TEXTS)
def test_texts_must_not_be_empty(name):
    assert "got ''" in refused(flag(name, ""))


@pytest.mark.parametrize("name", ["hidden", "channels"])
def test_widths(name):
    for value in (
        "0",
        "-1",
        "1.5",
        "nan",
        "1_0",
        "\uff18",
        "8,x",
        "9" * 30,
        ",".join(["1"] * 2000),
        "1;2",
    ):
        assert "expected integers above 0" in refused_value(name, value)


def test_choices_are_words():
    for name in NAMES:
        if typing.Literal in (
            typing.get_origin(HINTS[name]),
            *map(typing.get_origin, typing.get_args(HINTS[name])),
        ):
            for value in ("", "x", "f32 ", "NEVER\n", "\uff46"):
                assert "expected one of " in refused_value(name, value)


def test_every_option_has_a_reader_that_takes_its_default_and_own_values():
    for field in dataclasses.fields(Options):
        reader = parser.readers_of(Options)[field.name]
        assert reader.__doc__
        assert "\n" not in reader.__doc__
        if field.default is not None:
            assert reader(field.default) == field.default


@pytest.mark.parametrize(
    "value",
    [{"a": "1"}, ["x", ["y"]], [{}], b"1", 1.5j, float("nan"), float("inf"), -1, 10**400, object()],
)
def test_readers_convert_any_value_or_raise_value_error(value):
    for name in NAMES:
        reader = parser.readers_of(Options)[name]
        with contextlib.suppress(ValueError, TypeError):
            converted = reader(value)
            assert reader(converted) == converted
            assert not isinstance(converted, (int, float)) or math.isfinite(converted)


@pytest.mark.slow
def test_an_empty_variable_is_named(monkeypatch):
    for name in [*NAMES, "config"]:
        if name != "data":
            monkeypatch.setenv(f"HPCAI_{name.upper()}", "")
            assert f"$HPCAI_{name.upper()} is empty" in refused([])
            monkeypatch.delenv(f"HPCAI_{name.upper()}")


def test_errors_name_the_variable_and_flags_override_variables(monkeypatch):
    monkeypatch.setenv("HPCAI_BATCH", "many")
    assert "$HPCAI_BATCH: expected an integer from 1, got 'many'" in refused([])
    monkeypatch.setenv("HPCAI_BATCH", "7")
    monkeypatch.setenv("HPCAI_TIED", "0")
    monkeypatch.setenv("HPCAI_PLOT", "yes")
    options = parser.parse([])
    assert (options.batch, options.tied, options.plot) == (7, False, True)
    assert parser.parse(["--plot=no"]).plot is False


def written(folder, text):
    path = folder / "c.yaml"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return ["--config", str(path)]


def test_flags_win_over_variables_and_those_over_files(tmp_path, monkeypatch):
    (tmp_path / "first.yaml").write_text("lr: 0.5\nbatch: 7\nkeep_checkpoints: 9\nseed: 1\n")
    (tmp_path / "then.yaml").write_text("seed: 2\n")
    monkeypatch.setenv("HPCAI_BATCH", "8")
    monkeypatch.setenv("HPCAI_KEEP_CHECKPOINTS", "8")
    monkeypatch.setenv("HPCAI_CONFIG", str(tmp_path / "absent.yaml"))
    files = [f"--config={tmp_path / name}.yaml" for name in ("first", "then")]
    options = parser.parse([*files, "--keep-checkpoints", "6"])
    assert (options.lr, options.batch, options.keep_checkpoints, options.seed) == (0.5, 8, 6, 2)


@pytest.mark.slow
@pytest.mark.parametrize("text", VALID)
def test_valid_config_files_are_accepted(tmp_path, text):
    options = parser.parse(written(tmp_path, text))
    assert isinstance(options.lr, float)


def test_yaml_types_do_not_change_words_and_numbers(tmp_path):
    text = (
        "data: csv:x\n"
        "resume: no\n"
        "overlap: no\n"
        "elastic: off\n"
        "label_column: no\n"
        "ignore_columns: [1, on, 2026-01-01]\n"
        "lr: 1e-3\n"
        "signals: none\n"
    )
    options = parser.parse(written(tmp_path, text))
    assert (options.resume, options.overlap, options.elastic, options.label_column) == (
        "never",
        "never",
        "never",
        "no",
    )
    assert (options.ignore_columns, options.lr, options.signals) == (
        ("1", "on", "2026-01-01"),
        1e-3,
        (),
    )
    assert parser.parse(written(tmp_path, "overlap: yes\n")).overlap == "always"
    assert "batch in" in refused(written(tmp_path, "batch: 010\n"))


def test_print_config_gives_a_valid_config_file(tmp_path, capsys):
    flags = [
        "--hidden",
        "8,4",
        "--compress",
        "int8",
        "--compress-layers",
        "a*=int4",
        "--seed",
        str(2**64 - 1),
        "--plot",
    ]
    with pytest.raises(SystemExit):
        parser.parse([*flags, "--print_config"])
    printed = capsys.readouterr().out
    assert parser.parse(written(tmp_path, printed)) == parser.parse(flags)


BOMB = "a: &a [x, x, x, x, x, x, x, x, x]\n" + "".join(
    f"{chr(98 + i)}: &{chr(98 + i)} [{', '.join([f'*{chr(97 + i)}'] * 9)}]\n" for i in range(12)
)

BAD_FILES = {
    "alias bomb": (BOMB, "has more than 2,000 values"),
    "alias of itself": ("hidden: &a [*a]\n", "or its value contains it"),
    "alias of nothing": ("hidden: *a\n", "the alias *a"),
    "a million keys": (
        "".join(f"k{i}: 1\n" for i in range(1_000_000)),
        "has more than 65,536 bytes",
    ),
    "many keys": ("".join(f"k{i}: 1\n" for i in range(5000)), "has more than 2,000 values"),
    "deep lists": ("hidden: " + "[" * 30_000 + "]" * 30_000, "is nested deeper than 5 levels"),
    "deep mappings": ("{a: " * 10_000 + "}" * 10_000, "is nested deeper than 5 levels"),
    "deep blocks": ("- " * 30_000 + "x\n", "is nested deeper than 5 levels"),
    "one long value": ("run_dir: " + "x" * 60_000, "run_dir in"),
    "a long key": ("? " + "x" * 60_000 + "\n: 1\n", "which is not an option"),
    "another file": ("config: other.yaml\n", "names another file of options"),
    "merge": ("<<: {lr: 0.1}\n", "not an option"),
    "a name twice": ("lr: 0.1\nlr: 0.2\n", "has 'lr' twice (line 2)"),
    "a name that is a list": ("[1]: 2\n", "a name that is not text (line 1)"),
    "two documents": ("lr: 1\n---\nlr: 2\n", "is not YAML in line 2"),
    "Python": ("run_dir: !!python/object/apply:os.system [touch x]\n", "has the tag"),
    "own tag": ("run_dir: !mine x\n", "has the tag"),
    "empty": ("", "is empty"),
    "comments alone": ("# lr: 1\n", "is empty"),
    "null": ("null\n", "a file that starts with 'null"),
    "a list": ("- lr\n", "a file that starts with '- lr"),
    "a tab": ("lr:\t1\n\tbatch: 2\n", "is not YAML in line"),
    "open quote": ("run_dir: 'x\n", "is not YAML in line"),
    "binary": (bytes(range(256)) * 10, "is not UTF-8 text"),
    "control characters": (b"run_dir: \x01\n", "is not YAML"),
    "UTF-16": ("lr: 1\n".encode("utf-16"), "is not UTF-8 text"),
    "nested options": ("train: {lr: 1}\n", "'train', which is not an option"),
    "mapping as a value": ("lr: {a: 1}\n", "lr in"),
    "a list as a text": ("run_dir: [a]\n", "run_dir in"),
    "an escape": ('"a\\u001b[2J": 1\n', "is not an option"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", BAD_FILES)
def test_a_bad_file_of_options_is_one_line_at_once(tmp_path, case):
    text, words = BAD_FILES[case]
    arguments = written(tmp_path, text)
    begin = time.process_time()
    assert words in refused(arguments)
    assert time.process_time() - begin < 5


def test_a_config_that_is_no_regular_file_is_refused_at_once(tmp_path):
    os.mkfifo(tmp_path / "fifo")
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    for path in (tmp_path, tmp_path / "fifo", "/dev/zero", "/dev/null"):
        assert f"--config {path} is not a regular file" in refused(["--config", str(path)])
    for path in (tmp_path / "absent", tmp_path / "loop"):
        assert f"--config {path} cannot be read" in refused(["--config", str(path)])
    for value in ("", "a\0b", "a\nb"):
        assert "--config: expected a file of options" in refused([f"--config={value}"])


def test_a_huge_file_is_not_read(tmp_path):
    with (tmp_path / "huge.yaml").open("wb") as file:
        file.truncate(1 << 40)  # more than any memory
    assert "has more than 65,536 bytes" in refused(["--config", str(tmp_path / "huge.yaml")])


def test_a_config_file_may_hold_the_longest_allowed_list(tmp_path):
    assert (
        len(
            config_file.read(written(tmp_path, f"ignore_columns: {json.dumps(['c'] * 1000)}\n")[1])[
                "ignore_columns"
            ]
        )
        == 1000
    )
    assert readers.MAX_NAMES < config_file.MAX_VALUES


def test_errors_are_one_line_with_print_config_too(capsys):
    assert main(["--print_config", "--lr", "abc"]) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith("hpcai.train: error: --lr: expected a number above 0")
    assert captured.err.count("\n") == 1


MISSPELT = [
    (["--bacth", "32"], "unrecognized arguments: --bacth 32 (is --batch meant?)"),
    (["--bacth=32"], "(is --batch meant?)"),
    (["-batch", "32"], "(is --batch meant?)"),
    (["batch=32"], "(is --batch meant?)"),
    (["--data_dir", "x"], "(is --data-dir meant?)"),
    (["--LR", "1"], "(is --lr meant?)"),
    (["--confg", "x"], "(is --config meant?)"),
    (["--optimizer", "adamm"], "got 'adamm' (is adam meant?)"),
    (["--optimizer", "SGD"], "got 'SGD' (is sgd meant?)"),
    (["--model", "mpl"], "(is mlp meant?)"),
    (["--pipeline-schedule", "zbh1"], "(is zb-h1 meant?)"),
    (["--compress", "int-8"], "(is int8 meant?)"),
    (["--compress", "top-k:0.1"], "(is topk meant?)"),
]


@pytest.mark.parametrize("arguments, words", MISSPELT)
def test_a_misspelt_option_or_choice_gets_a_suggestion(arguments, words):
    assert words in refused(arguments)


@pytest.mark.parametrize(
    "arguments",
    [
        ["--jazz", "32"],
        ["x"],
        ["--" + "bacth" * 10_000],
        ["--optimizer", "9"],
        ["--model", "[" * 5000],
        ["--x=\n"],
    ],
)
def test_an_unrelated_word_gets_no_suggestion(arguments):
    assert "meant?" not in refused(arguments)


def test_misspelt_keys_and_variables_get_suggestions(tmp_path, monkeypatch):
    path = tmp_path / "o.yaml"
    path.write_text("bacth: 32\n")
    assert "'bacth', which is not an option (is batch meant?)" in refused(["--config", str(path)])
    path.write_text("optimizer: adamm\n")
    assert "(is adam meant?)" in refused(["--config", str(path)])
    monkeypatch.setenv("HPCAI_LR_SCHEDULE", "cosin")
    assert (
        "$HPCAI_LR_SCHEDULE: expected one of constant, cosine, step, wsd, got 'cosin' (is cosine "
        "meant?)" in refused([])
    )


@pytest.mark.parametrize(("stored", "option"), RENAMED.items())
def test_a_stored_name_is_refused_with_the_name_of_its_option(
    stored, option, tmp_path, monkeypatch
):
    hint = f"(is --{option.replace('_', '-')} meant?)"
    assert hint in refused(flag(stored, 7))
    (tmp_path / "options.yaml").write_text(f"{stored}: 7\n")
    assert hint in refused(["--config", str(tmp_path / "options.yaml")])
    with pytest.raises(UsageError, match=re.escape(hint)):
        parser.from_values({stored: 7})
    if stored != "algorithm":  # a variable of its own, which communicators read
        monkeypatch.setenv(f"HPCAI_{stored.upper()}", "7")
        assert f"(is $HPCAI_{option.upper()} meant?)" in refused([])


def test_help_has_its_options_in_groups(capsys):
    with pytest.raises(SystemExit):
        parser.parse(["--help-all"])
    out = capsys.readouterr().out
    places = [out.index(f"\n{name}:") for name in GROUPS]
    assert places == sorted(places)
    assert "--clip-norm" in out


NO_PATHS = {
    "architecture",
    "robust",
    "data_memory",
    "encoding",
    "group_column",
    "time_column",
    "weight_column",
    "sample_dim",
    "data",
    "label_column",
    "model",
    "optimizer",
    "mesh",
    "allreduce_algorithm",
    "strategy",
    "compress",
    "class_weights",
    "prune",
    "metrics_port",
}


@pytest.mark.slow
def test_paths_may_begin_in_the_home_folder(tmp_path, monkeypatch):
    """All options that are texts and have no choices are paths, but NO_PATHS."""
    monkeypatch.setenv("HOME", "/home/somebody")
    words = {
        name
        for name in NAMES
        if any(typing.get_origin(hint) is typing.Literal for hint in typing.get_args(HINTS[name]))
    }
    paths = sorted(set(of_type(str)) - words - NO_PATHS)
    assert len(paths) == 10
    for name in paths:
        for path in ("~/run.prom", "file.prom", "./~/run.prom", "memory://bucket/~/run.prom"):
            expected = path.replace("~", "/home/somebody") if path[0] == "~" else path
            (tmp_path / "options.yaml").write_text(f"{name}: {path}")
            monkeypatch.setenv(parser.variable(name), path)
            assert getattr(parser.parse([]), name) == expected
            monkeypatch.delenv(parser.variable(name))
            assert getattr(parser.parse([f"--{name.replace('_', '-')}={path}"]), name) == expected
            assert (
                getattr(parser.parse(["--config", str(tmp_path / "options.yaml")]), name)
                == expected
            )
            assert getattr(parser.from_values({name: path}), name) == expected


def test_a_function_of_a_module_that_runs_as_the_program_has_the_modules_name(monkeypatch):
    program = types.ModuleType("__main__")
    program.__spec__ = types.SimpleNamespace(name="project.train")
    monkeypatch.setitem(sys.modules, "__main__", program)
    function = types.SimpleNamespace(__module__="__main__", __qualname__="build")
    assert own_name._name_of(function) == "project.train:build"
