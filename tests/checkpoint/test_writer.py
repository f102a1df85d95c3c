"""One shard for each node, whichever ranks it has; a resume that reads it once; and runs that are
refused since they cannot save.
"""

import json
import threading
import time
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import (
    assembly,
    finding,
    format,
    image,
    manifest,
    naming,
    shards,
    weights,
    writer,
)
from hpcai.checkpoint.assembly import Destination, Readers
from hpcai.checkpoint.contents import Manifest
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.retention import Retention
from hpcai.checkpoint.shards import ArrayRun
from hpcai.checkpoint.writer import CheckpointWriter
from hpcai.comm import threads
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.errors import CheckpointError
from hpcai.train.loop import fit
from tests.support.checkpoint.writer import LAYOUT, META, SIZE
from tests.support.nodes import LAYOUTS, on_nodes
from tests.support.train.loop import final, options, train
from tests.support.train.node_residuals import saved_again

pytestmark = pytest.mark.usefixtures("clean_environment")


BITS = np.random.default_rng(0).integers(0, 1 << 32, LAYOUT.size, np.uint32)
BITS[:3] = 1 << 31, 0x7FA00001, 0  # -0.0, a signaling NaN, 0.0


def chunks(comm):
    """Return this rank's chunk of each of three buckets."""
    buckets = [(0, 5), (5, 1500), (1500, LAYOUT.size)]
    return [
        slice(start + comm.chunk(stop - start).start, start + comm.chunk(stop - start).stop)
        for start, stop in buckets
    ]


def save(comm, folder):
    runs = [ArrayRun("params", chunk.start, BITS[chunk].view(np.float32)) for chunk in chunks(comm)]
    return CheckpointWriter(comm, Retention(LocalStore(folder), 1)).save(
        Manifest("embeddings", 1, META, [LAYOUT]), runs
    )


@pytest.mark.parametrize("hosts", [*LAYOUTS.values(), "aaaa", "abc"])
def test_each_node_writes_one_file_that_safetensors_and_any_ranks_read(
    tmp_path, hosts, monkeypatch
):
    from safetensors.numpy import load_file

    monkeypatch.setattr(image, "RUN_BYTES", 1000)
    monkeypatch.setattr(assembly, "MIN_PORTION_BYTES", 1000)
    monkeypatch.setattr(assembly, "MIN_PORTION_HEADERS", 0)
    monkeypatch.setattr(assembly, "WINDOW_BYTES", 3000)
    monkeypatch.setattr(format, "REQUEST_BYTES", 2500)
    reader = finding.newest(on_nodes(hosts, lambda comm: save(comm, tmp_path))[0])
    nodes = len(set(hosts))
    files = sorted((tmp_path / reader.name).glob("shard-*"))
    assert [file.name for file in files] == [naming.shard(node, nodes) for node in range(nodes)]
    tensors = {
        int(name.removeprefix("params/")): x
        for file in files
        for name, x in load_file(file).items()
    }
    assert b"".join(tensors[start].tobytes() for start in sorted(tensors)) == BITS.tobytes()

    def read(comm):
        share = assembly.read_share(reader, "params", LAYOUT, Readers(comm.rank, comm.size))
        destinations = [
            Destination(chunk.start, np.ones(chunk.stop - chunk.start, np.float32))
            for chunk in chunks(comm)
        ]
        assembly.assemble(comm, share, destinations)
        return all(
            array.tobytes() == BITS[start : start + array.size].tobytes()
            for start, array in destinations
        )

    for ranks in (1, 2, 7):
        assert all(threads.run(ranks, read))


def test_the_ranks_of_a_node_without_shared_memory_write_a_file_each(tmp_path, monkeypatch):
    shared = ThreadTransport.shared

    def program(comm):
        comm.split_by_node()
        comm.barrier()
        monkeypatch.setattr(
            ThreadTransport, "shared", lambda self, n: None if self.size == 3 else shared(self, n)
        )
        comm.barrier()
        return save(comm, tmp_path)

    reader = finding.newest(on_nodes("aabbb", program)[0])
    assert [shard.file for shard in reader.shards] == [
        naming.shard(0, 2),
        *(naming.shard(rank, 5) for rank in (2, 3, 4)),
    ]
    assert format.content(reader).arrays["params"].tobytes() == BITS.tobytes()


