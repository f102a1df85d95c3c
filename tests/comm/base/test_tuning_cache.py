"""The name under which the cache keeps a machine's measurements."""

import os
import platform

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
