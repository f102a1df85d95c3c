"""Runs a release's pages and examples on that release and on this tree, and compares the results.

    python -m tests.support.last_release TREE PACKAGE_FOLDER [NAME ...]

Stored runs show only that old files still open. This shows that old programs still learn the same.
"""

import json
import sys
import tempfile
from pathlib import Path

import numpy as np

from tests.support import pages
from tests.support.examples import RUN

SCORES = {"test_accuracy": 1, "test_r2": 1, "bits_per_byte": -1, "test_loss": -1}
"""A run's score is the first of these that it has. 1 stands for "higher is better"."""

TOLERANCE = 0.02
"""A score may be worse by this much, or by this fraction of a score above 1."""

PRIVATE_TOLERANCE = 0.06
"""The noise of a private run has no seed. Two runs of the manual's example differ by 0.012 (std)."""


def programs_of(tree):
    """Yield the name and the blocks of each page and example of a release."""
    for path in (tree / "README.md", *sorted(tree.glob("docs/**/*.md"))):
        if blocks := [program.block for program in pages.programs(path)]:
            yield str(path.relative_to(tree)), blocks
    for name, (arguments, _) in RUN.items():
        if (tree / f"examples/{name}.py").exists():
            text = "python -c 'print(\"to be or not to be \" * 2000)' > text.txt\n"
            text += f"mpirun -n 2 python examples/{name}.py {' '.join(arguments)}"
            yield f"examples/{name}.py", [pages.Block("shell", text, "", "")]


def results(blocks, tree, package_folder):
    """Run the blocks in a new folder, and return the facts of all that they wrote, by name."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "examples").symlink_to(tree / "examples")
        variables = pages.with_this_python(package_folder) | {"EXAMPLES": str(tree / "examples")}
        facts = {}
        for number, block in enumerate(blocks, 1):
            done = pages.run_block(block, folder, variables)
            facts[f"block {number}: exit code"] = done.returncode
        for path in sorted(folder.rglob("*")):
            for key, value in facts_of(path).items():
                facts[f"{path.relative_to(folder)}: {key}"] = value
        return facts


def facts_of(path):
    """Return the samples, shapes, steps and score that a file tells of."""
    if path.name == "summary.json":
        summary = json.loads(path.read_text())
        score = [key for key in SCORES if summary.get(key) is not None][:1]
        facts = {key: summary.get(key) for key in ("steps", "parameters", *score)}
        facts["private"] = "privacy" in summary
        for manifest in sorted(path.parent.glob("checkpoints/step-*/manifest.json"))[-1:]:
            meta = json.loads(manifest.read_text())["meta"]
            data, inputs = (meta.get(key) or {} for key in ("data", "inputs"))
            facts |= {key: value for key, value in data.items() if key.endswith(" samples")}
            facts |= {key: inputs.get(key) for key in ("shape", "classes", "target_shape")}
        return facts
    if path.suffix == ".npz":
        with np.load(path) as arrays:
            return {name: array.shape for name, array in arrays.items()}
    if path.suffix == ".nc":
        import xarray

        return {name: dict(array.sizes) for name, array in xarray.load_dataset(path).items()}
    if path.suffix == ".csv":
        return {"lines": len(path.read_bytes().splitlines())}
    return {}


def differences(before, now):
    """Yield a line for each fact that is gone or has changed. A score may only get better."""
    for key, old in before.items():
        new = now.get(key)
        file, _, name = key.rpartition(": ")
        sign = SCORES.get(name)
        if sign and new is not None:
            tolerance = PRIVATE_TOLERANCE if before[f"{file}: private"] else TOLERANCE
            has_changed = sign * (old - new) > tolerance * max(1, abs(old))
        else:
            has_changed = old != new
        if has_changed:
            yield f"{key} was {old}, and is {new}"


def main():
    tree, package_folder = (Path(folder).resolve() for folder in sys.argv[1:3])
    chosen = sys.argv[3:]
    failed = False
    for name, blocks in programs_of(tree):
        if chosen and Path(name).stem not in chosen:
            continue
        before, now = (results(blocks, tree, folder) for folder in (package_folder, pages.ROOT))
        lines = [*differences(before, now)]
        for number, block in enumerate(blocks, 1):
            if bool(before[f"block {number}: exit code"]) != (block.mark == "fails"):
                lines.append(f"block {number} does not run as its page says on the release itself")
        print(f"{name}: {len(lines)} of {len(before)} facts differ", *lines, sep="\n  ", flush=True)
        failed = failed or bool(lines)
    sys.exit(failed)


if __name__ == "__main__":
    main()
