"""Checkpoints: whatever is broken is named and left out, any ranks read what any ranks wrote, and
writing never stops the run.
"""

import errno
import json
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import (
    boxes,
    finding,
    format,
    image,
    naming,
    retention,
    storage,
    streams,
    weights,
    writer,
)
from hpcai.checkpoint.local import LocalStore
from hpcai.comm import threads
from hpcai.common import arena
from hpcai.common.arena import merge_slices
from hpcai.errors import CheckpointError
from hpcai.run import saving
from hpcai.run.folder import RunFolder
from hpcai.train.history import Progress
from hpcai.train.state import arrays
from tests.support import owned
from tests.support.checkpoint.format import SMALL, failing, flipped, started
from tests.support.checkpoint.listing import list_checkpoints, newest_checkpoint
from tests.support.train import planned
from tests.support.train.loop import final, options, train
from tests.support.train.mesh import text  # noqa: F401
from tests.support.train.planned import load, new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")

KILLS = int(os.environ.get("HPCAI_TORTURE", "25"))
SEED = int(os.environ.get("HPCAI_TORTURE_SEED", "0"))


@pytest.fixture(autouse=True)
def every_rank_writes(monkeypatch, clean_environment):
    """Each rank is a node, and has a part of the replicated arrays in its shard."""
    monkeypatch.setattr(arrays, "SMALLEST_SHARD_BYTES", 1)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")


@pytest.mark.slow
def test_a_byte_that_changed_anywhere_is_noticed_and_the_older_one_taken(tmp_path, capsys):
    train(2, options(tmp_path, *SMALL, "--steps", "6"))
    older, newer = list_checkpoints(tmp_path / "run" / "checkpoints")
    files = sorted(newer.iterdir())
    assert [file.name for file in files] == [
        "manifest.json",
        "shard-00000-of-00002.safetensors",
        "shard-00001-of-00002.safetensors",
    ]
    chosen = options(tmp_path, *SMALL, "--resume", "auto")
    rng = np.random.default_rng(0)
    for file in files:
        whole = file.read_bytes()
        for at in [0, 9, len(whole) - 2, *rng.integers(0, len(whole), 4), *rng.integers(0, 600, 3)]:
            flipped(file, int(at))
            assert started(2, chosen, tmp_path / "run") == [3, 3], (file.name, at)
            warnings_printed = [
                line for line in capsys.readouterr().err.splitlines() if "warning" in line
            ]
            assert len(warnings_printed) == 1
            assert str(newer) in warnings_printed[0]
            assert (
                file.name in warnings_printed[0]
                or "its manifest does not say format" in warnings_printed[0]
            )
            file.write_bytes(whole)
    assert started(2, chosen, tmp_path / "run") == [6, 6]
    flipped(older / "manifest.json", 20)
    assert started(3, chosen, tmp_path / "run") == [6, 6, 6]
    assert "warning" not in capsys.readouterr().err


def test_all_broken_is_an_error_and_so_is_a_named_one(tmp_path):
    train(2, options(tmp_path, *SMALL, "--steps", "6"))
    older, newer = list_checkpoints(tmp_path / "run" / "checkpoints")
    (newer / "shard-00001-of-00002.safetensors").unlink()
    with pytest.raises(
        CheckpointError,
        match=r"step-000000006 is corrupt: shard-00001-of-00002.safetensors is missing",
    ):
        train(2, options(tmp_path, *SMALL, "--resume", str(newer)))
    os.truncate(older / "shard-00000-of-00002.safetensors", 5000)
    with pytest.raises(
        CheckpointError, match="all 2 checkpoints are broken; the newest: .*step-000000006"
    ):
        train(2, options(tmp_path, *SMALL, "--resume", "auto"))


