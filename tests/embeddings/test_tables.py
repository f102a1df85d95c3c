"""Sharded tables against whole tables in plain numpy, the bytes that travel, checkpoints, and wrong
calls.
"""

import numpy as np
import pytest

import hpcai
from hpcai import Embeddings, optim
from hpcai.checkpoint import shards
from hpcai.checkpoint.local import LocalStore
from hpcai.comm import threads
from hpcai.comm.calls import message
from hpcai.errors import CheckpointError, NonFiniteError, UsageError
from tests.support.checkpoint.listing import list_checkpoints

SHAPES = {"user": (101, 3), "item": (37, 5), "tiny": (2, 1)}
LR = 0.05


def batch(step):
    """Return the ids of a step: with repeats, in bags of two, and in some steps fewer than there
    are ranks.
    """
    rng = np.random.default_rng(step)
    size = int(rng.choice([0, 1, 3, 40]))
    return {
        name: (rng.random((size, 2)) ** 2 * rows).astype(int)
        for name, (rows, _) in SHAPES.items()
        if step % 4 or name != "item"
    }


def gradient(rows, ids):
    return rows * rows - 0.1 * (ids[..., None] % 7) + 0.25


def whole(tables):
    return tables.lookup({name: np.arange(rows) for name, (rows, _) in SHAPES.items()})


def new_tables(comm, **options):
    return Embeddings(
        SHAPES,
        **{"optimizer": optim.adam(), "std": 0.3, "seed": 5, "dtype": np.float64, "comm": comm}
        | options,
    )


def train(comm, tables, steps):
    for step in range(tables.steps, steps):
        ids = {name: array[comm.chunk(len(array))] for name, array in batch(step).items()}
        ids = {name: array for name, array in ids.items() if len(array)}
        tables.update(
            ids, {name: gradient(rows, ids[name]) for name, rows in tables.lookup(ids).items()}, LR
        )
    return whole(tables)


def plain_adam(steps):
    """Return whole tables after Adam on the touched rows."""
    tables = whole(new_tables(threads.alone()))
    mean, square = ({name: np.zeros(shape) for name, shape in SHAPES.items()} for _ in range(2))
    for step in range(steps):
        for name, ids in batch(step).items():
            total = np.zeros(SHAPES[name])
            touched = np.unique(ids)
            np.add.at(total, ids, gradient(tables[name][ids], ids))
            m = mean[name][touched] = 0.9 * mean[name][touched] + 0.1 * total[touched]
            v = square[name][touched] = 0.999 * square[name][touched] + 0.001 * total[touched] ** 2
            tables[name][touched] -= (
                LR * m / (1 - 0.9 ** (step + 1)) / (np.sqrt(v / (1 - 0.999 ** (step + 1))) + 1e-8)
            )
    return tables


def distance(first, second):
    return max(np.abs(first[name] - second[name]).max() for name in SHAPES)


@pytest.mark.parametrize("ranks", [1, 2, 3, 4, 5, 8])
def test_tables_on_any_ranks_equal_whole_tables(ranks):
    expected = plain_adam(20)
    assert distance(expected, plain_adam(0)) > 0.1
    for tables in threads.run(ranks, lambda comm: train(comm, new_tables(comm), 20)):
        assert distance(tables, expected) < 1e-10


def train_in_run(comm, folder, steps, **options):
    with hpcai.Run(folder, comm, resume="auto", quiet=True) as run:
        tables = run.track(tables=new_tables(comm, reproducible=True, **options))
        assert tables.steps == run.step
        for step in run.steps(steps):
            train(comm, tables, step + 1)
    return whole(tables)


@pytest.mark.smoke
def test_tracked_tables_resume_on_other_ranks_with_the_same_bits(tmp_path):
    for ranks, steps in ((2, 4), (3, 8), (1, 12), (4, 16)):
        tables = threads.run(ranks, train_in_run, tmp_path / "many", steps)[0]
    assert distance(tables, plain_adam(16)) < 1e-10
    assert distance(tables, train_in_run(threads.alone(), tmp_path / "one", 16)) == 0


def test_tracked_tables_refuse_other_settings_and_other_ranks(tmp_path):
    threads.run(2, train_in_run, tmp_path, 2)
    for options, text in (
        ({"optimizer": optim.adamw()}, "optimizer: expected adamw"),
        ({"dtype": np.float32}, "float32"),
    ):
        with pytest.raises(CheckpointError, match=text):
            threads.run(2, lambda comm, options=options: train_in_run(comm, tmp_path, 4, **options))

    def program(comm):
        with (
            hpcai.Run(None, comm) as run,
            pytest.raises(UsageError, match="tables: expected state of the run's ranks"),
        ):
            run.track(tables=new_tables(comm.split(comm.rank)))

    threads.run(2, program)


