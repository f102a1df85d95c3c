"""What lies in a checkpoint's folder may be anything: links, FIFOs, folders, files of others.

None is followed, none hangs, none is lost.
"""

import fcntl
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from hpcai.checkpoint import finding, format, local, manifest, naming, storage
from hpcai.checkpoint.local import LocalStore
from hpcai.errors import CheckpointError, UsageError
from hpcai.train.loop import fit
from tests.support.checkpoint.format import SMALL, started
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.nodes import on_nodes
from tests.support.train.loop import options, train
from tests.train import mutations

pytestmark = [pytest.mark.usefixtures("clean_environment"), pytest.mark.timeout(60)]

SHARD = "shard-00000-of-00001.safetensors"


def write(store, step, content=b"x" * 5000):
    name = naming.name_of(step)
    store.write(name, SHARD, memoryview(content))
    return store.commit(name, b"manifest")


def in_memory(folder):
    """A place behind a URL."""
    pytest.importorskip("fsspec")
    return storage.open_store(f"memory://{folder}")


@pytest.fixture(scope="module")
def twice(tmp_path_factory):
    """A run's folder with two checkpoints, of steps 3 and 6, and its options."""
    folder = tmp_path_factory.mktemp("twice")
    on_nodes("ab", lambda comm: fit(options(folder, *SMALL, "--steps", "6"), comm))
    return folder


def damage(kind):
    """How a file of the newest checkpoint becomes something else."""

    def forge(path, edit):
        fields = json.loads(mutations.text_of(path.parent) + "}")
        edit(fields)
        path.write_bytes(mutations.sealed(json.dumps(fields)[:-1]))

    return {
        "FIFO": lambda path: (path.unlink(), os.mkfifo(path)),
        "/dev/zero": lambda path: (path.unlink(), path.symlink_to("/dev/zero")),
        "folder": lambda path: (path.unlink(), path.mkdir()),
        "link": lambda path: (path.rename(path.parent.parent / "away"), path.symlink_to("../away")),
        "the older's": lambda path: shutil.copy(
            path.parent.parent / naming.name_of(3) / path.name, path
        ),
        "nothing": lambda path: path.unlink(),
        "empty": lambda path: path.write_bytes(b""),
        "a terabyte": lambda path: os.truncate(path, 1 << 40),
        "a part missing": lambda path: forge(path, lambda fields: fields["layouts"][0][1].pop()),
        "null": lambda path: forge(path, lambda fields: fields["meta"].update(progress=None)),
        "a path": lambda path: forge(
            path,
            lambda fields: fields["shards"][0].update(
                file="../step-000000003/" + fields["shards"][0]["file"]
            ),
        ),
    }[kind]


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        "FIFO",
        "/dev/zero",
        "folder",
        "link",
        "the older's",
        "nothing",
        "empty",
        "a terabyte",
        "a part missing",
        "null",
        "a path",
    ],
)
@pytest.mark.parametrize("file", ["manifest.json", "shard-00001-of-00002.safetensors"])
def test_auto_takes_the_older_one_and_says_in_a_line_which_file_it_is(
    twice, tmp_path, capsys, kind, file
):
    if kind in ("a part missing", "null", "a path") and file != "manifest.json":
        return
    shutil.copytree(twice / "run", tmp_path / "run")
    newer = tmp_path / "run" / "checkpoints" / naming.name_of(6)
    damage(kind)(newer / file)
    capsys.readouterr()
    assert started(2, options(tmp_path, *SMALL, "--resume", "auto"), tmp_path / "run") == [3, 3]
    lines = [line for line in capsys.readouterr().err.splitlines() if "is skipped" in line]
    assert len(lines) == 1
    assert str(newer) in lines[0]
    assert (
        f"{file} is not a regular file" in lines[0]
        if kind in ("FIFO", "/dev/zero", "folder", "link")
        else file in lines[0]
    )
    with pytest.raises(CheckpointError, match=file):
        started(2, options(tmp_path, *SMALL, "--resume", str(newer)), tmp_path / "run")