def test_a_newer_versions_checkpoint_is_named_and_neither_skipped_nor_moved(tmp_path):
    train(1, options(tmp_path, *SMALL, "--steps", "6"))
    older, newer = list_checkpoints(tmp_path / "run" / "checkpoints")
    (newer / "manifest.json").write_text('{"format": 99, "unlike": "today\'s"}')
    for use in (
        lambda: train(2, options(tmp_path, *SMALL, "--resume", "auto")),
        lambda: train(2, options(tmp_path, *SMALL, "--resume", str(newer))),
        lambda: finding.newest(str(tmp_path / "run")),
    ):
        with pytest.raises(
            CheckpointError,
            match=r"step-000000006 was written by a newer version of hpcai: .*; update hpcai",
        ):
            use()
    assert list_checkpoints(tmp_path / "run" / "checkpoints") == [older, newer]
    train(2, options(tmp_path, *SMALL, "--resume", str(older), "--steps", "6"))
    assert (tmp_path / "run" / "checkpoints" / "previous-1" / newer.name).is_dir()


def test_a_run_that_left_out_a_broken_checkpoint_ends_where_it_would_have(tmp_path, capsys):
    train(2, options(tmp_path, *SMALL, "--steps", "9", run="one"))
    train(2, options(tmp_path, *SMALL, "--steps", "6", run="two"))
    os.truncate(newest_checkpoint(tmp_path / "two") / "shard-00001-of-00002.safetensors", 100)
    train(2, options(tmp_path, *SMALL, "--steps", "9", "--resume", "auto", run="two"))
    assert "is cut short; it is skipped" in capsys.readouterr().err
    for name, array in final(tmp_path, "one").items():
        assert final(tmp_path, "two")[name].tobytes() == array.tobytes(), name
    assert len(list_checkpoints(tmp_path / "two" / "checkpoints")) == 2


def test_shards_are_safetensors_that_divide_replicated_arrays(tmp_path):
    from safetensors.numpy import load_file

    train(3, options(tmp_path, "--hidden", "16", "--steps", "3"))
    path = newest_checkpoint(tmp_path / "run")
    actual = {}
    for file in path.glob("*.safetensors"):
        for key, array in load_file(file).items():
            name, start = key.split("/")
            actual.setdefault(name, {})[int(start)] = array
    for name, whole in final(tmp_path).items():
        pieces = [actual[name][start] for start in sorted(actual[name])]
        assert len(pieces) == 3
        np.testing.assert_array_equal(np.concatenate(pieces), whole)


def test_long_arrays_are_cut_and_a_small_model_has_one_shard(tmp_path, monkeypatch):
    monkeypatch.setattr(image, "RUN_BYTES", 1000)
    monkeypatch.setattr(arrays, "SMALLEST_SHARD_BYTES", 1 << 20)
    flags = ["--hidden", "16", "--checkpoint-steps", "3"]
    train(3, options(tmp_path, *flags, "--steps", "3"))
    reader = finding.newest(str(tmp_path / "run"))
    (shard,) = reader.shards
    assert shard.file == "shard-00000-of-00003.safetensors"
    assert max(run.stop - run.start for run in reader.runs(shard, "params", 0)) == 250
    train(2, options(tmp_path, *flags, "--steps", "6", "--resume", "auto"))


def random_layout(rng, shapes):
    """One process's share of arrays, as boxes of them."""
    parts = []
    at = 0
    for name in rng.permutation(list(shapes)):
        cuts = [
            sorted(rng.integers(0, n + 1, 2)) if rng.random() < 0.5 else (0, n)
            for n in shapes[name]
        ]
        box = tuple((int(a), int(b)) for a, b in cuts)
        if all(a < b for a, b in box):
            parts.append(boxes.ArrayPart(str(name), shapes[name], box, at))
            at = parts[-1].stop + int(rng.integers(0, 20))
    return format.FlatLayout(at, tuple(parts))