def test_a_state_dict_of_other_rows_changes_nothing():
    tables = new_tables(threads.alone())
    of_half = threads.run(2, lambda comm: new_tables(comm, seed=1).state_dict())[0]
    with pytest.raises(
        CheckpointError, match=r"rows of item: expected float64 \(37, 5\) .* got float64 \(1., 5\)"
    ):
        tables.load_state_dict(of_half)
    assert distance(whole(tables), plain_adam(0)) == 0


@pytest.mark.mpi
def test_mpi_ranks_train_save_and_restore(comm, tmp_path):
    folder = comm.on_root(lambda: tmp_path)
    tables = new_tables(comm)
    train(comm, tables, 100)
    tables.save(folder)
    tables = new_tables(comm.mpi, seed=9)
    assert tables.restore(folder) == {}
    assert distance(train(comm, tables, 200), plain_adam(200)) < 1e-10


@pytest.mark.parametrize("ranks", [2, 3, 7])
def test_reproducible_tables_have_the_same_bits_in_f32(ranks, monkeypatch):
    monkeypatch.setattr(message, "MESSAGE_BYTES", 256)

    def program(comm):
        return train(comm, new_tables(comm, dtype="float32", reproducible=True), 12)

    assert distance(threads.run(ranks, program)[-1], program(threads.alone())) == 0


def test_pytorch_trains_the_same_rows_with_sparse_adam():
    torch = pytest.importorskip("torch")
    tables = new_tables(threads.alone(), optimizer=optim.adam(eps=1e-30))
    theirs = torch.nn.Embedding.from_pretrained(
        torch.from_numpy(whole(tables)["user"]), freeze=False, sparse=True
    )
    optimizer = torch.optim.SparseAdam(theirs.parameters(), LR, eps=1e-30)
    for step in range(10):
        ids = torch.from_numpy(np.random.default_rng(step).integers(101, size=(30, 2)))
        rows = torch.from_numpy(tables.lookup({"user": ids})["user"]).requires_grad_()
        optimizer.zero_grad()
        for values in (rows, theirs(ids)):
            values.sum(1).sin().mean().backward()
        optimizer.step()
        tables.update({"user": ids}, {"user": rows.grad}, LR)
    assert np.abs(whole(tables)["user"] - theirs.weight.detach().numpy()).max() < 1e-10


def test_initial_values_depend_on_seed_and_name_but_not_on_ranks():
    def program(comm, seed=0):
        tables = Embeddings(
            {"a": (20_001, 7), "b": (20_001, 7)}, std={"a": 2, "b": 1}, seed=seed, comm=comm
        )
        return np.stack([tables.shard(name)[1] for name in "ab"])

    a, b = values = program(threads.alone())
    assert np.array_equal(np.concatenate(threads.run(3, program), 1), values)
    assert (a.std(), b.std(), (a * b).mean()) == pytest.approx((2, 1, 0), abs=0.03)
    assert len(np.unique(a, axis=0)) == len(a)
    assert not np.array_equal(program(threads.alone(), 1), values)


def test_only_distinct_rows_of_other_ranks_travel(monkeypatch):
    sent = []
    send = message.send_bare
    monkeypatch.setattr(
        message, "send_bare", lambda comm, x, *more: sent.append(x.nbytes) or send(comm, x, *more)
    )

    def program(comm):
        tables = Embeddings({"a": (100_000, 16)}, comm=comm)
        ids = {"a": [5, 5, 6, 99_999] * 50}
        tables.update(ids, tables.lookup(ids), LR)

    threads.run(2, program)
    assert sum(sent) == 2 * 3 * (8 + 16 * 4)


@pytest.mark.smoke
@pytest.mark.parametrize("ranks", [(1, 3, 2), (4, 1, 5), (3, 3, 8)], ids=str)
def test_a_run_resumes_on_other_ranks(ranks, tmp_path, monkeypatch):
    monkeypatch.setattr(shards, "MAX_RUN_BYTES", 512)

    def program(comm, steps):
        tables = new_tables(comm, seed=5 if steps == 4 else 6)
        dense = {"w": np.zeros((2, 3)).T, "scalar": np.zeros(())}
        assert tables.restore(tmp_path, dense) == (
            None if steps == 4 else {"position": [steps - 4]}
        )
        assert np.array_equal(dense["w"], np.arange(6).reshape(3, 2) * (steps - 4))
        assert dense["scalar"] == steps - 4
        result = train(comm, tables, steps)
        tables.save(
            tmp_path,
            {"position": [steps]},
            {"scalar": np.array(float(steps)), "w": np.arange(6.0).reshape(3, 2) * steps},
        )
        return result

    for size, steps in zip(ranks, (4, 8, 12), strict=True):
        result = threads.run(size, program, steps)[0]
    assert distance(result, plain_adam(12)) < 1e-10
    older, newest = list_checkpoints(tmp_path / "checkpoints")
    assert (older.name, newest.name) == ("step-000000008", "step-000000012")
    assert distance(hpcai.load(tmp_path).parameters, result) == 0