def test_a_link_is_followed_if_named_but_not_within_a_store(twice, tmp_path):
    store = twice / "run" / "checkpoints"
    (tmp_path / "latest").symlink_to(store / naming.name_of(6))
    (tmp_path / "best").symlink_to("latest")
    assert format.read(tmp_path / "best")[0] == 6
    assert started(
        2,
        options(tmp_path, *SMALL, "--resume", str(tmp_path / "latest"), run="none"),
        tmp_path / "none",
    ) == [6, 6]
    (tmp_path / naming.name_of(6)).symlink_to(store / naming.name_of(6))
    assert LocalStore(tmp_path).names() == []
    (tmp_path / "linked").symlink_to(store)
    assert LocalStore(tmp_path / "linked").names() == [naming.name_of(3), naming.name_of(6)]
    assert storage.open_store(f"file://{store}").names() == [naming.name_of(3), naming.name_of(6)]
    shutil.copytree(store / naming.name_of(6), tmp_path / "copy")
    assert format.read(tmp_path / "copy")[0] == 6


NAMES = [
    "step-9999999999999999999999",
    "step-99999999999999999",
    "step-" + "9" * 200,
    "step-1e3",
    "step--00000001",
    "step-+00000001",
    "step-00000000x",
    "step-1_0000000",
    "step-\u0663\u0663\u0663\u0663\u0663\u0663\u0663\u0663\u0663",
    "step-\uff11\uff11\uff11\uff11\uff11\uff11\uff11\uff11\uff11",
    "step-000000007 ",
    "step-000000007\n",
    "step-0000000070",
    "Step-000000007",
    "step-7",
    "previous-1",
    ".writing-step-000000007",
]


@pytest.mark.parametrize("where", ["folder", "memory"])
def test_only_names_of_steps_are_checkpoints(tmp_path, where):
    store = storage.open_store(tmp_path) if where == "folder" else in_memory(tmp_path)
    write(store, 5)
    for name in NAMES:
        if where == "folder":
            (tmp_path / name).mkdir()
            (tmp_path / name / "manifest.json").touch()
        else:
            store.system.pipe_file(f"{store.root}/{name}/manifest.json", b"x")
    (tmp_path / naming.name_of(8)).write_text("a file")
    (tmp_path / naming.name_of(9)).symlink_to(naming.name_of(5))
    (tmp_path / naming.name_of(10)).symlink_to("nowhere")
    os.mkfifo(tmp_path / naming.name_of(11))
    assert store.names() == [naming.name_of(5)]


def test_old_checkpoints_go_also_where_the_spare_files_stay(tmp_path, monkeypatch):
    """As where a run goes on in a copy of another user's folder."""
    store = storage.open_store(tmp_path)
    (tmp_path / ".spare").mkdir()
    (tmp_path / ".spare" / "theirs").touch()
    for step in (3, 6, 9):
        write(store, step)
    monkeypatch.setattr("hpcai.checkpoint.local._delete", lambda path: None)
    store.remove(naming.name_of(3))
    store.remove(naming.name_of(6))
    assert sorted(path.name for path in tmp_path.iterdir()) == [".spare", naming.name_of(9)]
    assert os.listdir(tmp_path / ".spare") == ["theirs"]


def test_a_step_of_more_than_nine_digits_is_a_name_too():
    assert naming.in_order(
        [naming.name_of(10**12), naming.name_of(10**9), naming.name_of(10**16)]
    ) == [
        naming.name_of(10**9),
        naming.name_of(10**12),
    ]
    assert (
        naming.next_previous(["previous-" + "9" * 100, "previous-\u0663", "previous-2"])
        == "previous-3"
    )


def theirs(tmp_path):
    """A folder of somebody else, as links may lead to it, and whether it is as it was."""
    folder = tmp_path / "theirs"
    folder.mkdir()
    (folder / SHARD).write_bytes(b"theirs" * 1000)
    (folder / "manifest.json").write_bytes(b"theirs")
    return (
        folder,
        lambda: (
            {p.name: p.read_bytes() for p in folder.iterdir()}
            == {SHARD: b"theirs" * 1000, "manifest.json": b"theirs"}
        ),
    )


@pytest.mark.parametrize(
    "linked",
    [
        ".spare",
        ".writing-step-000000002",
        ".replaced-step-000000002",
        "step-000000002",
        ".writing-step-000000009",
    ],
)
def test_the_target_of_a_link_is_never_deleted(tmp_path, linked):
    folder, untouched = theirs(tmp_path)
    store = LocalStore(tmp_path / "checkpoints")
    write(store, 1)
    (store.folder / linked).symlink_to(folder)
    store.discard()
    if linked == naming.name_of(2):
        with pytest.raises(OSError, match="in the way"):
            write(store, 2)
    else:
        write(store, 2)
    write(store, 3)
    store.remove(naming.name_of(1))
    write(store, 4)
    store.set_aside([naming.name_of(4)])
    store.discard()
    assert untouched()
    assert store.names() == [
        naming.name_of(step) for step in ([3] if linked == naming.name_of(2) else [2, 3])
    ]
    assert not [path for path in store.folder.iterdir() if path.name.startswith(".")]


