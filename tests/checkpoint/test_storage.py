"""Stores of checkpoints: a folder, any URL of fsspec, and a server that speaks S3."""

import os
import subprocess
import sys
from unittest import mock

import numpy as np
import pytest

from hpcai.checkpoint import finding, format, naming, storage
from hpcai.checkpoint.local import PAGE_BYTES, LocalStore, buffer
from hpcai.checkpoint.retention import Retention
from hpcai.checkpoint.shards import ArrayRun
from hpcai.checkpoint.writer import CheckpointWriter
from hpcai.comm import threads
from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.registry import changes
from hpcai.tools.registry.folder import Registry
from hpcai.train.options import parser
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.registry.checkpoints import checkpoint
from tests.support.train.loop import final, options, train

pytestmark = pytest.mark.usefixtures("clean_environment")

fsspec = pytest.importorskip("fsspec")
safetensors = pytest.importorskip("safetensors.numpy")

SHARD = "shard-00000-of-00001.safetensors"


@pytest.fixture(params=["folder", "file", "memory", pytest.param("s3", marks=pytest.mark.slow)])
def where(request, tmp_path):
    """The name of an empty place of each kind."""
    if request.param == "s3":
        return request.getfixturevalue("bucket") + f"/{tmp_path.name}/checkpoints"
    if request.param == "memory":
        return f"memory://{tmp_path}/checkpoints"
    return (
        f"file://{tmp_path}/checkpoints"
        if request.param == "file"
        else str(tmp_path / "checkpoints")
    )


SERVER = """
from moto.server import ThreadedMotoServer
server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
server.start()
print("http://{}:{}".format(*server.get_host_and_port()), flush=True)
input()
"""


@pytest.fixture(scope="session")
def s3_server():
    """A process of its own, which ends with its input."""
    pytest.importorskip("s3fs")
    pytest.importorskip("moto")
    process = subprocess.Popen(
        [sys.executable, "-c", SERVER],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )
    address = process.stdout.readline().strip()
    assert address.startswith("http://127.0.0.1:"), (
        "the server did not start, and without an address the client would ask Amazon"
    )
    yield address
    process.communicate("\n", timeout=100)


@pytest.fixture
def bucket(s3_server, monkeypatch):
    """A bucket on a real S3-speaking server; all as a user would say it, by the environment."""
    for name, value in {
        "AWS_ENDPOINT_URL": s3_server,
        "AWS_ACCESS_KEY_ID": "some",
        "AWS_SECRET_ACCESS_KEY": "thing",
        "AWS_DEFAULT_REGION": "us-east-1",
    }.items():
        monkeypatch.setenv(name, value)
    # an earlier test's client has other variables
    fsspec.get_filesystem_class("s3").clear_instance_cache()
    files = fsspec.filesystem("s3", skip_instance_cache=True)
    if not files.exists("bucket"):
        files.mkdir("bucket")
    return "s3://bucket"


def test_a_checkpoint_appears_only_at_its_commit(where):
    store = storage.open_store(where)
    store.probe()
    assert store.names() == []
    for name in ("step-000000003", "step-000000012"):
        content = np.random.default_rng(0).bytes(10_000)
        store.write(name, SHARD, memoryview(content))
        assert store.files(store.staged(name)) == {SHARD: 10_000}
        assert name not in store.names()
        store.commit(name, b"manifest")
        assert store.names()[-1] == name
        assert store.read(name, SHARD) == content
        assert store.read(name, SHARD, 4095, 4097) == content[4095:4097]
        assert store.read(name, SHARD, 9_999, 20_000) == content[9_999:]
        ends = [(10_000, 20_000), (10_001, 20_000), (10_000, None), (3, 3), (0, 0)]
        assert [store.read(name, SHARD, *span) for span in ends] == [b""] * 5
        assert store.read(name, naming.MANIFEST) == b"manifest"
    store.remove("step-000000003")
    assert store.names() == ["step-000000012"]
    with pytest.raises(FileNotFoundError):
        store.read("step-000000003", SHARD)


def test_superseded_ones_go_with_the_commit_or_are_left(where):
    store = storage.open_store(where)
    for step, superseded in ((1, []), (2, []), (3, [naming.name_of(1), naming.name_of(7)])):
        store.write(naming.name_of(step), SHARD, memoryview(b"x"))
        gone = store.commit(naming.name_of(step), b"manifest", superseded)
    assert gone == ([naming.name_of(1)] if isinstance(store, LocalStore) else [])
    assert store.names() == [
        naming.name_of(step) for step in (1, 2, 3) if naming.name_of(step) not in gone
    ]


