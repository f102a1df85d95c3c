"""A run reads from a server that needs a secret, and neither prints nor stores that secret."""

import base64
import http.server
import io
import threading
import traceback
import zipfile
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import manifest
from hpcai.comm import threads
from hpcai.common import urls
from hpcai.data.loading import storage
from hpcai.errors import UsageError
from hpcai.train.options import parser

pyarrow = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")
pytest.importorskip("fsspec")

SECRET = "dummy-secret"
URL = f"http://ada:{SECRET}@127.0.0.1:1/a.parquet"


class Handler(http.server.BaseHTTPRequestHandler):
    def do_HEAD(self):
        path, _, query = self.path.partition("?")
        login = base64.b64encode(f"ada:{self.server.secret}".encode()).decode()
        has_login = self.headers["Authorization"] == f"Basic {login}"
        if not has_login and query != f"k={self.server.secret}":
            self.send_error(403)
            return b""
        content = self.server.files[path]
        first, _, last = self.headers.get("Range", "bytes=0-")[6:].partition("-")
        body = content[int(first) : int(last or len(content)) + 1]
        self.send_response(206 if "Range" in self.headers else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        return body

    def do_GET(self):
        self.wfile.write(self.do_HEAD())

    def log_message(self, *_):
        pass


@pytest.fixture
def server(monkeypatch, tmp_path):
    pytest.importorskip("aiohttp")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    a = np.linspace(-1, 1, 200)
    parquet.write_table(pyarrow.table({"a": a, "label": a > 0}), table := io.BytesIO())
    with zipfile.ZipFile(archive := io.BytesIO(), "w") as members:
        members.writestr("a.parquet", table.getvalue())
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.files = {"/a.parquet": table.getvalue(), "/b.zip": archive.getvalue()}
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def by_netrc(server, secret, monkeypatch):
    server.secret = secret
    Path(".netrc").write_text(f"machine 127.0.0.1 login ada password {secret}\n")


def by_variable(server, secret, monkeypatch):
    server.secret = secret
    monkeypatch.setenv("HPCAI_SIGNED_URLS", f"{server.url}?k={secret}")


def fit(server, **options):
    data = f"data-files:{server.url}/a.parquet"
    return hpcai.fit(data=data, hidden=[4], run_dir="run", comm=threads.alone(), **options)


def stored(folder):
    return b"".join(path.read_bytes() for path in Path(folder).rglob("*") if path.is_file())


@pytest.mark.parametrize("give", [by_netrc, by_variable])
def test_a_run_resumes_with_a_new_secret_and_stores_none(server, monkeypatch, capfd, give):
    give(server, SECRET, monkeypatch)
    fit(server, steps=1)
    give(server, f"{SECRET}-2", monkeypatch)
    assert fit(server, steps=2, resume="auto").checkpoint.endswith("02")
    assert SECRET.encode() not in stored("run") + "".join(capfd.readouterr()).encode()


def test_a_run_with_a_stored_query_resumes_by_the_variable(server, monkeypatch):
    server.secret = SECRET
    data = f"data-files:{server.url}/a.parquet?k={SECRET}"
    with monkeypatch.context() as patch:
        patch.setattr(urls, "_ADVICE_BY_PATTERN", {})
        hpcai.fit(data=data, hidden=[4], run_dir="run", comm=threads.alone(), steps=1)
    by_variable(server, SECRET, monkeypatch)
    assert SECRET.encode() not in stored(fit(server, steps=2, resume="auto").checkpoint)


def test_a_stored_password_is_not_passed_on(server, monkeypatch):
    by_netrc(server, SECRET, monkeypatch)
    path = Path(fit(server, steps=1).checkpoint, "manifest.json")
    raw = path.read_bytes()
    fields = manifest.read(raw)
    del fields["checksum"]
    options = fields["meta"]["provenance"]["options"]
    options["data"] = options["data"].replace("://", f"://ada:{SECRET}@")
    path.write_bytes(manifest.write(fields))
    assert manifest.decode(path.read_bytes(), path.parent.name).meta == manifest.read(raw)["meta"]
    assert SECRET.encode() not in stored(fit(server, steps=2, resume="auto").checkpoint)


@pytest.mark.parametrize("give", [by_netrc, by_variable])
@pytest.mark.parametrize("chain", ["simplecache::{}/a.parquet", "zip://a.parquet::{}/b.zip"])
def test_a_chained_url_gets_its_secret(server, monkeypatch, give, chain):
    give(server, SECRET, monkeypatch)
    [found] = storage.Storage().find(chain.format(server.url))
    content = storage.Storage().read(storage.DataFile(found.path, "a", found.size))
    assert content == server.files["/a.parquet"]


def test_the_error_for_an_expired_signature_does_not_quote_it(server, monkeypatch):
    by_variable(server, SECRET, monkeypatch)
    server.secret = "another"
    monkeypatch.setattr(storage, "ATTEMPTS", 1)
    with pytest.raises(storage.StorageError, match="403") as error:
        storage.Storage().read(storage.DataFile(f"{server.url}/a.parquet", "a", 10))
    assert SECRET not in "".join(traceback.format_exception(error.value))


def from_config(name):
    Path("run.yaml").write_text(f"{name}: http://ada:$PASSWORD@127.0.0.1:1/a\n")
    parser.parse(["--config=run.yaml", "--print_config"])


ENTRIES = {
    "a flag": lambda comm: parser.parse(["--weights", URL]),
    "a misspelled flag": lambda comm: parser.parse([f"--dta={URL}"]),
    "data in a file": lambda comm: from_config("data"),
    "checkpoints in a file": lambda comm: from_config("checkpoint_dir"),
    "fit": lambda comm: hpcai.fit(data=URL, comm=comm),
    "teacher": lambda comm: hpcai.fit(teacher=URL, comm=comm),
    "load": lambda comm: hpcai.data.load(f"csv:{URL}"),
    "loader": lambda comm: hpcai.data.loader([URL], 4, comm=comm),
}


@pytest.mark.parametrize("entry", ENTRIES)
def test_a_url_with_a_password_is_refused(monkeypatch, tmp_path, capfd, entry):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PASSWORD", SECRET)
    with pytest.raises(UsageError, match="~/.netrc") as error:
        ENTRIES[entry](threads.alone())
    shown = "".join([*traceback.format_exception(error.value), *capfd.readouterr()])
    assert SECRET.encode() not in stored(".") + shown.encode()
