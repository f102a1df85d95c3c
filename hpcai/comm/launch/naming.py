"""Short names for many ranks and many hosts, in reports on a large job."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator, Sequence

from hpcai.common.text import printable

MAX_ENTRIES = 8
"""The number of ranges, or of different host names, after which the rest is only counted."""


def rank_ranges(ranks: Sequence[int]) -> str:
    """Return the ranks, in their order, as ranges.

    >>> rank_ranges([0, 1, 2, 3, 9]), rank_ranges(range(1, 1000, 8))
    ('ranks 0-3, 9', 'ranks 1, 9, ..., 993')
    """
    return f"{'rank' if len(ranks) == 1 else 'ranks'} {ranges(ranks)}"


def ranges(numbers: Sequence[int]) -> str:
    """As `rank_ranges`, without the noun."""
    runs = list(itertools.islice(_runs(numbers), MAX_ENTRIES))
    text = ", ".join(map(_name_run, runs))
    others = len(numbers) - sum(map(len, runs))
    return f"{text} and {others} more" if others else text


def _runs(ranks: Sequence[int]) -> Iterator[Sequence[int]]:
    """Yield runs of 3 or more consecutive ranks, 5 or more evenly spaced ones, or single ranks."""
    start = 0
    while start < len(ranks):
        stop = min(start + 2, len(ranks))
        step = ranks[stop - 1] - ranks[start]
        while stop < len(ranks) and ranks[stop] - ranks[stop - 1] == step:
            stop += 1
        if stop - start < (3 if step == 1 else 5):
            stop = start + 1
        yield ranks[start:stop]
        start = stop


def _name_run(run: Sequence[int]) -> str:
    if len(run) == 1:
        return str(run[0])
    if run[1] - run[0] == 1:
        return f"{run[0]}-{run[-1]}"
    return f"{run[0]}, {run[1]}, ..., {run[-1]}"


def host_list(hosts: Iterable[str], max_entries: int = MAX_ENTRIES) -> str:
    """Return the different hosts in Slurm's notation, which `sbatch --exclude` takes.

    >>> host_list(["n09", "n10", "n11", "n20", "login", "n09"])
    'login,n[09-11,20]'
    """
    names = set(hosts)
    runs = _numbered_runs(names)
    shown = runs[:max_entries]
    parts = []
    for stem, of_stem in itertools.groupby(shown, key=lambda run: run[0]):
        spans = [
            numbers[0] if len(numbers) == 1 else f"{numbers[0]}-{numbers[-1]}"
            for _, numbers in of_stem
        ]
        if spans[0] == "":  # a host without a number
            parts.append(stem)
            del spans[0]
        if len(spans) == 1 and "-" not in spans[0]:
            parts.append(stem + spans[0])
        elif spans:
            parts.append(f"{stem}[{','.join(spans)}]")
    text = printable(",".join(parts))
    others = len(names) - sum(len(numbers) for _, numbers in shown)
    if others:
        text += f" and {others} more"
    return text


def _numbered_runs(names: Iterable[str]) -> list[tuple[str, list[str]]]:
    """Return (stem, consecutive numbers) for names made of a stem and a possibly empty number."""
    split = [re.split(r"([0-9]*)\Z", name, maxsplit=1)[:2] for name in names]
    ordered = sorted((stem, len(number), number) for stem, number in split)
    runs: list[tuple[str, list[str]]] = []
    for stem, _, number in ordered:
        last_stem, last_numbers = runs[-1] if runs else (None, [])
        last = last_numbers[-1] if last_stem == stem else ""
        if last and number == str(int(last) + 1).zfill(len(last)):
            last_numbers.append(number)
        else:
            runs.append((stem, [number]))
    return runs