@pytest.mark.parametrize("seed", range(30))
def test_only_the_intersection_of_two_layouts_is_copied(seed):
    rng = np.random.default_rng(seed)
    shapes = {"a": (7, 5), "b": (3, 4, 2), "c": (11,), "d": (), "e": (1, 6)}
    whole = {name: np.asarray(rng.normal(size=shape)) for name, shape in shapes.items()}
    theirs = random_layout(rng, shapes)
    mine = random_layout(rng, shapes)
    source = np.full(theirs.size, np.nan)
    for part in theirs.parts:
        part.view(source, part.box)[...] = whole[part.name][tuple(slice(a, b) for a, b in part.box)]
    begin, end = sorted(rng.integers(0, mine.size + 1, 2))
    shared = boxes.intersections(theirs.parts, mine.parts, [slice(int(begin), int(end))])
    needed = np.zeros(theirs.size, bool)
    for run in merge_slices(one.run for one in shared):
        needed[run] = True
    into = np.full(mine.size, np.nan)
    destinations = streams.Destinations(mine, [(int(begin), into[begin:end])])
    for block in streams.blocks_of(theirs.parts, 0, np.where(needed, source, np.nan)):
        destinations.put(block)
    for part in mine.parts:
        known = np.zeros(part.shape, bool)
        for other in theirs.parts:
            if other.name == part.name:
                known[(*(slice(a, b) for a, b in other.box), ...)] = True
        at = tuple(slice(a, b) for a, b in part.box)
        loaded = part.view(into, part.box).reshape(-1)
        stored = np.asarray(known[at]).reshape(-1)
        values = np.asarray(whole[part.name][at]).reshape(-1)
        expected = np.arange(part.start, part.stop)
        expected = (expected >= begin) & (expected < end)
        np.testing.assert_array_equal(loaded[expected & stored], values[expected & stored])
        written = ~np.isnan(loaded)
        np.testing.assert_array_equal(loaded[written], values[written])
        assert not (written & ~stored).any()


def test_a_slice_needs_only_the_rows_that_it_touches():
    part = boxes.part("w", (9, 5), [(2, 6), (1, 4)], 10)
    slices = [slice(0, 10), slice(9, 13), slice(15, 17), slice(21, 30), slice(22, 30)]
    assert [rows for rows, _ in part.rows(slices)] == [(2, 3), (3, 5), (5, 6)]
    assert part.run(((3, 5), (2, 3))) == slice(14, 18)
    scalar = boxes.part("s", (), [], 10)
    assert [*scalar.rows([slice(0, 10), slice(11, 12)])] == []
    assert [*scalar.rows([slice(0, 1), slice(10, 11)])] == [()]
    assert merge_slices([slice(0, 5), slice(1, 2), slice(7, 7)]) == [slice(0, 5)]