def save_steps(comm, folder, *steps):
    tables = new_tables(comm)
    for step in steps:
        train(comm, tables, step)
        tables.save(folder)


def restored_step(comm, folder):
    tables = new_tables(comm)
    tables.restore(folder)
    assert distance(whole(tables), plain_adam(tables.steps)) < 1e-10
    return tables.steps


def test_ranks_without_rows_save_and_restore(tmp_path):
    def program(comm):
        tables = Embeddings({"a": (1, 2)}, std=0, comm=comm)
        tables.restore(tmp_path)
        tables.update({"a": 0}, {"a": [-1, -2]}, 1)
        tables.save(tmp_path)
        return tables.lookup({"a": 0})["a"].tolist()

    assert [threads.run(ranks, program)[0] for ranks in (3, 4)] == [[3, 6], [7, 14]]


def test_damage_that_one_rank_sees_makes_all_take_the_older_checkpoint(
    tmp_path, capsys, monkeypatch
):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    threads.run(2, save_steps, tmp_path, 3, 6)
    for path, expected in zip(
        list_checkpoints(tmp_path / "checkpoints")[::-1], (3, None), strict=True
    ):
        shard = path / "shard-00001-of-00002.safetensors"
        shard.write_bytes(shard.read_bytes()[:-1] + b"\x55")
        if expected:
            assert threads.run(3, restored_step, tmp_path) == [3] * 3
            assert capsys.readouterr().err.count("it is skipped") == 1
    with pytest.raises(CheckpointError, match="differs from its checksum"):
        threads.run(3, restored_step, tmp_path)


def test_a_new_run_sets_the_checkpoints_of_an_earlier_run_aside(tmp_path):
    threads.run(2, save_steps, tmp_path, 5, 6)
    threads.run(2, save_steps, tmp_path, 2, 2)
    assert restored_step(threads.alone(), tmp_path) == 2
    assert len(list_checkpoints(tmp_path / "checkpoints/previous-1")) == 2


def test_a_full_disk_on_one_rank_is_an_error_on_all_and_keeps_the_last_checkpoint(
    tmp_path, monkeypatch
):
    def write(store, name, file, content, plain=LocalStore.write):
        if name.endswith("4") and file.startswith("shard-00001"):
            raise OSError(28, "No space left on device")
        plain(store, name, file, content)

    def program(comm):
        with pytest.raises(CheckpointError, match=r"rank 1: .*No space"):
            save_steps(comm, tmp_path, 2, 4)

    monkeypatch.setattr(LocalStore, "write", write)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    threads.run(3, program)
    assert restored_step(threads.alone(), tmp_path) == 2


def test_other_tables_and_other_commands_refuse_the_checkpoint(tmp_path):
    save_steps(comm := threads.alone(), tmp_path, 1)
    for tables, text in (
        (new_tables(comm, dtype=np.float32), "dtype f32, got f64"),
        (new_tables(comm, optimizer=optim.sgd()), "optimizer sgd, got adam"),
        (
            Embeddings(SHAPES | {"user": (3, 101)}, optim.adam(), dtype=float, comm=comm),
            r"user \(3, 101\), got user \(101, 3\)",
        ),
    ):
        with pytest.raises(CheckpointError, match=text):
            tables.restore(tmp_path)
    with pytest.raises(CheckpointError, match=r"array w \(2,\), got"):
        new_tables(comm).restore(tmp_path, {"w": np.zeros(2)})
    with pytest.raises(CheckpointError, match="got embedding tables"):
        hpcai.predictions(tmp_path, np.zeros((1, 3)), comm=comm)


