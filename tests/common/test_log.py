"""A warning arrives once: where the program's `logging` sends it, or else on stderr."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

import hpcai
from hpcai.common import log
from tests.support.command import environment
from tests.support.logs import lines_of_log

WARN = "from hpcai.common import log; log.warn('5% are left', 'hpcai.torch')"
PLAIN = "hpcai.torch: warning: 5% are left\n"
TO_FILE = "logging.basicConfig(filename='log')"
LOGGED = "WARNING:hpcai.torch:5% are left\n"


def run(folder, *statements, stderr=subprocess.PIPE):
    """Run a program, and return its exit code, its stderr and its file `log`."""
    (folder / "log").touch()
    command = [sys.executable, "-c", "\n".join(statements)]
    variables = environment(PYTHONUNBUFFERED="")
    done = subprocess.run(command, cwd=folder, env=variables, stderr=stderr, text=True, timeout=120)
    return done.returncode, done.stderr, (folder / "log").read_text()


def test_without_a_configuration_warnings_are_printed(capsys):
    log.warn("the disk is full")
    log.notice("it takes the CPU", "hpcai.train")
    assert capsys.readouterr() == (
        "",
        "hpcai: warning: the disk is full\nhpcai.train: it takes the CPU\n",
    )


def test_a_warning_does_not_import_logging(tmp_path):
    assert run(tmp_path, WARN, "import sys; assert 'logging' not in sys.modules") == (0, PLAIN, "")


SETUPS = {
    "none": ("", PLAIN, ""),
    "a file": (TO_FILE, "", LOGGED),
    "a handler of hpcai": (
        "logging.getLogger('hpcai').addHandler(logging.FileHandler('log'))",
        "",
        "5% are left\n",
    ),
    "stderr": ("logging.basicConfig()", LOGGED, ""),
    "a file of errors": (f"{TO_FILE}; logging.root.handlers[0].setLevel('ERROR')", PLAIN, ""),
    "a level": ("logging.getLogger('hpcai').setLevel('ERROR')", "", ""),
    "a filter": (
        "logging.getLogger('hpcai.torch').addFilter(lambda record: 'left' not in "
        "record.getMessage())",
        "",
        "",
    ),
    "no propagation": (f"{TO_FILE}; logging.getLogger('hpcai').propagate = False", PLAIN, ""),
    "dictConfig after the import": (
        f"logging.config.dictConfig(dict(version=1)); {TO_FILE}",
        "",
        LOGGED,
    ),
    "dictConfig after a warning": (
        f"{WARN}; logging.config.dictConfig(dict(version=1))",
        PLAIN * 2,
        "",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SETUPS)
def test_a_warning_follows_the_programs_configuration(tmp_path, name):
    setup, printed, logged = SETUPS[name]
    assert run(tmp_path, "import logging.config, hpcai.common.log", setup, WARN) == (
        0,
        printed,
        logged,
    )


LIBRARIES = {
    "torch": "import torch; torch._logging.set_logs(all=logging.ERROR)",
    "jax": "import jax; jax.config.update('jax_logging_level', 'ERROR')",
    "absl": "import absl.logging; absl.logging.use_absl_handler()",
    "uvicorn": "import uvicorn; uvicorn.Config(None, log_level='error')",
}


@pytest.mark.slow
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_librarys_logging_neither_swallows_nor_doubles_a_warning(tmp_path, library):
    pytest.importorskip(library)
    code, printed, logged = run(
        tmp_path,
        "import logging",
        WARN,
        LIBRARIES[library],
        WARN,
        "logging.root.handlers.clear()",
        TO_FILE,
        WARN,
    )
    assert (code, printed.count("5% are left"), logged) == (0, 2, LOGGED)


@pytest.mark.parametrize(
    "setup",
    ["", "sys.stderr.close()", "sys.stderr = None", "logging.basicConfig(); sys.stderr.close()"],
)
def test_a_broken_stderr_changes_no_exit_code(tmp_path, setup):
    with open("/dev/full", "w") as full:
        assert (
            run(tmp_path, "import logging, sys", setup, WARN, "sys.exit(85)", stderr=full)[0] == 85
        )


def test_no_warning_is_printed_past_logging():
    """A line that begins with "hpcai: " is a warning, except these."""
    printed = set()
    for path in Path(hpcai.__file__).parent.rglob("*.py"):
        source = path.read_text()
        if "sys.stderr" not in source:
            continue
        for call in ast.walk(ast.parse(source)):
            if (
                isinstance(call, ast.Call)
                and ast.unparse(call.func) in ("print", "sys.stderr.write")
                and call.args
            ):
                text = ast.unparse(call.args[0]).lstrip("f")[1:]
                if "warning: " in text or (text.startswith("hpcai: ") and "error: " not in text):
                    printed.add("/".join(path.parts[-2:]))
    assert printed <= {
        "watchdog/signal_log.py",  # a signal's arrival, which no level may hide
        "common/__init__.py",  # the installation is damaged
        "monitor/prometheus.py",  # the address of the metrics
        "run/queue/signals.py",  # the answer to Ctrl-C
    }


INFO = "from hpcai.common import log; log.info('%d%% done', 5, program='hpcai.comm')"
LINE = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} \[rank 0\] hpcai.comm: 5% done\n"
RECORD = "INFO:hpcai.comm:[rank 0] 5% done\n"
VARIABLE = "os.environ['HPCAI_LOG'] = 'Info'"
LEVEL = "logging.getLogger('hpcai').setLevel('INFO')"

SWITCHES = {
    "the root's level": ("logging.basicConfig(level='DEBUG')", "", ""),
    "the variable": (VARIABLE, LINE, ""),
    "the variable and a file": (f"{VARIABLE}; {TO_FILE}", "", RECORD),
    "the variable and stderr": (f"{VARIABLE}; logging.basicConfig()", re.escape(RECORD), ""),
    "a level": (LEVEL, LINE, ""),
    "a level and a file": (f"{LEVEL}; {TO_FILE}", "", RECORD),
    "a quiet child": (f"{LEVEL}; logging.getLogger('hpcai.comm').setLevel('ERROR')", "", ""),
    "disable": (f"{LEVEL}; logging.disable()", "", ""),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SWITCHES)
def test_info_arrives_once_if_it_is_asked_for(tmp_path, name):
    setup, printed, logged = SWITCHES[name]
    code, stderr, file = run(tmp_path, "import logging, os, hpcai", setup, INFO)
    assert (code, file) == (0, logged)
    assert re.fullmatch(printed, stderr)


def test_info_does_not_import_logging(tmp_path):
    check = "assert 'logging' not in sys.modules"
    assert run(tmp_path, "import os, sys", INFO, VARIABLE, INFO, check)[0] == 0


@pytest.mark.parametrize(("level", "expected"), [("info", ["mine"]), ("DEBUG", ["all", "mine"])])
def test_other_ranks_speak_if_asked_or_at_debug(monkeypatch, level, expected):
    monkeypatch.setattr(log, "mpi_rank", 3)
    with lines_of_log(level) as lines:
        log.info("all")
        log.info("mine", speaks=True)
    assert lines == [f"[rank 3] {text}" for text in expected]


def test_info_is_one_line_and_never_raises():
    with lines_of_log("info") as lines:
        log.info("%d", "no number")
        log.info("100%\nsure", speaks=True)
    assert [line.partition("] ")[2] for line in lines] == ["100% sure"]


def test_the_level_error_hides_warnings():
    with lines_of_log("error") as lines:
        log.warn("the disk is full")
    assert lines == []


def test_an_invalid_level_warns_once_and_names_the_choices(tmp_path):
    setup = "import os; os.environ['HPCAI_LOG'] = 'loud'"
    warning = "HPCAI_LOG is 'loud', which is ignored; expected debug, info, warning or error"
    assert run(tmp_path, setup, INFO, INFO) == (0, f"hpcai: warning: {warning}\n", "")
