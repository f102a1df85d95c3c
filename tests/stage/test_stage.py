"""Staging on one machine: the copy's content, its reuse and removal, and each way to fail."""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hpcai.common import node_disk
from hpcai.errors import HpcaiError
from hpcai.stage import archive, contents, job, node
from hpcai.stage.__main__ import main
from tests.support import owned
from tests.support.command import MPIRUN, environment, needs_mpirun, pretend
from tests.support.stage import small_environment


@pytest.fixture
def tiny(tmp_path, monkeypatch):
    """An installation of a few files, with a checkout and a standard library outside it."""
    names = (
        "env/pyvenv.cfg",
        "env/lib/site/mine.py",
        "env/runs/large",
        "base/lib/py/os.py",
        "base/lib/libssl.so",
    )
    for name in (
        *names,
        "base/lib/py/test/large",
        "src/hpcai/__init__.py",
        "src/kernels/cuda/a.cu",
        "outside.py",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name * 1000)
    (tmp_path / "env/lib64").symlink_to(tmp_path / "env/lib")
    (tmp_path / "env/lib/libssl.so").symlink_to("../../base/lib/libssl.so")
    (tmp_path / "env/lib/site/viewed.py").symlink_to(tmp_path / "outside.py")
    installation = contents.Installation(
        *(tmp_path / name for name in ("env", "env/lib/site", "base/lib/py", "src/hpcai"))
    )
    monkeypatch.setattr(contents, "this_installation", lambda: installation)
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path / "cache"))
    for name in ("SLURM_JOB_NUM_NODES", "PBS_NODEFILE", "FLUX_URI"):
        monkeypatch.delenv(name, raising=False)
    return installation


def staged(disk):
    """Stage, and return the folder of the copy."""
    return Path(job.stage(disk)).parents[2]


def copies(disk):
    return {path for path in node.copies_folder(disk).iterdir() if path.name != "lock"}


def make_old(path):
    os.utime(path, (0, time.time() - 2 * archive.KEEP_S))


def test_the_copy_has_what_ranks_import_and_links_to_the_rest(tiny, tmp_path):
    copy = staged(tmp_path / "disk")
    files = (
        "env/lib64/site/mine.py",
        "env/lib/site/viewed.py",
        "python/lib/py/os.py",
        "checkout/kernels/cuda/a.cu",
    )
    assert all((copy / name).resolve(strict=True).is_relative_to(copy) for name in files)
    assert (copy / "checkout/hpcai/__init__.py").read_text() == (
        tiny.package / "__init__.py"
    ).read_text()
    assert (copy / "python/lib/py/os.py").stat().st_mtime == int(
        (tiny.stdlib / "os.py").stat().st_mtime
    )
    links = {"env/runs": "env/runs", "python/lib/py/test": "base/lib/py/test"}
    links |= dict.fromkeys(("env/lib/libssl.so", "python/lib/libssl.so"), "base/lib/libssl.so")
    assert {name: str((copy / name).resolve().relative_to(tmp_path)) for name in links} == links


def test_two_jobs_share_a_copy_and_a_later_one_needs_no_archive(tiny, tmp_path):
    disk = tmp_path / "disk"
    with ThreadPoolExecutor(2) as jobs:
        first, second = jobs.map(staged, [disk, disk])
    assert copies(disk) == {first} == {second}
    (tar,) = tmp_path.glob("cache/environments/*.tar")
    tar.unlink()
    (tiny.package / "__pycache__").mkdir()
    (tiny.package / f"__pycache__/new.{sys.implementation.cache_tag}.pyc").touch()
    assert staged(disk) == first
    assert not tar.exists()


@pytest.mark.smoke
def test_a_change_gives_another_copy_and_old_ones_are_removed(tiny, tmp_path):
    disk = tmp_path / "disk"
    source = tiny.package / "__init__.py"
    first = staged(disk)
    before = source.stat()
    source.write_text(source.read_text().upper())
    os.utime(source, ns=(before.st_atime_ns, before.st_mtime_ns))
    second = staged(disk)
    assert (second / "checkout/hpcai/__init__.py").read_text().isupper()
    assert (first / "checkout/hpcai/__init__.py").read_text().islower()

    left = [first.with_name("killed.unfinished"), first.with_name("broadcast.tar")]
    left[0].mkdir()
    left[1].touch()
    for path in (first, left[1], tmp_path / f"cache/environments/{first.name}.tar"):
        make_old(path)
    (tiny.site_packages / "mine.py").unlink()
    third = staged(disk)
    assert copies(disk) == {second, third}
    assert {path.stem for path in tmp_path.glob("cache/environments/*.tar")} == {
        second.name,
        third.name,
    }


def test_a_copy_that_lost_a_file_is_unpacked_again(tiny, tmp_path):
    mine = staged(tmp_path / "disk") / "env/lib/site/mine.py"
    for damage in (mine.unlink, lambda: mine.write_text("")):
        damage()
        staged(tmp_path / "disk")
        assert mine.read_text() == (tiny.site_packages / "mine.py").read_text()


def test_an_environment_that_changes_while_it_is_packed_is_not_staged(tiny, tmp_path):
    listed = contents.entries(tiny)
    (tiny.site_packages / "new.py").touch()
    with pytest.raises(HpcaiError, match="changed while it was packed"):
        archive.find_or_pack(tiny, listed)
    assert os.listdir(tmp_path / "cache/environments") == ["lock"]


