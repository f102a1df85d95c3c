"""Loops as people write them end with the bits of an undisturbed run, wherever they are stopped."""

import re
import textwrap
from pathlib import Path

import pytest

import hpcai
from hpcai.errors import Preempted
from tests.run.disturbed import result_of
from tests.support import command, pages

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

PROGRAMS = {path.stem: path for path in sorted(Path(__file__).with_name("programs").glob("*.py"))}
PROGRAMS["epochs"] = pages.ROOT / "examples" / "own_loop_epochs.py"
LIBRARIES = {"with_nnx": "flax", "with_equinox": "equinox"}


@pytest.fixture(params=PROGRAMS)
def program(request):
    pytest.importorskip(LIBRARIES.get(request.param, "torch"))
    return PROGRAMS[request.param]


def test_a_port_takes_at_most_ten_lines():
    for path in PROGRAMS.values():
        lines = path.read_text().splitlines()[1:]
        ported = [line for line in lines if re.search(r"hpcai|\brun\.|reducer", line)]
        assert ported == [line for line in lines if line.endswith(("# added", "# changed"))]
        assert len(ported) <= 10


def test_the_manual_shows_the_example():
    loop = textwrap.dedent(PROGRAMS["epochs"].read_text().rpartition("\n\n")[2])
    assert loop in (pages.DOCS / "training" / "own-loop.md").read_text()
    assert (loop.count("# added") + 1, loop.count("# changed")) == (7, 3)


def check_preemptions(program, folders, monkeypatch, capsys):
    monkeypatch.chdir(folders[0])
    steps, _ = expected = result_of(program)
    monkeypatch.chdir(folders[1])
    for step in range(steps - 1):
        with pytest.raises(Preempted, match=rf"a checkpoint at step {step + 1}\."):
            result_of(program, "USR1", step)
    assert [result_of(program), result_of(program)] == [expected, expected]
    assert not re.findall(
        r"warning: (?!.* cannot shard|A resume skips|All ranks draw).*", capsys.readouterr().err
    )


@pytest.fixture
def folders(tmp_path_factory):
    return [tmp_path_factory.mktemp(name) for name in ("undisturbed", "disturbed")]


def test_a_process_is_preempted_in_every_step(program, folders, monkeypatch, capsys):
    check_preemptions(program, folders, monkeypatch, capsys)


@pytest.mark.mpi
def test_ranks_are_preempted_in_every_step(program, folders, monkeypatch, capsys):
    check_preemptions(program, hpcai.init().broadcast_object(folders), monkeypatch, capsys)


@pytest.mark.timeout(1800)
@command.needs_mpirun
def test_a_node_is_killed_in_every_step(program, folders, monkeypatch):
    def start(step):
        variables = {"HPCAI_RANKS_PER_NODE": "1", "PYTHONPATH": str(pages.ROOT)}
        module = ("-m", "tests.run.disturbed")
        return command.run(2, program, "KILL", step, program=module, **variables)

    monkeypatch.chdir(folders[0])
    expected = start(-1)[1].splitlines()[-1]
    monkeypatch.chdir(folders[1])
    for step in range(int(expected.split()[0])):
        code, _, err = start(step)
        assert code not in (0, 85), err
        assert step < 2 or f"continuing after step {step - 1}" in err
    assert start(-1)[1].splitlines()[-1] == expected