@pytest.mark.parametrize("link", ["symbolic", "hard", "FIFO", "folder"])
def test_a_file_of_a_checkpoint_that_was_dropped_is_written_over_only_if_it_is_ours_alone(
    tmp_path, link
):
    folder, untouched = theirs(tmp_path)
    store = LocalStore(tmp_path / "checkpoints")
    write(store, 1)
    shard = store.folder / naming.name_of(1) / SHARD
    shard.unlink()
    {
        "symbolic": lambda: shard.symlink_to(folder / SHARD),
        "hard": lambda: shard.hardlink_to(folder / SHARD),
        "FIFO": lambda: os.mkfifo(shard),
        "folder": shard.mkdir,
    }[link]()
    store.remove(naming.name_of(1))
    write(store, 2, b"new" * 3000)
    assert untouched()
    assert store.read(naming.name_of(2), SHARD) == b"new" * 3000
    store.discard()
    assert untouched()
    assert [path.name for path in store.folder.iterdir()] == [naming.name_of(2)]


def test_files_of_others_in_a_checkpoint_outlive_it(tmp_path):
    store = LocalStore(tmp_path)
    for step in (1, 2, 3):
        write(store, step)
    (tmp_path / naming.name_of(1) / "notes.txt").write_text("mine")
    (tmp_path / naming.name_of(2) / "plots").mkdir()
    store.remove(naming.name_of(1))
    store.write(naming.name_of(4), SHARD, memoryview(b"x"))
    assert store.commit(naming.name_of(4), b"manifest", [naming.name_of(2)]) == [naming.name_of(2)]
    store.discard()
    assert sorted(
        str(path.relative_to(tmp_path)) for path in tmp_path.glob("*-00000000[12]/*")
    ) == [
        "step-000000001/notes.txt",
        "step-000000002/plots",
    ]


@pytest.mark.parametrize("crash", [False, True])
def test_files_of_others_are_in_the_checkpoint_that_replaces_another(tmp_path, crash, monkeypatch):
    store = LocalStore(tmp_path)
    write(store, 1, b"old")
    (tmp_path / naming.name_of(1) / "notes.txt").write_text("mine")
    with monkeypatch.context() as killed:
        if crash:
            killed.setattr(LocalStore, "_delete_replaced", lambda *_: None)
        write(store, 1, b"new")
    store.discard()
    assert {path.name for path in tmp_path.glob("**/*")} == {
        naming.name_of(1),
        SHARD,
        "manifest.json",
        "notes.txt",
    }
    assert store.read(naming.name_of(1), SHARD) == b"new"


@pytest.mark.parametrize("kind", ["link", "dangling", "FIFO", "folder", "file"])
def test_a_trial_writes_nothing_but_its_own_file(tmp_path, kind):
    (tmp_path / "other").write_text("theirs")
    trial = tmp_path / ".writable"
    {
        "link": lambda: trial.symlink_to("other"),
        "dangling": lambda: trial.symlink_to("nowhere"),
        "FIFO": lambda: os.mkfifo(trial),
        "folder": trial.mkdir,
        "file": trial.touch,
    }[kind]()
    before = (tmp_path / "other").stat()
    if kind == "folder":
        with pytest.raises(FileExistsError):
            LocalStore(tmp_path).probe()
    else:
        LocalStore(tmp_path).probe()
    assert (tmp_path / "other").stat() == before
    assert not (tmp_path / "nowhere").exists()


def test_retention_counts_only_real_checkpoints(tmp_path):
    """Links, files and checkpoints of other steps do not count, and stay."""
    flags = [*SMALL, "--keep-checkpoints", "2"]
    train(2, options(tmp_path, *flags, "--steps", "6"))
    store = tmp_path / "run" / "checkpoints"
    shutil.copytree(store / naming.name_of(3), tmp_path / "elsewhere")
    (store / naming.name_of(1)).symlink_to(tmp_path / "elsewhere")
    shutil.copytree(store / naming.name_of(3), store / naming.name_of(2))
    (store / naming.name_of(0)).write_text("a file")
    train(2, options(tmp_path, *flags, "--steps", "12", "--resume", "auto"))
    assert sorted(path.name for path in store.iterdir() if path.name.startswith("step-")) == [
        naming.name_of(s) for s in (0, 1, 2, 9, 12)
    ]
    assert len(list((tmp_path / "elsewhere").iterdir())) == 2