def test_a_broadcast_that_was_cut_off_is_replaced_by_the_shared_archive(tiny, tmp_path):
    listed = contents.entries(tiny)
    tar = archive.find_or_pack(tiny, listed)
    cut = tmp_path / "cut.tar"
    cut.write_bytes(tar.read_bytes()[:20_000])
    request = node.NodeRequest(str(tmp_path / "disk"), "key", 0, str(tar), str(cut))
    assert node.serve(request).is_ready
    assert not cut.exists()


@pytest.mark.smoke
def test_a_full_disk_is_named_and_left_empty(tiny, tmp_path, monkeypatch):
    (tiny.site_packages / "large").write_bytes(bytes(3 << 20))
    with owned.disk(tmp_path, "1m") as disk:
        if disk is None:
            pytest.skip("mounting is not allowed")
        with pytest.raises(
            HpcaiError, match=f"^on .*: expected 3 MiB free in {disk}, got [01] MiB$"
        ):
            job.stage(disk)
        # as if another job filled the disk meanwhile
        monkeypatch.setattr(contents, "disk_bytes", lambda listed: 0)
        with pytest.raises(HpcaiError, match=r"could not be unpacked \(tar: "):
            job.stage(disk)
        assert copies(disk) == set()


def test_a_shared_folder_is_no_disk_of_the_node(tmp_path, monkeypatch):
    monkeypatch.setattr(node_disk, "is_shared", lambda folder: True)
    assert (
        "is on a shared file system" in node.serve(node.NodeRequest(str(tmp_path), "key", 0)).error
    )


@pytest.mark.parametrize(
    "words, variables, code, reason",
    [
        (["disk"], {}, 2, "expected an absolute path"),
        (["{disk}", "--nodes", "2"], {}, 2, "expected both --nodes and a command"),
        (["{disk}"], {"FLUX_URI": "local:///none"}, 2, "got one of Flux"),
        (["{disk}", "--nodes", "2", "--", "env"], {}, 1, "expected an answer from 2 nodes, got 1"),
        (
            ["{disk}", "--nodes", "1", "--", "sh", "-c", "echo no step >&2"],
            {},
            1,
            "from 1 node, got 0: no step",
        ),
        (["{disk}"], {"HPCAI_CACHE": os.devnull}, 1, os.devnull),
    ],
)
def test_a_failure_is_one_line_and_prints_no_python(
    tiny, tmp_path, monkeypatch, capsys, words, variables, code, reason
):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert main([word.format(disk=tmp_path / "disk") for word in words]) == code
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert reason in err


def test_only_an_environment_outside_a_container_is_staged(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    with pytest.raises(HpcaiError, match="expected a virtual environment or one of conda"):
        contents.this_installation()
    monkeypatch.setenv("APPTAINER_CONTAINER", "hpcai.sif")
    with pytest.raises(HpcaiError, match="outside a container"):
        contents.this_installation()


@pytest.mark.parametrize(
    "version, placement",
    [("mpiexec (Open MPI) 5", "--map-by ppr:1:node"), ("mpiexec version 1", "-ppn 1")],
)
def test_under_pbs_mpiexec_starts_one_process_on_each_host(
    tmp_path, monkeypatch, version, placement
):
    pretend(monkeypatch, tmp_path / "bin", mpiexec=f"#!/bin/sh\necho '{version}'")
    (tmp_path / "nodes").write_text("a\na\nb\nb\nc\n")
    launcher = job.detect_launcher({"PBS_NODEFILE": str(tmp_path / "nodes")})
    assert launcher == (f"mpiexec -n 3 {placement} env".split(), 3, False)


@needs_mpirun
def test_a_real_mpirun_brings_the_answers(tiny, tmp_path, monkeypatch):
    for name, value in environment().items():
        monkeypatch.setenv(name, value)
    python = job.stage(
        tmp_path / "disk", job.NodeLauncher([str(MPIRUN), "-n", "2", "env"], nodes=1)
    )
    assert (Path(python).parents[1] / "lib/site/mine.py").is_file()


def test_a_running_python_keeps_its_copy(tmp_path):
    python = small_environment.create(tmp_path / "venv")
    disk = tmp_path / "a disk's ü"
    variables = environment(HPCAI_CACHE=str(tmp_path / "cache"), SLURM_JOB_NUM_NODES="")
    copy_python = subprocess.check_output(
        [python, "-m", "hpcai.stage", disk], env=variables, text=True, timeout=200
    ).strip()
    copy = Path(copy_python).parents[2]
    program = (
        "import sys, hpcai, json, mine; print(hpcai.__file__, json.__file__, mine.__file__, "
        "sep=';', flush=True); input()"
    )
    with subprocess.Popen(
        [copy_python, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as rank:
        assert [Path(file).is_relative_to(copy) for file in rank.stdout.readline().split(";")] == [
            True
        ] * 3
        make_old(copy)
        node.serve(node.NodeRequest(str(disk), "another", 0))
        assert copies(disk) == {copy}
        rank.communicate("\n", timeout=60)
    node.serve(node.NodeRequest(str(disk), "another", 0))
    assert copies(disk) == set()


def test_packing_removes_old_archives_of_hpcai_and_none_of_the_user(tiny, tmp_path):
    folder = tmp_path / "cache/environments"  # as with HPCAI_CACHE=$SCRATCH
    folder.mkdir(parents=True)
    own = folder / "conda-pack.tar"
    for path in (own, folder / f"{'a' * 20}.tar", folder / f".unfinished-{'b' * 32}.tar"):
        path.touch()
        make_old(path)
    packed = archive.find_or_pack(tiny, contents.entries(tiny))
    assert set(folder.glob("*.tar")) == {own, packed}