def test_a_writer_plans_again_when_one_rank_has_other_runs(tmp_path):
    def program(comm):
        writer = CheckpointWriter(comm, Retention(LocalStore(tmp_path), 3))
        for step, length in enumerate((4, 4, 9)):
            runs = [
                ArrayRun("params", chunk.start, np.full(chunk.stop - chunk.start, step, np.float32))
                for chunk in chunks(comm)
            ]
            if comm.rank == 3:
                runs.append(ArrayRun("untrained", 0, np.full(length, step, np.int8)))
            before = writer.memory
            writer.save(Manifest("embeddings", step, META, [LAYOUT]), runs)
            assert (writer.memory is before) == (step == 1)

    on_nodes("abab", program)
    for step, length in enumerate((4, 4, 9)):
        arrays = format.read(tmp_path / naming.name_of(step))[1].arrays
        assert arrays["untrained"].tolist() == [step] * length
        assert (arrays["params"] == step).all()


@pytest.mark.slow
@pytest.mark.parametrize("slow", ["write", "commit"])
def test_a_store_that_is_slower_than_ranks_wait_for_each_other_is_waited_for(
    tmp_path, slow, monkeypatch
):
    real = getattr(LocalStore, slow)
    monkeypatch.setattr(LocalStore, slow, lambda *arguments: time.sleep(2) or real(*arguments))

    def program(comm):
        comm.barrier()
        comm.limit_waits(1.5)
        return save(comm, tmp_path)

    assert format.read(threads.run(3, program)[0])[1].arrays["params"].tobytes() == BITS.tobytes()


class Reads:
    """Counts the bytes that are read from shards, and notes which ranks open manifests or list
    folders.
    """

    def __init__(self, monkeypatch):
        self.bytes = []
        self.openers = set()
        read = LocalStore.read
        files = LocalStore.files
        names = LocalStore.names

        def counting(store, name, file, *span):
            content = read(store, name, file, *span)
            if file != naming.MANIFEST:
                self.bytes.append(len(content))
            return content

        def noting(method):
            return lambda *arguments: (
                self.openers.add(threading.current_thread().name) or method(*arguments)
            )

        monkeypatch.setattr(LocalStore, "read", counting)
        monkeypatch.setattr(LocalStore, "files", noting(files))
        monkeypatch.setattr(LocalStore, "names", noting(names))


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "--zero 1",
        "--zero 3",
        "--compress int8",
        "--compress powersgd:2",
        "--strategy gossip:ring",
        "--robust median",
    ],
)
def test_a_resume_reads_the_checkpoint_once_and_only_rank_0_looks_for_it(
    tmp_path, flags, monkeypatch
):
    flags = ["--hidden", "256", "--batch", "60", *flags.split()]
    on_nodes("aabbcc", lambda comm: fit(options(tmp_path, *flags, "--steps", "1"), comm))
    stored = sum(shard.nbytes for shard in finding.newest(str(tmp_path / "run")).shards)
    reads = Reads(monkeypatch)
    for hosts, start in (
        ("aabbcc", "--resume"),
        ("abab", "--resume"),
        ("aaaaabbbbb", "--resume"),
        ("abab", "--weights"),
    ):
        reads.bytes.clear()
        chosen = options(
            tmp_path, *flags, "--steps", "1", start, str(tmp_path / "run"), run=hosts + start
        )
        on_nodes(hosts, lambda comm, chosen=chosen: fit(chosen, comm))
        assert 0 < sum(reads.bytes) < 1.05 * stored, (hosts, start)
    assert reads.openers <= {"rank 0", "hpcai checkpoint", "hpcai slow work", "MainThread"}


def test_replicas_that_differ_resume_on_other_ranks_from_their_mean(tmp_path):
    flags = ["--hidden", "16", "--strategy", "gossip:ring", "--steps", "3"]
    train(4, options(tmp_path, *flags))
    reader = finding.newest(str(tmp_path / "run"))
    own = np.array(
        [reader.read_full(f"replica.optimizer.mean.{rank}", 0) for rank in range(4)], np.float64
    )
    assert np.ptp(own, axis=0).max() > 1e-3

    saved_again("aab", options(tmp_path, *flags, "--resume", "auto"), 3, tmp_path / "again")
    again = finding.newest(str(tmp_path / "again"))
    for rank in range(3):
        np.testing.assert_allclose(
            again.read_full(f"replica.optimizer.mean.{rank}", 0), own.mean(0), rtol=1e-6, atol=1e-12
        )


LOW_FILE_LIMIT = SimpleNamespace(RLIMIT_FSIZE=1, getrlimit=lambda kind: (2000, 2000))

LIMITS = {
    "the manifest": (
        manifest,
        "MAX_VALUES",
        100,
        "could not save a checkpoint: manifest.json would have",
    ),
    "a header": (
        shards,
        "MAX_HEADER_BYTES",
        100,
        "shard would have a header of .* expected at most 100: place consecutive",
    ),
    "a file": (
        writer,
        "resource",
        LOW_FILE_LIMIT,
        "limit of file size of at least .* got 2 kB; run `ulimit -f",
    ),
    "the disk": (
        LocalStore,
        "free_bytes",
        lambda store: 1000,
        r"expected room for 1 checkpoint of .* got 1 kB free",
    ),
}