@pytest.mark.parametrize("before, after", [(9000, 9000), (20_000, 5001), (100, 50_000)])
def test_a_removed_checkpoints_shard_is_written_over_by_the_next(tmp_path, before, after):
    store = LocalStore(tmp_path)
    store.write("step-000000001", SHARD, memoryview(b"old" * before))
    store.commit("step-000000001", b"manifest")
    number = (tmp_path / "step-000000001" / SHARD).stat().st_ino
    store.remove("step-000000001")
    assert store.names() == []
    store.write("step-000000002", SHARD, memoryview(b"new" * after))
    store.commit("step-000000002", b"manifest")
    assert store.read("step-000000002", SHARD) == b"new" * after
    assert (tmp_path / "step-000000002" / SHARD).stat().st_ino == number
    store.discard()
    assert [path.name for path in tmp_path.iterdir()] == ["step-000000002"]


def test_a_backup_that_is_a_hard_link_keeps_its_bytes(tmp_path):
    store = LocalStore(tmp_path / "checkpoints")
    store.write("step-000000001", SHARD, memoryview(b"old" * 9000))
    store.commit("step-000000001", b"manifest")
    os.link(tmp_path / "checkpoints" / "step-000000001" / SHARD, tmp_path / "backup")
    store.remove("step-000000001")
    store.write("step-000000002", SHARD, memoryview(b"new" * 9000))
    assert (tmp_path / "backup").read_bytes() == b"old" * 9000


def test_unfinished_checkpoints_are_deleted(where):
    store = storage.open_store(where)
    for name in ("step-000000001", "step-000000002", "step-000000003"):
        store.write(name, SHARD, memoryview(b"x" * 5000))
    store.commit("step-000000001", b"manifest")
    store.discard("step-000000002")
    assert store.files(store.staged("step-000000002")) == {}
    assert store.files(store.staged("step-000000003")) == {SHARD: 5000}
    store.discard()
    assert store.files(store.staged("step-000000003")) == {}
    assert store.read("step-000000001", SHARD) == b"x" * 5000


def put(where, path, content=b"theirs"):
    """An object of somebody else, in a place of any kind."""
    files, root = fsspec.core.url_to_fs(where)
    if not where.startswith("s3:"):
        files.makedirs(f"{root}/{path}".rpartition("/")[0], exist_ok=True)
    files.pipe_file(f"{root}/{path}", content)
    return lambda: files.invalidate_cache() or files.exists(f"{root}/{path}")


def test_foreign_files_in_a_store_stay(where):
    theirs = [
        "step-1000/model.pt",
        "step-000001000/model.pt",
        "step-1000/shard-00000-of-00001.safetensors",
        "step-3/manifest.json",
    ]
    theirs += ["step-000000002/notes.txt", ".writing-mine/x"]
    contents = {path: put(where, path) for path in theirs}
    store = storage.open_store(where)
    store.write("step-000000002", SHARD, memoryview(b"x"))
    store.discard()
    assert store.files(store.staged("step-000000002")).keys() <= {"notes.txt"}
    assert [path for path, exists in contents.items() if not exists()] == []
    assert not {"step-1000", "step-3"} & set(store.names())


@pytest.mark.parametrize("mine, other", [("run[1]", "run1"), ("run?", "runA"), ("a*", "ab")])
def test_a_name_that_is_also_a_pattern_touches_no_other_run(where, mine, other):
    ours = storage.open_store(f"{where}/{mine}")
    theirs = storage.open_store(f"{where}/{other}")
    for store in (theirs, ours):
        for step in (1, 2, 3):
            store.write(naming.name_of(step), SHARD, memoryview(b"x" * step))
            store.commit(naming.name_of(step), b"manifest")
    ours.remove(naming.name_of(1))
    aside = storage.open_store(ours.set_aside([naming.name_of(3)]))
    ours.write(naming.name_of(4), SHARD, memoryview(b"x"))
    ours.discard()
    assert ours.names() == [naming.name_of(2)]
    assert aside.read(naming.name_of(3), SHARD) == b"xxx"
    assert theirs.names() == [naming.name_of(step) for step in (1, 2, 3)]
    assert [theirs.read(naming.name_of(step), SHARD) for step in (1, 2, 3)] == [b"x", b"xx", b"xxx"]


@pytest.mark.slow
def test_a_checkpoint_is_registered_from_any_store(where, tmp_path):
    checkpoint(tmp_path / "run")
    folder = next(tmp_path.rglob(naming.MANIFEST)).parent
    store = storage.open_store(where)
    shard = (folder / SHARD).read_bytes()
    store.write(folder.name, SHARD, memoryview(shard))
    store.commit(folder.name, (folder / naming.MANIFEST).read_bytes())
    changes.register(Registry(tmp_path / "models"), "mine", where)
    assert [path.read_bytes() for path in (tmp_path / "models").rglob(SHARD)] == [shard]


