"""HPCAI_ variables: refused by name where they make no sense, named where nothing reads them."""

import math
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.watchdog import timeouts
from hpcai.common import environment
from hpcai.errors import UsageError
from hpcai.submit.__main__ import main as submit
from hpcai.train.options import parser
from hpcai.train.options.options import Options

PROJECT = Path(hpcai.__file__).parents[1]


@pytest.mark.parametrize(
    "name, values",
    [
        ("TIMEOUT_S", ["abc", "nan", "inf", "-1", "0", "1e300", "3s", "٣ s"]),
        ("LANES", ["x", "v5", "V3"]),
        ("NODE", ["no", "2", "-1"]),
        ("REACH", ["yes", "2"]),
        ("RANKS_PER_NODE", ["0", "-2", "x", "1.5", "²", "٣"]),
        ("LAUNCHER", ["rsh"]),
        ("KERNELS", ["1"]),
    ],
)
def test_an_invalid_value_is_an_error_with_variable_value_and_expectation(name, values):
    for value in values:
        with pytest.raises(UsageError) as caught:
            environment.check({f"HPCAI_{name}": value})
        text = str(caught.value)
        assert f"HPCAI_{name} is {value!r}; expected " in text
        assert "\n" not in text


@pytest.mark.slow
@pytest.mark.parametrize(
    "program", [("-c", "import hpcai; hpcai.init()"), ("-m", "hpcai.submit", "--dry-run")]
)
def test_a_program_refuses_an_unknown_algorithm_at_its_start(program, monkeypatch):
    monkeypatch.setenv("HPCAI_ALGORITHM", "Ring")
    done = subprocess.run([sys.executable, *program], capture_output=True, text=True, timeout=120)
    assert done.returncode != 0
    assert "HPCAI_ALGORITHM is 'Ring'; expected auto, node, hierarchical, ring" in done.stderr


@pytest.mark.parametrize("value", ["", "0.5", "30", " 30 ", "1e6"])
def test_values_that_make_sense_or_are_empty_pass(value):
    environment.check(
        {
            "HPCAI_TIMEOUT_S": value,
            "HPCAI_NODE": "",
            "HPCAI_LANES": "v3",
            "HPCAI_DATA": "/nowhere",
            "OTHER": "x",
        }
    )


@pytest.mark.parametrize(
    "name, near",
    [
        ("HPCAI_ENCRYPTION", "HPCAI_ENCRYPT"),
        ("HPCAI_LANE", "HPCAI_LANES"),
        ("HPCAI_TIMEOUT", "HPCAI_TIMEOUT_S"),
        ("HPCAI_OPTIMISER", "HPCAI_OPTIMIZER"),
    ],
)
def test_a_misspelled_variable_is_refused_with_the_nearest(name, near):
    with pytest.raises(UsageError, match=f"nothing reads {name}; write {near}, or unset it"):
        environment.check({name: "1", "HPCAI_SEED": "3"})


@pytest.mark.parametrize("name", ["HOME", "ROOT", "DIR", "VERSION", "PREFIX", "VENV", "PATH"])
def test_the_variables_of_a_sites_module_pass(name):
    environment.check({f"HPCAI_{name}": "/opt"})


def test_every_variable_that_is_read_is_declared():
    read = set()
    for folder in ("hpcai", "kernels", "tests", "slurm", "bench"):
        for path in (PROJECT / folder).rglob("*"):
            if (
                path.suffix in (".py", ".cpp", ".hpp", ".sh", ".sbatch")
                and path.name != "test_environment.py"
            ):
                text = path.read_text()
                read |= set(
                    re.findall(r"(?:environ[^\n]{0,12}|getenv\(|\$\{?)[\"']?HPCAI_([A-Z_]+)", text)
                )
    options = {name.upper() for name in parser.Options.__dataclass_fields__}
    assert {"LANES", "REACH", "SITE", "CACHE"} <= read
    assert read - {"OPTION"} <= set(environment.VARIABLES) | options


def test_the_names_of_training_options_are_those_of_the_dataclass():
    assert sorted(environment.TRAIN_OPTIONS) == sorted([*Options.__dataclass_fields__, "config"])


@pytest.mark.parametrize("value, tied", [("0", False), ("no", False), ("1", True), ("TRUE", True)])
def test_switches(value, tied, clean_environment, monkeypatch):
    monkeypatch.setenv("HPCAI_TIED", value)
    assert parser.parse(["--data", "text:x"]).tied is tied


@pytest.mark.parametrize("name", ["HPCAI_LR", "HPCAI_TIED", "HPCAI_CONFIG"])
def test_an_empty_variable_of_an_option_is_refused_by_name(name, clean_environment, monkeypatch):
    monkeypatch.setenv(name, "")
    with pytest.raises(UsageError, match=f"{name} is empty; give it a value or unset it"):
        parser.parse([])


def test_an_invalid_switch_is_named(clean_environment, monkeypatch):
    monkeypatch.setenv("HPCAI_TIED", "maybe")
    with pytest.raises(UsageError, match="HPCAI_TIED: expected true or false .*, got 'maybe'"):
        parser.parse([])


@pytest.mark.slow
def test_programs_refuse_invalid_variables_and_name_unknown_ones(
    clean_environment, monkeypatch, capsys
):
    monkeypatch.setenv("HPCAI_HOME", "/opt")
    monkeypatch.setenv("HPCAI_LANES", "x")
    environment.warn_unknown.cache_clear()
    assert submit(["--dry-run"]) == 2
    assert (
        capsys.readouterr().err == "hpcai.submit: error: HPCAI_LANES is 'x'; expected v3 or none\n"
    )
    for program in ("hpcai.train", "hpcai.doctor"):
        done = subprocess.run([sys.executable, "-m", program], capture_output=True, text=True)
        assert done.returncode == 2
        assert done.stderr == f"{program}: error: HPCAI_LANES is 'x'; expected v3 or none\n"
    monkeypatch.delenv("HPCAI_LANES")
    submit(["--dry-run"])
    assert "hpcai.submit: nothing reads HPCAI_HOME\n" in capsys.readouterr().err


@pytest.mark.parametrize(
    "seconds", [math.nan, math.inf, -math.inf, -1, 0, 1e300, "3", True, None, [3]]
)
def test_an_invalid_time_limit_is_refused(seconds, monkeypatch):
    monkeypatch.setattr(timeouts.policy, "limit_s", None)
    with pytest.raises(UsageError, match="set_timeout expected a number of seconds above 0"):
        timeouts.set_timeout(seconds)
    assert timeouts.timeout_s() == timeouts.TIMEOUT_S


def test_time_limits_of_any_kind_of_number_pass(monkeypatch):
    monkeypatch.setattr(timeouts.policy, "limit_s", None)
    for seconds in (1, 0.5, np.float32(2), np.int64(3)):
        threads.run(1, lambda comm, limit=seconds: comm.set_timeout(limit))
        assert timeouts.timeout_s() == seconds


def test_the_variable_is_checked_where_it_is_read(monkeypatch):
    monkeypatch.setattr(timeouts.policy, "limit_s", None)
    monkeypatch.setenv("HPCAI_TIMEOUT_S", "abc")
    with pytest.raises(UsageError, match="HPCAI_TIMEOUT_S is 'abc'"):
        threads.run(2, lambda comm: comm.rank)


@pytest.mark.parametrize("name", ["HPCAI_ENCRYPT", "HPCAI_JOB_KEY_FILE"])
def test_an_empty_variable_that_protects_a_job_is_refused(name):
    with pytest.raises(UsageError, match=f"{name} is empty; .* give it a value or unset it"):
        environment.check({name: ""})
