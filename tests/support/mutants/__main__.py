"""Plant a seeded sample of faults, one at a time, and count those that tests catch (make mutants).

The tests first run once with probes, which also gives their branch coverage. Each fault then meets
the cases that execute its line. Faults that `known.py` explains are not drawn.
"""

from __future__ import annotations

import argparse
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support import owned
from tests.support.mutants import known, selection
from tests.support.mutants.operators import Fault, faults
from tests.support.mutants.probes import Probes
from tests.support.mutants.trial import ROOT, catcher, copied

CORE = [f"hpcai/{name}" for name in ("comm", "compress", "reduce", "run", "checkpoint")]


def main() -> int:
    """Run the sample; 0 if enough were caught."""
    options = _options()
    sample = _sample(options)
    folder = owned.folder("mutants")
    free = [copied(folder / str(i)) for i in range(options.workers)]
    probes = Probes(free[0])
    records = options.records or folder / "records"
    if not records.exists():
        selection.record(free[0], probes, options.tests, records)
    cases = selection.read(records)
    (ROOT / "build/unreached.txt").write_text("\n".join(selection.unreached(cases, probes)))
    shares = selection.branch_coverage(cases, probes)
    print("Branches:", ", ".join(f"{name} {share:.1%}" for name, share in shares.items()))

    def is_caught(fault: Fault) -> bool:
        began = time.monotonic()
        executing = selection.executing(cases, probes, fault.file, fault.line)
        copy = free.pop()
        name = catcher(fault, copy, executing, options.budget)
        free.append(copy)
        verdict = f"caught by {name}" if name else f"NOT CAUGHT; {len(executing)} cases execute it"
        print(f"{fault}\n    {verdict} ({time.monotonic() - began:.0f} s)", flush=True)
        return bool(name)

    with ThreadPoolExecutor(options.workers) as pool:
        caught = sum(pool.map(is_caught, sample))
    print(f"{caught} of {len(sample)} faults caught, seed {options.seed}")
    return int(100 * caught < options.at_least * len(sample))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.support.mutants", description=__doc__)
    add = parser.add_argument
    add("paths", nargs="*", default=CORE, help="the files and folders that get faults")
    add("--sample", type=int, default=60, help="how many faults")
    add("--seed", type=int, default=0)
    add("--only", default="", help="only faults whose text contains this")
    add("--workers", type=int, default=1)
    stages = "make -i test structure ci-mpi ci-open-mpi promise-test"
    add("--tests", default=stages, help="the shell command that runs the tests")
    add("--records", type=Path, help="keep that run in this folder, or reuse it for the same code")
    add("--budget", type=float, default=100, help="seconds of tests for each fault")
    add("--at-least", type=float, default=90, help="per cent that the tests must catch")
    return parser.parse_args()


def _sample(options: argparse.Namespace) -> list[Fault]:
    candidates = []
    for name in options.paths:
        path = ROOT / name
        for file in sorted(path.rglob("*.py")) if path.is_dir() else [path]:
            candidates += faults(ROOT, str(file.relative_to(ROOT)))
    wanted = [fault for fault in candidates if options.only in str(fault)]
    unexplained = [fault for fault in wanted if not known.reason(fault)]
    return sorted(unexplained, key=lambda fault: fault.draw(options.seed))[: options.sample]


if __name__ == "__main__":
    sys.exit(main())