def test_checkpoints_that_are_set_aside_leave_the_store(where):
    store = storage.open_store(where)
    for step in (1, 2, 3):
        store.write(naming.name_of(step), SHARD, memoryview(b"x" * step))
        store.commit(naming.name_of(step), b"manifest")
    aside = storage.open_store(store.set_aside([naming.name_of(2), naming.name_of(3)]))
    assert store.names() == [naming.name_of(1)]
    assert aside.names() == [naming.name_of(2), naming.name_of(3)]
    assert aside.read(naming.name_of(3), SHARD) == b"xxx"
    assert aside.read(naming.name_of(3), naming.MANIFEST) == b"manifest"
    assert store.set_aside([naming.name_of(1)]).endswith("previous-2")


def test_a_checkpoint_of_the_same_name_is_replaced(where):
    store = storage.open_store(where)
    for content in (b"old", b"newer"):
        store.write("step-000000001", SHARD, memoryview(content))
        store.commit("step-000000001", content)
    assert (
        store.read("step-000000001", SHARD)
        == store.read("step-000000001", naming.MANIFEST)
        == b"newer"
    )


def test_a_crash_while_one_is_replaced_leaves_the_old_one(tmp_path, monkeypatch):
    store = storage.open_store(tmp_path)
    store.write("step-000000001", SHARD, memoryview(b"old"))
    store.commit("step-000000001", b"old")
    store.write("step-000000001", SHARD, memoryview(b"newer"))

    def dies(self, to):
        if self.name.startswith(".writing"):
            raise KeyboardInterrupt
        return rename(self, to)

    rename = type(tmp_path).rename
    with monkeypatch.context() as crash, pytest.raises(KeyboardInterrupt):
        crash.setattr(type(tmp_path), "rename", dies)
        store.commit("step-000000001", b"newer")
    assert store.names() == []
    store.discard()
    assert store.names() == ["step-000000001"]
    assert store.read("step-000000001", SHARD) == b"old"
    assert [path.name for path in tmp_path.iterdir()] == ["step-000000001"]


@pytest.mark.parametrize("size", [0, 1, 4095, 4096, 4097, 300_000])
@pytest.mark.parametrize("skip", [0, 1])
@pytest.mark.parametrize("past_cache", [True, False])
def test_every_byte_is_written_past_the_page_cache_or_through_it(
    tmp_path, size, skip, past_cache, monkeypatch
):
    """From a page's start, and from where the kernel refuses to go past the cache."""
    if not past_cache:
        monkeypatch.delattr(os, "O_DIRECT", raising=False)
    memory = buffer(size + skip)
    memory[:] = np.random.default_rng(size).integers(0, 256, memory.size, np.uint8)
    content = memoryview(memory)[skip : size + skip]
    storage.open_store(tmp_path).write("step-1", SHARD, content)
    assert (tmp_path / ".writing-step-1" / SHARD).read_bytes() == bytes(content)


@pytest.mark.parametrize("sizes", [{"f4": 1001, "f8": 9}, {"f4": 5000}, {"f8": 7, "i4": 2}])
def test_a_shard_ends_with_a_page_so_that_none_of_it_goes_through_the_cache(tmp_path, sizes):
    arrays = {name: np.arange(size, dtype=name) for name, size in sizes.items()}
    writer = CheckpointWriter(threads.alone(), Retention(LocalStore(tmp_path), 1))
    runs = [ArrayRun(name, 0, array) for name, array in arrays.items()]
    writer.prepare(runs)
    writer.copy(runs)
    writer.image.write(writer.retention.store, "step-1")
    content = (tmp_path / ".writing-step-1" / SHARD).read_bytes()
    # a safetensors header is padded to 8 bytes
    rest = -sum(array.nbytes for array in arrays.values()) % 8
    assert len(content) % PAGE_BYTES == (PAGE_BYTES - rest) % PAGE_BYTES
    actual = safetensors.load(content)
    assert all(actual[f"{name}/0"].tobytes() == array.tobytes() for name, array in arrays.items())