def test_a_folder_that_only_had_shards_without_a_manifest_goes_too_at_a_url(tmp_path):
    store = in_memory(tmp_path)
    for step in (1, 2):
        store.write(naming.name_of(step), SHARD, memoryview(b"x"))
    store.system.pipe_file(f"{store.root}/{naming.name_of(2)}/notes.txt", b"mine")
    store.discard(naming.name_of(1))
    store.discard(naming.name_of(2))
    assert [name.rpartition("/")[2] for name in store.system.ls(store.root, detail=False)] == [
        naming.name_of(2)
    ]
    assert [
        name.rpartition("/")[2]
        for name in store.system.ls(f"{store.root}/{naming.name_of(2)}", detail=False)
    ] == ["notes.txt"]


@pytest.mark.timeout(20)
def test_a_fifo_in_place_of_a_shard_keeps_nobody_waiting(tmp_path):
    write(LocalStore(tmp_path), 1)
    shard = tmp_path / naming.name_of(1) / SHARD
    shard.unlink()
    os.mkfifo(shard)
    with pytest.raises(OSError, match="not a regular file"):
        LocalStore(tmp_path).read(naming.name_of(1), SHARD)


@pytest.mark.parametrize("kind", ["nothing", "folder", "empty", "longer", "forged"])
def test_a_url_gets_the_same_checks(twice, tmp_path, kind):
    store = in_memory(tmp_path)
    name = naming.name_of(6)
    shard = "shard-00001-of-00002.safetensors"
    for path in (twice / "run" / "checkpoints" / name).iterdir():
        store.system.pipe_file(f"{store.root}/{name}/{path.name}", path.read_bytes())
    assert format.read(store.path(name))[0] == 6
    at = f"{store.root}/{name}/{shard}"
    if kind in ("nothing", "folder"):
        store.system.rm_file(at)
    if kind == "folder":
        store.system.pipe_file(f"{at}/inner", b"x")
    if kind in ("empty", "longer"):
        store.system.pipe_file(at, store.system.cat_file(at) + b"x" if kind == "longer" else b"")
    if kind == "forged":
        raw = store.system.cat_file(f"{store.root}/{name}/manifest.json")
        text = raw.decode().rpartition(',\n "checksum"')[0].replace(shard, f"../{shard}")
        store.system.pipe_file(f"{store.root}/{name}/manifest.json", mutations.sealed(text))
    with pytest.raises(CheckpointError, match="manifest.json" if kind == "forged" else shard):
        format.read(store.path(name))


@pytest.mark.parametrize("where", ["folder", "memory"])
def test_no_more_of_a_manifest_is_read_than_it_may_have(tmp_path, monkeypatch, where):
    store = storage.open_store(tmp_path) if where == "folder" else in_memory(tmp_path)
    requested = []
    write(store, 1)
    read = type(store).read
    monkeypatch.setattr(
        type(store), "read", lambda self, *which: requested.append(which) or read(self, *which)
    )
    with pytest.raises(CheckpointError, match=r"manifest.json is damaged or of another version"):
        format.open_checkpoint(store, naming.name_of(1))
    assert requested == [(naming.name_of(1), "manifest.json", 0, manifest.MAX_BYTES + 1)]


def test_a_folder_that_cannot_be_read_is_one_line(tmp_path):
    loop = tmp_path / "run"
    loop.mkdir()
    (loop / "checkpoints").symlink_to("checkpoints")
    with pytest.raises((CheckpointError, UsageError), match="checkpoints"):
        train(2, options(tmp_path, *SMALL, "--steps", "3", "--resume", "auto"))


@pytest.mark.slow
def test_the_command_ends_in_one_line_for_a_manifest_that_is_a_fifo(twice, tmp_path):
    shutil.copytree(twice / "run", tmp_path / "run")
    newer = tmp_path / "run" / "checkpoints" / naming.name_of(6)
    damage("FIFO")(newer / "manifest.json")
    command = [
        sys.executable,
        "-m",
        "hpcai.train",
        *SMALL,
        "--batch",
        "64",
        "--run-dir",
        str(tmp_path / "run"),
        "--resume",
        str(newer),
    ]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=150, cwd=Path(__file__).parents[2]
    )
    assert done.returncode == 1
    assert "manifest.json is not a regular file" in done.stderr
    assert "Traceback" not in done.stderr
    assert newest_checkpoint(tmp_path / "run") == newer


