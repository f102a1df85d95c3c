"""A version is trained again, as its card says, and the parameters of both are compared."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import finding, naming, weights
from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm.communicator import Communicator
from hpcai.core.text import counted
from hpcai.data.fingerprint import changed
from hpcai.errors import CheckpointError, UsageError
from hpcai.registry.folder import Registry
from hpcai.registry.state import Version
from hpcai.registry.verifying import verified
from hpcai.train import loop
from hpcai.train.options import parser
from hpcai.train.reporting import provenance

ANEW = {"resume": "never", "checkpoint_dir": None, "metrics_file": None, "trace_file": None, "plot": False, "sample_bytes": 0}
"""Options that the new run has whatever the first one had. They do not change parameters."""

MANY = 2**31


class Reproduced(NamedTuple):
    """The version, the SHA-256 of its parameters, that of the new ones, and in words what else differs between both runs."""

    version: Version
    wanted: str
    found: str
    differences: list[str]


def reproduce(registry: Registry, wanted: str, comm: Communicator, run_dir: str = "", others: Sequence[str] = ()) -> Reproduced:
    """Train a version again from its card, on the ranks of `comm`, and compare the parameters. Collective.

    Args:   wanted: NAME/NUMBER, NAME@STAGE or NAME, its newest.
            run_dir: the folder of the new run; "": runs/NAME-NUMBER-again.
            others: options that are to differ from the card's, as NAME=VALUE.
    Raises: UsageError if the card lacks the options, or asks for another number of ranks; and all that training raises.
    Cost:   the training, up to the version's step.
    """
    version, source = verified(registry, wanted, comm=comm)
    card = comm.on_root(lambda: registry.card(version))
    values = comm.on_root(lambda: _options(card, version, comm.size, _given(others)))
    values["run_dir"] = run_dir or f"runs/{version.name}-{version.number}-again"
    options = comm.on_root(lambda: parser.from_values(values))
    loop.fit(options, comm)

    def compare() -> Reproduced:
        again = finding.newest(str(Path(values["run_dir"]) / "checkpoints" / naming.name_of(version.step)))
        return Reproduced(version, _digest(source), _digest(again), _differences(card, again.meta, _given(others)))

    return comm.on_root(compare)


def _given(others: Sequence[str]) -> dict[str, str]:
    if wrong := next((one for one in others if "=" not in one), None):
        raise UsageError(f"options are given as NAME=VALUE, as in seed=1; got {wrong[:99]!r}")
    return {name.strip("-").replace("-", "_"): value for name, _, value in (one.partition("=") for one in others)}


def _options(card: Mapping[str, Any], version: Version, ranks: int, others: Mapping[str, str]) -> dict[str, Any]:
    """Return the options of a run that ends at the version's step, or passes it with the learning rates that it had."""
    known = card["options"]
    if known is None:
        raise UsageError(
            f"{version} does not say with which options it was trained: it was made of another model, or by an older hpcai"
        )
    if card["ranks"] != ranks and known["compress"] != "reproducible":
        raise UsageError(
            f"{version} was trained on {counted(card['ranks'], 'rank')}, and sums in another order give other last bits: start "
            f"this with mpirun -n {card['ranks']}; only runs with --compress reproducible give the same on any number"
        )
    found = {**known, **ANEW, **others}
    if "run_dir" in others:
        raise UsageError("the folder of the new run is given as --run-dir")
    if found["lr_schedule"] == "cosine":  # whose rates depend on the length of the run
        return found | {"checkpoint_steps": version.step, "keep_checkpoints": MANY}
    if wrong := next((name for name in ("steps", "epochs") if name in others), None):
        raise UsageError(f"{wrong} cannot differ: the new run ends at step {version.step:,}, as {version} did")
    return found | {"steps": version.step, "epochs": None}


def _digest(source: CheckpointReader) -> str:
    """Return the SHA-256 of a checkpoint's parameters, one array after another."""
    found = hashlib.sha256()
    for array in weights.arrays_of(source).values():
        found.update(array.reshape(-1).view(np.uint8).data)
    return found.hexdigest()


def _differences(card: Mapping[str, Any], meta: Mapping[str, Any], others: Mapping[str, str]) -> list[str]:
    """Return in words what differs between two runs beside their parameters."""
    told = [f"--{name.replace('_', '-')} {value} (was {json.dumps(card['options'].get(name))})" for name, value in others.items()]
    if card["data"] and meta["data"] and (said := changed(card["data"], meta["data"])):
        told.append(f"the data: {said}")
    for one in card["parents"]:
        now = next((other["digest"] for other in meta["parents"] if other["relation"] == one["relation"]), one["digest"])
        if now != one["digest"]:
            told.append(f"the checkpoint {one['path']}, from which it began")
    here = provenance.surroundings()
    then = {**(card["versions"] or {}), "vector instructions": (card["machine"] or {}).get("lanes")}
    now = {**here["versions"], "vector instructions": here["machine"]["lanes"]}
    told += [f"{name} {now.get(name, 'none')} (was {then[name]})" for name in then if then[name] != now.get(name)]
    if card["code"] and here["code"] != card["code"]:
        code = here["code"] or {"commit": "no commit", "changes": ""}
        told.append(
            f"the code: {code['commit']} (was {card['code']['commit']})"
            if code["commit"] != card["code"]["commit"]
            else "the code: other changes that are not committed"
        )
    return told


def require_same(found: Reproduced) -> str:
    """Return a line about parameters that are the same. Raises: CheckpointError, which names what differs, if they are not."""
    if found.wanted == found.found:
        return f"{found.version} is reproduced: its parameters are the same, SHA-256 {found.found}"
    same = "options, data, code and versions are the same"
    why = f"what differs: {', '.join(found.differences)}" if found.differences else same
    raise CheckpointError(f"{found.version} is not reproduced: its parameters are others; {why}")