@pytest.mark.slow
@pytest.mark.parametrize(
    "split", ["--mesh dp=3 --zero 3", "--mesh dp=3 --compress int8 --compress-smallest 1"]
)
def test_a_run_on_a_url_goes_on_bit_for_bit_and_its_bytes_are_those_of_a_folder(
    tmp_path, bucket, split
):
    url = f"{bucket}/{tmp_path.name}"
    flags = [
        "--hidden",
        "16",
        "--steps",
        "9",
        "--keep-checkpoints",
        "1",
        "--checkpoint-steps",
        "6",
        *split.split(),
    ]
    train(3, options(tmp_path, *flags, run="one"))
    train(3, options(tmp_path, *flags, "--steps", "6", "--checkpoint-dir", url, run="two"))
    train(3, options(tmp_path, *flags, "--resume", "auto", "--checkpoint-dir", url, run="two"))
    store = storage.open_store(url)
    assert store.names() == ["step-000000009"]
    assert not (tmp_path / "two" / "checkpoints").exists()
    for file in (tmp_path / "one" / "checkpoints" / "step-000000009").glob("*.safetensors"):
        assert store.read("step-000000009", file.name) == file.read_bytes()
    step, actual = format.read(f"{url}/step-000000009")
    assert step == 9
    assert all(
        actual.arrays[name].tobytes() == array.tobytes()
        for name, array in final(tmp_path, "one").items()
    )
    train(
        2,
        options(
            tmp_path, *flags[:-2], "--steps", "12", "--mesh", "dp=2", "--resume", url, run="three"
        ),
    )
    assert newest_checkpoint(tmp_path / "three").name == "step-000000012"


def test_a_fresh_run_does_not_mix_with_what_a_url_has(tmp_path):
    url = f"memory://{tmp_path}/there"
    train(1, options(tmp_path, "--steps", "2", "--checkpoint-dir", url))
    with pytest.raises(
        CheckpointError,
        match="has checkpoints of an earlier run; continue that run with --resume auto",
    ):
        train(2, options(tmp_path, "--steps", "2", "--checkpoint-dir", url))


@pytest.mark.slow
def test_an_unwritable_store_is_one_error_before_training(tmp_path, bucket, monkeypatch):
    (tmp_path / "file").touch()
    places = [
        f"{bucket}-that-is-not-there/run",
        "nothing://there",
        str(tmp_path / "file" / "below"),
    ]
    for where in places:
        with pytest.raises((CheckpointError, UsageError)) as caught:
            train(2, options(tmp_path, "--steps", "2", "--checkpoint-dir", where))
        assert where.split("/run")[0] in str(caught.value)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    with pytest.raises(CheckpointError, match="cannot be written to s3://elsewhere/run"):
        train(2, options(tmp_path, "--steps", "2", "--checkpoint-dir", "s3://elsewhere/run"))
    assert not (tmp_path / "run" / "summary.json").exists()


def test_without_fsspec_a_url_is_refused_with_what_to_install(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "fsspec.core", None)
    with pytest.raises(CheckpointError, match="pip install fsspec"):
        train(2, options(tmp_path, "--checkpoint-dir", "s3://bucket/run"))
    assert parser.parse(["--checkpoint-dir", "s3://bucket/run"]).checkpoint_dir == "s3://bucket/run"


def test_any_failure_of_a_remote_file_system_is_an_os_error():
    pytest.importorskip("fsspec")
    from hpcai.checkpoint.remote import RemoteStore

    store = RemoteStore("memory://failing")
    store.system = mock.Mock(
        **{"cat_file.side_effect": RuntimeError("no answer"), "info.return_value": {"size": 5}}
    )
    with pytest.raises(OSError, match="memory://failing: RuntimeError: no answer"):
        store.read("step-000000001", "file", 4)
    assert store.read("step-000000001", "file", 5) == b""


def test_a_store_that_does_not_answer_is_not_taken_for_an_empty_one():
    store = mock.Mock(**{"files.side_effect": OSError("no answer")})
    assert finding.why_absent(store, "step-000000001") == ""


def test_a_remote_manifest_is_deleted_first_and_copied_last(tmp_path):
    store = storage.open_store(f"memory://{tmp_path}")
    name = naming.name_of(1)
    for _ in range(2):
        store.write(name, SHARD, memoryview(b"x"))
        assert store.names() == []
        store.commit(name, b"old")
    store.replace_manifest(name, b"new")
    store.system = mock.Mock(wraps=store.system, protocol="memory")
    store.probe()
    assert store.read(name, naming.MANIFEST) == b"new"
    store.set_aside([name])

    def paths(method):
        return [os.path.basename(call.args[0]) for call in method.mock_calls]

    assert paths(store.system.makedirs) == [tmp_path.name, name]
    assert paths(store.system.cp_file) == [SHARD, naming.MANIFEST]
    assert paths(store.system.rm_file) == [".writable", naming.MANIFEST, SHARD]
