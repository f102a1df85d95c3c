"""The cache of measurements: a machine's name, and the entries of other machines."""

import errno
import os
import platform
from pathlib import Path

import pytest

from hpcai.comm.base import tuning_cache


def test_a_machine_is_named_by_its_processor_and_without_proc_by_its_architecture(
    monkeypatch, tmp_path
):
    cpuinfo = tmp_path / "cpuinfo"
    monkeypatch.setattr(tuning_cache, "CPUINFO", cpuinfo)
    assert tuning_cache.machine() == f"{platform.machine()}, {os.cpu_count()} cores"
    assert tuning_cache.vendor() == ""
    cpuinfo.write_text("vendor_id\t: AuthenticAMD\nmodel\t\t: 1\nmodel name\t: AMD EPYC 7763\n")
    assert tuning_cache.machine() == f"AMD EPYC 7763, {os.cpu_count()} cores"
    assert tuning_cache.vendor() == "AuthenticAMD"


def test_a_failed_read_costs_no_measurements_of_other_machines(monkeypatch, tmp_path):
    def fail(path):
        raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    tuning_cache.write("topic", {"first": {"bytes": 1}})
    with monkeypatch.context() as outage:
        outage.setattr(Path, "read_text", fail)
        assert tuning_cache.read("topic", dict) == {}
        with pytest.raises(OSError, match=os.strerror(errno.ESTALE)):
            tuning_cache.write("topic", {"second": {"bytes": 2}})
    assert tuning_cache.read("topic", dict) == {"first": {"bytes": 1}}