BITWISE = {
    "tp, int4": (4, "--mesh dp=2,tp=2 --compress int4 --compress-smallest 1"),
    "tp, pp, powersgd": (
        8,
        "--mesh dp=2,tp=2,pp=2 --micro-batches 2 --compress powersgd:2 --compress-smallest 1",
    ),
    "three ranks, owners": (3, "--mesh dp=3 --batch 18 --compress int4 --compress-smallest 1"),
    "pp, clip": (4, "--mesh dp=2,pp=2 --micro-batches 2 --clip-norm 0.5"),
    "interleaved, clip": (
        2,
        "--mesh pp=2 --layers 4 --micro-batches 2 --pipeline-schedule interleaved --clip-norm 0.5",
    ),
    "zero 3, clip": (3, "--mesh dp=3 --batch 18 --zero 3 --clip-norm 0.5"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", BITWISE)
def test_the_same_mesh_resumes_bit_for_bit_with_all_its_state(tmp_path, text, case, monkeypatch):  # noqa: F811
    from hpcai.parallel import stages

    ranks, flags = BITWISE[case]
    flags = [*text, "--dtype", "f32", *flags.split()]
    train(ranks, options(tmp_path, *flags, run="one"))
    cut = format.read(newest_checkpoint(tmp_path / "one"))[1].meta["cut"]
    spans = [slice(*span) for span in cut] if cut else []
    with monkeypatch.context() as same:  # both runs cut alike, however long layers take here
        same.setattr(stages, "balanced_cut", lambda *arguments: spans)
        train(ranks, options(tmp_path, *flags, "--steps", "3", run="two"))
    if cut:  # going on, the measurement would cut otherwise
        count = len(spans)
        layers = spans[-1].stop
        early = [*(slice(i, i + 1) for i in range(count - 1)), slice(count - 1, layers)]
        late = [
            slice(0, layers - count + 1),
            *(slice(i, i + 1) for i in range(layers - count + 1, layers)),
        ]
        monkeypatch.setattr(
            stages, "balanced_cut", lambda *arguments: late if spans == early else early
        )
    train(ranks, options(tmp_path, *flags, "--resume", "auto", run="two"))
    one = final(tmp_path, "one")
    two = final(tmp_path, "two")
    assert one.keys() == two.keys()
    assert "compress" not in case or one["memories"].any()
    for name, array in one.items():
        assert two[name].tobytes() == array.tobytes(), name


@pytest.mark.slow
def test_residuals_are_restored_on_another_mesh(tmp_path, text):  # noqa: F811
    """As many data-parallel ranks: each has its own again; another number: the mean stays."""
    flags = [*text, "--dtype", "f32", "--compress", "int8", "--compress-smallest", "1"]
    train(4, options(tmp_path, *flags, "--mesh", "dp=2,tp=2"))
    before = final(tmp_path)
    assert before["memories"].any(axis=1).all()
    for ranks, mesh, dp in (
        (4, "dp=2,pp=2", 2),
        (2, "dp=2", 2),
        (4, "dp=4", 4),
        (2, "dp=1,tp=2", 1),
    ):
        chosen = options(
            tmp_path, *flags, "--mesh", mesh, "--micro-batches", "2", "--resume", "auto"
        )

        def program(comm, chosen=chosen):
            mine = new_replica(chosen, load(chosen, comm), comm)
            progress = planned.restored(chosen, mine)
            again = saving.Saver(comm, storage.open_store(tmp_path / "again"), 1, mine.votes)
            again.save(planned.replica_state(chosen, mine, progress), progress.step)
            again.close()

        threads.run(ranks, program)
        after = format.read(tmp_path / "again" / naming.name_of(6))[1].arrays
        assert len(after["memories"]) == dp
        # both tensor ranks have stored the norms, which must count once
        for name in ("params", "optimizer.mean"):
            np.testing.assert_array_equal(after[name], before[name], err_msg=f"{name} on {mesh}")
        whole = arena.layout(
            {
                n: tuple(s)
                for n, s in format.read(newest_checkpoint(tmp_path / "run"))[1].meta["identity"][
                    "parameters"
                ]
            }
        )
        for slot in whole.slots:
            loaded, stored = (one["memories"][:, slot.start : slot.stop] for one in (after, before))
            if dp == 2 and loaded.any():
                np.testing.assert_array_equal(loaded, stored, err_msg=slot.name)
            elif loaded.any():
                np.testing.assert_allclose(
                    loaded.mean(0), stored.mean(0), atol=1e-8, err_msg=slot.name
                )
        assert any(after["memories"][0])


CURVES = {
    "3, 2, 4 ranks": ([], [(3, []), (2, []), (4, [])]),
    "3, 2, 4 ranks, shards": (
        ["--optimizer", "momentum"],
        [(3, ["--zero", "3"]), (2, ["--zero", "1"]), (4, ["--zero", "2"])],
    ),
}
MESHES = [(4, ["--mesh", "dp=4"]), (4, ["--mesh", "dp=2,tp=2"]), (2, ["--mesh", "pp=2"])]


def losses(tmp_path, run):
    return np.array(
        [
            json.loads(line)["loss"]
            for line in (tmp_path / run / "metrics.jsonl").read_text().splitlines()
        ]
    )


STEPS = [10, pytest.param(100, marks=pytest.mark.slow)]


def continues(tmp_path, flags, stages, total, relative=1e-4):
    """So many steps on three worlds, against as many on the first."""
    train(stages[0][0], options(tmp_path, *flags, *stages[0][1], "--steps", str(total), run="one"))
    for (ranks, more), steps in zip(stages, (total * 3 // 10, total * 6 // 10, total), strict=True):
        train(
            ranks,
            options(tmp_path, *flags, *more, "--steps", str(steps), "--resume", "auto", run="two"),
        )
    one = losses(tmp_path, "one")
    two = losses(tmp_path, "two")
    assert len(one) == len(two) == total
    worst = np.abs(two / one - 1).max()
    print(f"largest relative difference of the loss: {worst:.2e}")
    assert worst < relative


@pytest.mark.slow
@pytest.mark.parametrize("steps", STEPS)
@pytest.mark.parametrize("case", CURVES)
def test_the_loss_goes_on_with_other_numbers_of_ranks(tmp_path, case, steps):
    flags, stages = CURVES[case]
    continues(tmp_path, ["--hidden", "32", *flags], stages, steps)


@pytest.mark.parametrize("steps", STEPS)
@pytest.mark.slow
def test_the_loss_goes_on_on_other_meshes(tmp_path, text, steps):  # noqa: F811
    continues(tmp_path, [*text, "--dtype", "f32", "--micro-batches", "2"], MESHES, steps)


class Slow(LocalStore):
    """A folder in which the writes of two ranks meet, and take a while, until `go` at least; it
    knows how many were under way.
    """

    now = most = 0
    lock = threading.Lock()
    both = threading.Barrier(2)
    go = threading.Event()

    def write(self, name, file, content):
        if name == writer.TRIAL:
            super().write(name, file, content)
            return
        with Slow.lock:
            Slow.now += 1
            Slow.most = max(Slow.most, Slow.now)
        before = bytes(content)
        Slow.both.wait(100)
        assert Slow.go.wait(100)
        time.sleep(0.02)
        assert before == bytes(content), "the copy changed while it was written"
        super().write(name, file, content)
        with Slow.lock:
            Slow.now -= 1


def test_at_most_one_is_under_way_and_steps_do_not_wait_for_it(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, LocalStore.__name__, Slow)
    Slow.most = 0
    Slow.go.set()
    flags = ["--hidden", "16", "--checkpoint-steps", "1", "--keep-checkpoints", "9"]
    train(2, options(tmp_path, *flags, "--steps", "6"))
    assert Slow.most == 2  # the two ranks'
    assert len(list_checkpoints(tmp_path / "run" / "checkpoints")) == 6
    Slow.go.clear()

    def program(comm):
        chosen = options(tmp_path, *flags)
        mine = new_replica(chosen, load(chosen, comm), comm)
        saver = saving.Saver(comm, Slow(tmp_path / "other"), 1, mine.votes)
        for step in range(2):
            comm.barrier()
            if step:
                threading.Timer(0.1, Slow.go.set).start()
            saver.save(planned.replica_state(chosen, mine, Progress(step)), step)
            mine.params[:] = 7
            assert saver.in_flight
            assert Slow.go.is_set() == bool(step)  # the second save waited for the first
        saver.close()

    threads.run(2, program)


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EROFS, errno.EIO])
def test_a_write_that_fails_is_one_warning_and_the_next_interval_tries_again(
    tmp_path, number, monkeypatch, capsys
):
    failing(monkeypatch, number, {6, 9})
    train(2, options(tmp_path, *SMALL, "--steps", "12"))
    warnings_printed = [line for line in capsys.readouterr().err.splitlines() if "warning" in line]
    assert len(warnings_printed) == 2
    assert "step-000000006 could not be written: rank 1: " in warnings_printed[0]
    assert os.strerror(number) in warnings_printed[0]
    assert "the last good checkpoint is" in warnings_printed[0]
    assert "step-000000003" in warnings_printed[1]
    assert [path.name for path in (tmp_path / "run" / "checkpoints").glob(".*")] == [".lock"]
    assert [path.name for path in list_checkpoints(tmp_path / "run" / "checkpoints")] == [
        "step-000000003",
        "step-000000012",
    ]


def test_a_last_checkpoint_that_cannot_be_written_is_an_error_on_all_ranks(tmp_path, monkeypatch):
    failing(monkeypatch, errno.ENOSPC, {5})
    chosen = options(tmp_path, *SMALL, "--steps", "5")
    from hpcai.train.loop import fit

    def program(comm):
        with pytest.raises(
            CheckpointError, match=r"step-000000005 could not be written: rank 1: .*No space left"
        ):
            fit(chosen, comm)
        return True

    assert threads.run(2, program) == [True, True]
    assert sorted(path.name for path in (tmp_path / "run" / "checkpoints").iterdir()) == [
        ".lock",
        "step-000000003",
    ]


def test_a_folder_that_nodes_do_not_share_is_refused_before_a_step(tmp_path, monkeypatch):
    real = RunFolder.prepare

    def prepare(chosen, comm):
        return (
            storage.open_store(tmp_path / "elsewhere")
            if real(chosen, comm) and comm.rank
            else storage.open_store(tmp_path / "here")
        )

    monkeypatch.setattr(RunFolder, "prepare", prepare)
    with pytest.raises(
        CheckpointError,
        match=r"does not find shard-00001-of-00002.* file system that all nodes share",
    ):
        train(2, options(tmp_path, "--hidden", "16", "--steps", "3"))
    assert not (tmp_path / "run" / "metrics.jsonl").exists(), "no step was made"
    assert [*tmp_path.glob("*here/.writing*")] == []


@pytest.mark.slow
@pytest.mark.skipif(
    os.geteuid() != 0 or not Path("/proc/mounts").exists(),
    reason="mounts a small file system: needs root",
)
def test_a_disk_that_fills_up_and_is_emptied_again(tmp_path, capsys):
    with owned.disk(tmp_path, "512k") as disk:
        if disk is None:
            pytest.skip("mount is not allowed here")
        flags = [*SMALL[:-4], "--keep-checkpoints", "1", "--checkpoint-dir", str(disk / "here")]
        train(2, options(tmp_path, *flags, "--steps", "3"))
        (disk / "filler").write_bytes(
            b"x" * (os.statvfs(disk).f_bavail * os.statvfs(disk).f_frsize - 8192)
        )
        with pytest.raises(
            CheckpointError,
            match=r"expected room for 1 checkpoint of \d+.* kB in .*here, got .* free; make room, or",
        ):
            train(2, options(tmp_path, *flags, "--steps", "6", "--resume", "auto"))
        assert sorted(path.name for path in (disk / "here").iterdir()) == [
            ".lock",
            "step-000000003",
        ]
        (disk / "filler").unlink()
        capsys.readouterr()
        train(2, options(tmp_path, *flags, "--steps", "6", "--resume", "auto"))
        assert "warning" not in capsys.readouterr().err
        assert sorted(path.name for path in (disk / "here").iterdir()) == [
            ".lock",
            "step-000000006",
        ]


@pytest.mark.slow
def test_no_kill_while_checkpoints_are_written_loses_or_breaks_one(tmp_path):
    """HPCAI_TORTURE=1000 makes so many kills, HPCAI_TORTURE_SEED other ones."""
    command = [
        sys.executable,
        "-m",
        "tests.train.torture",
        str(tmp_path / "checkpoints"),
        str(KILLS),
        str(SEED),
    ]
    done = subprocess.run(
        command,
        capture_output=True,
        text=True,
        timeout=250 + KILLS,
        cwd=Path(__file__).parents[2],
        env=os.environ | {"OMP_NUM_THREADS": "1"},
    )
    assert done.returncode == 0, done.stderr
    assert "none lost or broken" in done.stdout


def test_written_weights_keep_their_untrained_state(tmp_path, clean_environment):
    run = hpcai.fit("softmax", "digits", steps=1, run_dir=tmp_path / "run")
    state = {
        "mean": np.arange(3, dtype=np.float32),
        "count": np.array(7),
        "mask": np.eye(2, dtype=bool),
    }
    path = weights.write(weights.read(run.checkpoint)._replace(untrained=state), tmp_path / "copy")
    for found in (weights.read(path).untrained, hpcai.load(path).parameters.untrained):
        assert found.keys() == state.keys()
        for name, array in state.items():
            np.testing.assert_array_equal(found[name], array, strict=True)


def test_a_shard_that_is_cut_short_after_opening_is_refused(tmp_path, clean_environment):
    source = finding.newest(hpcai.fit("softmax", "digits", steps=1, run_dir=tmp_path).checkpoint)
    (shard,) = tmp_path.glob("checkpoints/step-*/shard-*")
    shard.write_bytes(shard.read_bytes()[:10])
    with pytest.raises(CheckpointError, match="is cut short"):
        weights.arrays_of(source)


def test_a_failure_to_remove_old_checkpoints_is_a_warning(capsys):
    def remove():
        raise OSError("the disk is read-only")

    assert retention.try_or_warn(remove) is None
    assert capsys.readouterr().err == "hpcai: warning: the disk is read-only\n"


def test_weights_without_the_form_of_their_samples_are_refused(
    tmp_path, monkeypatch, clean_environment
):
    source = finding.newest(hpcai.fit("softmax", "digits", steps=1, run_dir=tmp_path).checkpoint)
    del source.meta["inputs"]
    monkeypatch.setattr(finding, "newest", lambda path: source)
    with pytest.raises(
        CheckpointError,
        match="does not state the form and scale of its samples",
    ):
        weights.read(source.path)