@pytest.mark.parametrize("limit", LIMITS)
def test_a_run_that_could_not_save_is_refused_before_a_step_and_leaves_the_earlier_run(
    tmp_path, limit, monkeypatch
):
    train(1, options(tmp_path, "--hidden", "16", "--steps", "2"))
    before = final(tmp_path)
    *patch, words = LIMITS[limit]
    monkeypatch.setattr(*patch)
    steps = []

    def program(comm):
        with pytest.raises(CheckpointError, match=words):
            hpcai.fit(
                "mlp",
                "digits",
                comm,
                hidden=(8,),
                steps=3,
                run_dir=tmp_path / "run",
                after_step=steps.append,
            )

    on_nodes("aab", program)
    monkeypatch.undo()
    assert not steps
    assert final(tmp_path)["params"].tobytes() == before["params"].tobytes()
    assert not [*(tmp_path / "run").glob("previous-*")]


@pytest.mark.parametrize(
    "flags, count",
    [
        ("--steps 3 --checkpoint-steps 3", 1),
        ("--steps 4 --checkpoint-steps 3", 2),
        ("--steps 99 --checkpoint-steps 0", 1),
        ("--steps 99 --checkpoint-steps 3", 3),
        ("--steps 99 --checkpoint-steps 3 --keep-checkpoints 4 --keep-best loss", 6),
    ],
)
def test_room_is_needed_for_the_checkpoints_that_exist_at_once(tmp_path, flags, count, monkeypatch):
    monkeypatch.setattr(LocalStore, "free_bytes", lambda store: 0)
    with pytest.raises(CheckpointError, match=f"expected room for {count} checkpoint") as refusal:
        train(1, options(tmp_path, "--hidden", "16", *flags.split()))
    assert ("lower --keep-checkpoints" in str(refusal.value)) == (count >= 3)


def test_room_for_only_some_checkpoints_gives_a_warning(tmp_path, monkeypatch):
    lines = []
    monkeypatch.setattr("hpcai.common.log.warn", lambda line, *_: lines.append(line))
    monkeypatch.setattr(LocalStore, "free_bytes", lambda store: 30_000)
    flags = "--hidden 16 --steps 8 --checkpoint-steps 1 --keep-checkpoints 8"
    train(1, options(tmp_path, *flags.split()))
    assert any("expected room for 8 checkpoints" in line for line in lines)


def test_a_resumed_run_needs_room_for_one_more_checkpoint_and_none_if_no_step_is_left(
    tmp_path, monkeypatch
):
    flags = ["--hidden", "16", "--checkpoint-steps", "1", "--resume", "auto"]
    flags += ["--keep-checkpoints", "1"]  # so that none can go
    train(1, options(tmp_path, *flags, "--steps", "2"))
    each = finding.newest(str(tmp_path / "run")).shards[0].nbytes
    monkeypatch.setattr(LocalStore, "free_bytes", lambda store: each - 1)
    train(1, options(tmp_path, *flags, "--steps", "2"))
    with pytest.raises(CheckpointError, match="expected room for 1 checkpoint"):
        train(1, options(tmp_path, *flags, "--steps", "9"))
    monkeypatch.setattr(LocalStore, "free_bytes", lambda store: each)
    assert train(1, options(tmp_path, *flags, "--steps", "9"))["steps"] == 9


@pytest.mark.slow
def test_each_kind_stores_only_its_own_fields_and_is_refused_by_name_where_another_is_expected(
    tmp_path, capsys
):
    gymnasium = pytest.importorskip("gymnasium")
    from hpcai import rl
    from hpcai.tools.registry import changes
    from hpcai.tools.registry.folder import Registry

    alone = threads.alone()
    run = hpcai.fit("softmax", "digits", alone, steps=1, run_dir=tmp_path / "training")
    weights.write(weights.read(run.checkpoint), tmp_path / "model")
    tables = hpcai.Embeddings({"a": (9, 2)}, comm=alone)
    tables.save(tmp_path / "embeddings")
    rl.ppo(
        rl.Environments("CartPole-v1", 2, alone),
        steps=8,
        rollout=4,
        batch=8,
        run_dir=tmp_path / "agent",
    )
    fields = {
        "model": {"identity", "inputs"},
        "embeddings": {"identity", "embeddings", "ranks"},
        "agent": {"identity", "reinforcement"},
    }
    for kind in ("training", *fields):
        folder = tmp_path / kind
        stored = json.loads(next(folder.rglob("manifest.json")).read_text())
        assert (stored["format"], stored["kind"]) == (10, kind)
        assert kind == "training" or stored["meta"].keys() - {"encoding"} == fields[kind]
        assert ("hidden" in stored["meta"]["identity"]) == (kind in ("training", "model"))
        assert hpcai.load(folder).parameters
        changes.register(Registry(tmp_path / "registry"), kind, str(folder))
        uses = {
            "training": lambda folder=folder: hpcai.fit(
                "softmax", "digits", alone, steps=2, resume=str(folder), run_dir=tmp_path / "x"
            ),
            "embeddings": lambda folder=folder: tables.restore(folder),
            "agent": lambda folder=folder: rl.load(folder, gymnasium.make("CartPole-v1")),
        }
        for use in (use for expected, use in uses.items() if expected != kind):
            with pytest.raises(
                CheckpointError,
                match=r"expected a checkpoint of .* got .* in |has parameters alone",
            ):
                use()
        for option in ("weights", "teacher") if kind in ("agent", "embeddings") else ():
            with pytest.raises(CheckpointError, match=r"got (an agent|tables|embedding tables)"):
                hpcai.fit(
                    "softmax",
                    "digits",
                    alone,
                    steps=1,
                    run_dir=tmp_path / "x",
                    **{option: str(folder)},
                )


