"""Storage that fails: a local S3 server whose answers are 503s, cut or slow, and a mounted file
system with passing errors.
"""

import errno
import os
import subprocess
import sys

import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data.loading import storage
from hpcai.errors import DataError
from tests.data.loading import files

SERVER = """
import random, threading, time
from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug.serving import make_server

moto, rng, faults = create_backend_app("s3"), random.Random(0), []

def app(environ, start):
    path, is_get = environ["PATH_INFO"], environ["REQUEST_METHOD"] == "GET"
    kind = rng.choice(["503", "cut", "slow"]) if is_get and path.startswith("/flaky") and rng.random() < 0.15 else ""
    kind = next((name for name in ("503", "cut", "slow") if is_get and path.startswith(f"/always/{name}/")), kind)
    faults.append(kind)
    if kind == "503":
        start("503 Slow Down", [("Content-Length", "0")])
        return [b""]
    if kind == "slow":
        time.sleep(4)
    body = b"".join(moto(environ, start))
    return [body[: len(body) // 2] if kind == "cut" else body]

server = make_server("127.0.0.1", 0, app, threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(f"http://127.0.0.1:{server.server_port}", flush=True)
while input():
    print(*(faults.count(kind) for kind in ("503", "cut", "slow")), flush=True)
"""


@pytest.fixture(scope="module")
def server():
    """A process of its own, which ends with its input."""
    pytest.importorskip("s3fs")
    pytest.importorskip("moto")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    process = subprocess.Popen([sys.executable, "-c", SERVER], text=True, **pipes)
    address = process.stdout.readline().strip()
    assert address.startswith("http://127.0.0.1:"), (
        "the server did not start, and without an address the client would ask Amazon"
    )
    yield process, address
    process.communicate("\n", timeout=100)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(storage, "FIRST_PAUSE_S", 0.001)


@pytest.fixture
def s3(server, monkeypatch):
    import s3fs

    names = (
        "ENDPOINT_URL",
        "ACCESS_KEY_ID",
        "SECRET_ACCESS_KEY",
        "DEFAULT_REGION",
        "EC2_METADATA_DISABLED",
    )
    for name, value in zip(names, (server[1], "some", "thing", "us-east-1", "true"), strict=True):
        monkeypatch.setenv(f"AWS_{name}", value)
    s3fs.S3FileSystem.clear_instance_cache()
    yield s3fs.S3FileSystem()
    s3fs.S3FileSystem.clear_instance_cache()


def test_five_per_cent_each_of_503s_cut_bodies_and_slow_answers_change_no_sample(
    server, s3, tmp_path, monkeypatch
):
    monkeypatch.setattr(storage, "ATTEMPTS", 20)  # a busy machine may miss the time limit too
    s3.mkdir("flaky")
    s3.put(f"{files.parquet(tmp_path, [200, 3, 150, 90], 4)}/", "flaky/data", recursive=True)

    def program(comm):
        return [
            files.check(share)
            for share in hpcai.data.loader(
                "s3://flaky/data", 16, comm, shuffle=100, cache=False, timeout=1
            )
        ]

    assert files.merged(threads.run(2, program)) == [
        batch["id"].tolist() for batch in files.alone(tmp_path, 16, shuffle=100)
    ]
    print("counts", file=server[0].stdin, flush=True)
    assert all(map(int, server[0].stdout.readline().split()))


@pytest.mark.parametrize("fault", ["503", "cut", "slow"])
def test_an_object_that_never_arrives_is_named_on_all_ranks_and_not_skipped(
    s3, tmp_path, monkeypatch, fault
):
    monkeypatch.setattr(storage, "ATTEMPTS", 2)
    monkeypatch.setattr(storage, "LISTING_TIMEOUTS", 100)
    s3.mkdirs("always", exist_ok=True)
    s3.put(f"{files.parquet(tmp_path, [5])}/", f"always/{fault}", recursive=True)

    def program(comm):
        with pytest.raises(
            DataError,
            match=f"s3://always/{fault}/part-000.parquet could not be read in 2 attempts: .",
        ):
            hpcai.data.loader(f"s3://always/{fault}", 4, comm, skip_broken=True, timeout=0.5)

    threads.run(2, program)


@pytest.mark.parametrize("code, attempts", [(errno.ESTALE, 6), (errno.EIO, 6), (errno.EACCES, 1)])
def test_a_mounted_file_system_is_asked_again_if_its_error_may_pass(
    tmp_path, monkeypatch, code, attempts
):
    (tmp_path / "a.jsonl").write_text('{"a": 1}\n')
    calls = []

    def failing(*arguments):
        calls.append(arguments)
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(storage.os, "pread", failing)
    with pytest.raises(DataError, match=f"a.jsonl could not be read.*{os.strerror(code)}"):
        files.whole(tmp_path, skip_broken=True)
    assert len(calls) == attempts


def test_a_file_that_vanishes_after_the_listing_is_named(tmp_path):
    loader = files.alone(files.parquet(tmp_path, [5, 5]), skip_broken=True)
    (tmp_path / "part-001.parquet").unlink()
    with pytest.raises(
        DataError, match="part-001.parquet could not be read: there is no such file"
    ):
        list(loader)


@pytest.mark.parametrize("query", ["", "?version=a/b"])
def test_a_file_on_a_web_server(server, s3, tmp_path, query):
    s3.mkdirs("web", exist_ok=True)
    s3.put(
        str(files.parquet(tmp_path, [50]) / "part-000.parquet"), "web/a.parquet", ACL="public-read"
    )
    assert files.check(files.whole(f"{server[1]}/web/a.parquet{query}")) == [*range(50)]


def test_an_object_that_is_written_again_is_noticed(s3):
    s3.mkdirs("again", exist_ok=True)
    s3.pipe("again/a.jsonl", b'{"a": 1}\n')
    loader = files.alone("s3://again", cache=False)
    assert (
        loader.feed.index.format.storage.if_modified(
            loader.feed.index.shards[0].files[0], force=True
        )
        is None
    )
    s3.pipe("again/a.jsonl", b'{"a": 2}\n')
    with pytest.raises(DataError, match="a.jsonl was written again"):
        list(loader)
