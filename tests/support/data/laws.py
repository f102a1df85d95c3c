"""What holds for the samples of every source."""

import numpy as np

import hpcai
from hpcai.comm import threads
from hpcai.data.loading import writing
from tests.data.loading import files


def plain(cell):
    """Return a cell in Python's values, which compare exactly; None for NaN."""
    if isinstance(cell, (np.ndarray, np.generic)):
        cell = cell.tolist()
    if isinstance(cell, dict):
        return {key: plain(value) for key, value in cell.items()}
    if isinstance(cell, (list, tuple)):
        return [plain(element) for element in cell]
    if isinstance(cell, bool):
        return "boolean", cell
    return cell if cell == cell else None


def samples(source, batch=64, ranks=1, **options):
    """Return the cells of all samples by column."""
    by_rank = threads.run(
        ranks, lambda comm: [*hpcai.data.loader(source, batch, comm, shuffle=False, **options)]
    )
    shares = [share for step in zip(*by_rank, strict=True) for share in step]
    return {name: [cell for share in shares for cell in share[name]] for name in shares[0]}


def array_types(columns):
    return {
        name: [(cell.dtype, cell.shape) for cell in cells if isinstance(cell, np.ndarray)]
        for name, cells in columns.items()
    }


def check(source, expected, scratch, **options):
    """Assert these cells by column, in any batch and on any ranks, after a transform that changes
    nothing, and after `shard`.
    """
    first = samples(source, **options)
    results = {
        "one batch": first,
        "single samples": samples(source, 1, cache=False, **options),
        "three ranks": samples(source, 2, 3, **options),
        "identity": samples(source, transform=lambda sample, rng: sample, **options),
        "identity on single samples": samples(
            source, 1, transform=lambda sample, rng: sample, **options
        ),
    }
    for size in (1, 10**6):
        writing.write(
            {"train": files.alone(source, **options).feed},
            scratch / f"{size}",
            size,
            0,
            False,
            0,
            None,
        )
        results[f"shards of {size} bytes"] = samples(scratch / f"{size}", **options)
    for way, columns in results.items():
        for name, cells in expected.items():
            assert plain(columns[name]) == plain(cells), (way, name, repr(columns[name])[:200])
            assert array_types(columns)[name] == array_types(first)[name], (
                way,
                name,
                repr(columns[name])[:200],
            )