ONE = {"user": [1]}
WRONG_CALLS = {
    "from 0 to 100, got 101 on rank 1": lambda tables: tables.lookup({"user": [0, 101]}),
    "got -1": lambda tables: tables.update({"user": [-1]}, {"user": np.ones((1, 3))}, LR),
    "integers, got float64": lambda tables: tables.lookup({"user": [1.0]}),
    "integers, got bool": lambda tables: tables.lookup({"user": [True]}),
    "integers, got list": lambda tables: tables.lookup({"user": [[1], [1, 2]]}),
    "is user": lambda tables: tables.lookup({"users": [1]}),
    "expected a dict": lambda tables: tables.lookup([1]),
    "the keys of ids": lambda tables: tables.update(ONE, {}, LR),
    r"shape \(1, 3\), got \(3, 1\)": lambda tables: tables.update(
        ONE, {"user": np.ones((3, 1))}, LR
    ),
    "NaN or infinity in step 1": lambda tables: tables.update(ONE, {"user": [[0, np.nan, 0]]}, LR),
    "lr: expected a number": lambda tables: tables.update({}, {}, -1),
    "lr=0.05 on rank 0 and update with lr=0.5 on rank 1": lambda tables: tables.update({}, {}, 0.5),
    "and lookup on rank 1": lambda tables: tables.lookup(ONE),
}


@pytest.mark.parametrize("text", WRONG_CALLS)
def test_a_wrong_call_on_one_rank_is_an_error_on_all_and_changes_nothing(text):
    def program(comm):
        tables = new_tables(comm)
        with pytest.raises((UsageError, NonFiniteError), match=text):
            WRONG_CALLS[text](tables) if comm.rank == 1 else tables.update(
                ONE, {"user": np.ones((1, 3))}, LR
            )
        return train(comm, tables, 3)

    assert distance(threads.run(3, program)[0], plain_adam(3)) < 1e-10


WRONG_SETTINGS = {
    "shapes: expected a dict": lambda comm, _: Embeddings((3, 4), comm=comm),
    r"with \(rows, columns\)": lambda comm, _: Embeddings({"a": 3}, comm=comm),
    "rows of a: expected": lambda comm, _: Embeddings({"a": (1e3, 4)}, comm=comm),
    "fit into a node's": lambda comm, _: Embeddings({"a": (2**40, 2**16)}, comm=comm),
    "seed: expected the same on all ranks": lambda comm, _: new_tables(comm, seed=comm.rank),
    "std: expected": lambda comm, _: new_tables(comm, std={"user": 1}),
    "dtype: expected": lambda comm, _: new_tables(comm, dtype=np.float16),
    "optimizer: expected": lambda comm, _: new_tables(comm, optimizer="adam"),
    "got lamb": lambda comm, _: new_tables(comm, optimizer=optim.adam()._replace(name="lamb")),
    "JSON values": lambda comm, folder: new_tables(comm).save(folder, {"a": np.zeros(2)}),
    "of float64, got float32": lambda comm, folder: new_tables(comm).save(
        folder, dense={"w": np.zeros(2, np.float32)}
    ),
    "that no table has": lambda comm, folder: new_tables(comm).save(
        folder, dense={"user": np.zeros(2)}
    ),
    "the folder above": lambda comm, folder: new_tables(comm).restore(
        folder / "checkpoints/step-000000001"
    ),
    "dense: expected the same on all ranks": lambda comm, folder: new_tables(comm).save(
        folder, dense={"w": np.zeros(comm.rank)}
    ),
}


@pytest.mark.parametrize("text", WRONG_SETTINGS)
def test_wrong_settings_are_errors_on_all_ranks(text, tmp_path):
    def program(comm):
        with pytest.raises(UsageError, match=text):
            WRONG_SETTINGS[text](comm, tmp_path)

    threads.run(2, program)
    assert not list(tmp_path.iterdir())


def test_wrong_folders_dense_arrays_and_dtypes_are_named(tmp_path):
    tables = new_tables(threads.alone())
    for run_dir in ("", None):
        with pytest.raises(UsageError, match="run_dir: expected a folder or a URL"):
            tables.save(run_dir)
    with pytest.raises(UsageError, match="dense: expected a dict of numpy arrays, got list"):
        tables.restore(tmp_path, [np.zeros(2)])
    with pytest.raises(UsageError, match="dtype: expected numpy's float32 or float64, got 'wide'"):
        new_tables(threads.alone(), dtype="wide")


def test_the_deepest_info_that_is_saved_can_be_restored(tmp_path):
    info = {}
    for _ in range(30):
        info = {"inner": info}
    tables = new_tables(threads.alone())
    tables.save(tmp_path, info)
    assert new_tables(threads.alone()).restore(tmp_path) == info
    with pytest.raises(UsageError, match="info: expected a dict of fewer than 32 levels"):
        tables.save(tmp_path, {"inner": info})


def test_a_folder_below_a_file_is_an_error_on_all_ranks(tmp_path):
    def program(comm):
        with pytest.raises(CheckpointError, match="checkpoints cannot be written to"):
            new_tables(comm).save(tmp_path / "file" / "run")

    (tmp_path / "file").touch()
    threads.run(2, program)