def test_every_change_is_synced_and_leaves_nothing_open_or_hidden(tmp_path, monkeypatch):
    system = mock.Mock(wraps=os)
    for name in (name for name in dir(os) if name.startswith(("O_", "SEEK_"))):
        setattr(system, name, getattr(os, name))
    monkeypatch.setattr(local, "os", system)
    store = LocalStore(tmp_path)
    write(store, 1)
    write(store, 1)
    store.replace_manifest(naming.name_of(1), b"")
    assert os.listdir(tmp_path) == [naming.name_of(1)]
    assert (tmp_path / naming.name_of(1) / SHARD).stat().st_mode & 0o111 == 0
    store.remove(naming.name_of(1))
    assert system.fdatasync.call_count == 2 + 2 + 1  # files
    assert system.fsync.call_count == 2 + 2 + 1 + 1  # folders
    assert system.open.call_count == system.close.call_count
    assert store.read(".spare", "manifest.json") == b""


@pytest.mark.parametrize(
    "size, at_once, expected",
    [
        (4095, 9999, [4095]),
        (4096, 9999, ["direct", 4096, "cached"]),
        (8200, 4096, ["direct", 8192, 4096, "cached", 8]),
        (8200, 5000, ["direct", 8192, "cached", 3200]),
    ],
)
def test_only_whole_pages_bypass_the_page_cache(tmp_path, size, at_once, expected):
    calls = []

    def set_flags(handle, command, flags):
        calls.append({os.O_DIRECT: "direct", 0: "cached"}[flags])

    def write_some(handle, content):
        calls.append(len(content))
        return min(len(content), at_once)

    with mock.patch.object(fcntl, "fcntl", set_flags), mock.patch.object(os, "write", write_some):
        LocalStore(tmp_path).write("step", SHARD, memoryview(bytes(size)))
    assert calls == expected


def test_a_store_refuses_links_in_place_of_its_files_and_folders(tmp_path):
    folder, untouched = theirs(tmp_path)
    store = LocalStore(tmp_path)
    (tmp_path / "linked").symlink_to(folder)
    (tmp_path / ".writing-step").mkdir()
    for file in (SHARD, f".{SHARD}"):
        (tmp_path / ".writing-step" / file).symlink_to(folder / SHARD)
    assert store.files(".writing-step")[SHARD] == -1
    for name in ("linked", ".writing-step"):
        with pytest.raises(OSError):
            store.read(name, SHARD)
    with pytest.raises(OSError):
        store.write("step", SHARD, memoryview(b"ours"))
    assert untouched()


@pytest.mark.parametrize("blocks, free", [(9, 3 * 512), (0, None)])
def test_a_new_store_is_probed_without_a_trace(tmp_path, monkeypatch, blocks, free):
    status = mock.Mock(f_bavail=3, f_frsize=512, f_blocks=blocks)
    monkeypatch.setattr(os, "statvfs", {tmp_path: status}.get)
    store = LocalStore(tmp_path / "run" / "checkpoints")
    assert store.free_bytes() == free
    store.probe()
    assert not store.folder.exists()


@pytest.mark.parametrize("where", ["folder", "memory"])
def test_the_checkpoints_beside_an_absent_one_are_named(tmp_path, where):
    store = LocalStore(tmp_path) if where == "folder" else in_memory(tmp_path)
    write(store, 1)
    assert finding.why_absent(store, naming.name_of(1)) == ""
    with pytest.raises(CheckpointError, match="beside it there is the checkpoint step-000000001;"):
        finding.newest(store.path(naming.name_of(2)))


def test_a_folder_without_a_manifest_is_a_checkpoint_only_by_its_name_and_files(tmp_path):
    folder = tmp_path / naming.name_of(1)
    folder.mkdir()
    assert finding.why_absent(LocalStore(tmp_path), folder.name).endswith("it has nothing")
    for name in "abcde":
        (folder / name).touch()
    assert finding.why_absent(LocalStore(tmp_path), folder.name) == ""
    folder.rename(tmp_path / "other")
    assert finding.why_absent(LocalStore(tmp_path), "other").endswith("'d', 'e'")