def test_a_reader_requests_only_the_runs_that_it_needs_and_neighbors_together(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(image, "RUN_BYTES", 400)
    monkeypatch.setattr(format, "REQUEST_BYTES", 800)
    reader = finding.newest(save(threads.alone(), tmp_path))
    reader.check_headers()
    reads = Reads(monkeypatch)
    into = np.zeros(600, np.uint32)
    slices = [slice(150, 400), slice(500, 601)]
    reader.read_into(into.view(np.float32), "params", 0, slices, offset=100)
    assert reads.bytes == [800, 400, 800]
    assert into[into > 0].tolist() == [*BITS[150:400], *BITS[500:601]]
    assert into[50] == BITS[150]


def test_elements_that_no_shard_has_are_an_error_unless_the_array_is_partial(tmp_path):
    reader = finding.newest(on_nodes("aba", lambda comm: save(comm, tmp_path))[0])
    assert reader.read_full("params", 0).tobytes() == BITS.tobytes()
    assert reader.copies("params", 0) == 0
    into = np.zeros(SIZE + 1, np.float32)
    slices = [slice(0, 1), slice(9, SIZE + 1)]
    reader.fill(into, "params", LAYOUT, slices, partial=True, like=1)
    for read in (
        lambda: reader.read_into(into, "params", 0, slices),
        lambda: reader.fill(into, "params", LAYOUT, slices),
        lambda: reader.fill(into, "params", LAYOUT, slices),
    ):
        with pytest.raises(CheckpointError, match="lack a part of params"):
            read()


def test_a_node_or_a_rank_without_runs_writes_no_file(tmp_path):
    def program(comm):
        runs = [ArrayRun("params", 0, np.zeros(SIZE, np.float32))] if comm.rank == 3 else []
        writer = CheckpointWriter(comm, Retention(LocalStore(tmp_path), 1))
        writer.prepare(runs)
        writer.require_possible(Manifest("embeddings", 1, META, [LAYOUT]), 1)
        assert (writer.memory is None) == (comm.rank in (0, 2))
        return writer.save(Manifest("embeddings", 1, META, [LAYOUT]), runs)

    assert weights.stored_bytes(on_nodes("abab", program)[0]) == 4 * SIZE
    names = {path.name for path in tmp_path.rglob("*")}
    assert names == {naming.name_of(1), "manifest.json", naming.shard(1, 2)}


def test_a_shard_may_be_as_long_as_the_limit_of_file_size(tmp_path, monkeypatch):
    planned = CheckpointWriter(threads.alone(), Retention(LocalStore(tmp_path), 1))
    planned.prepare([ArrayRun("params", 0, BITS.view(np.float32))])

    def require(limit, count):
        monkeypatch.setattr(writer, "resource", mock.Mock(getrlimit=lambda kind: (limit, -1)))
        planned.require_possible(Manifest("embeddings", 1, META, [LAYOUT]), count)

    require(4 * 4096, count=1)
    require(0, count=0)
    for limit in (0, 4 * 4096 - 1):
        with pytest.raises(CheckpointError, match="ulimit -f"):
            require(limit, count=1)


@pytest.mark.parametrize(
    "place, name, words",
    [(writer.local, "buffer", "which is not free"), (LocalStore, "write", "rank 0: no room")],
)
def test_a_lack_of_memory_or_room_is_a_checkpoint_error(tmp_path, monkeypatch, place, name, words):
    monkeypatch.setattr(place, name, mock.Mock(side_effect=OSError("no room")))
    with pytest.raises(CheckpointError, match=words):
        save(threads.alone(), tmp_path)
