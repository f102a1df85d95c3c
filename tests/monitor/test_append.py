"""Files of lines that others move, empty, or take away while a run goes on."""

import json
import os
import shutil

import pytest

from hpcai.monitor import Event, append
from hpcai.monitor.append import AppendFile
from hpcai.monitor.journal import Journal
from hpcai.monitor.steps import MetricsFile


def added(path, disturb):
    """Two lines, between which a file of this path is disturbed."""
    log = MetricsFile(path, 0)
    log.open()
    for step in (1, 2):
        log.write({"step": step})
        log.flush()
        if step == 1:
            disturb()
    log.close()
    return path.read_text()


@pytest.mark.parametrize("again", [False, True])
def test_lines_go_on_in_a_new_file_after_the_old_one_was_moved_away(tmp_path, again):
    """As by logrotate, which may make a new file in its place."""
    path = tmp_path / "m.jsonl"

    def rotate():
        path.rename(tmp_path / "m.jsonl.1")
        if again:
            path.touch()

    assert added(path, rotate) == '{"step": 2}\n'
    assert (tmp_path / "m.jsonl.1").read_text() == '{"step": 1}\n'


def test_a_file_that_was_emptied_has_no_hole(tmp_path):
    """As by logrotate's copytruncate."""
    assert (
        added(tmp_path / "m.jsonl", lambda: os.truncate(tmp_path / "m.jsonl", 0)) == '{"step": 2}\n'
    )


def test_a_folder_that_was_removed_is_made_again(tmp_path):
    assert (
        added(tmp_path / "run" / "m.jsonl", lambda: shutil.rmtree(tmp_path / "run"))
        == '{"step": 2}\n'
    )


def test_a_stale_file_handle_is_reopened(tmp_path, capsys):
    log = AppendFile(tmp_path / "lines")
    log.open()
    stale = log._file

    class Stale:
        fileno = stale.fileno
        close = stale.close

        def write(self, content):
            raise OSError(116, "Stale file handle")

    log._file = Stale()
    log.add(b"one\n")
    log.flush()
    assert (tmp_path / "lines").read_bytes() == b""
    log.flush()
    assert (tmp_path / "lines").read_bytes() == b"one\n"
    assert "cannot be written: Stale file handle; the run continues" in capsys.readouterr().err
    log.close()


def test_an_event_after_one_that_was_cut_short_has_a_line_of_its_own(tmp_path):
    path = tmp_path / "events.jsonl"
    path.write_text('{"kind": "epo')
    journal = Journal(path)
    journal.open({"step": 3})
    journal.event(Event("epoch", 4, {}))
    journal.close()
    assert [json.loads(line)["kind"] for line in path.read_text().splitlines()[1:]] == [
        "begin",
        "epoch",
    ]


def test_lines_beyond_the_limit_of_the_buffer_are_dropped_whole(tmp_path, monkeypatch):
    monkeypatch.setattr(append, "MAX_BUFFERED_BYTES", 4)
    file = append.AppendFile(tmp_path / "lines")
    for line in (b"a\n", b"b\n", b"c\n"):
        file.add(line)
    file.flush()
    file.add(b"d\n")
    file.close()
    assert (tmp_path / "lines").read_text() == "a\nb\nd\n"
