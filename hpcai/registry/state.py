"""The state of a registry, which its history makes: models, their versions, and the stages these are in.

Each action has a function that adds an entry to the state, and one that decides, by the state, what the next entry says. The
second refuses what is not possible; so an entry of the history never is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from hpcai.core.text import counted, did_you_mean
from hpcai.errors import UsageError

STAGES = ("candidate", "staging", "production", "archived")
ALONE = ("staging", "production")
"""Stages that one version of a model has at a time. When another version comes, the earlier one is archived."""

GATES = ("evaluation", "signature", "export")
"""What a version can have shown: that it was evaluated on test data, that a key signed it, and that an export of it answers as it
does itself.
"""

REQUIRED = {"staging": ("evaluation",), "production": ("evaluation", "signature")}
"""The gates before each stage, unless the registry's own rules say otherwise."""


@dataclass
class Version:
    """A version of a model.

    folder: the name of the folder that has its files. digest: of the list of its pieces (see pieces.py). files: size and SHA-256
    of each file by name. passed: its gates. signed: the fingerprint of the key. entry: the number of the entry that made it.
    """

    name: str
    number: int
    folder: str
    digest: str
    files: dict[str, list[Any]]
    step: int
    figures: dict[str, Any]
    signed: str
    passed: list[str]
    by: str
    time: str
    entry: int
    stage: str = "candidate"
    removed: bool = False

    def __str__(self) -> str:
        return f"{self.name}/{self.number}"


@dataclass
class RegisteredModel:
    """The versions of a name, first to last, and those that were in production before the present one."""

    versions: list[Version] = field(default_factory=list)
    before: list[int] = field(default_factory=list)

    def at(self, stage: str) -> Version | None:
        """Return the newest version in a stage; None if there is none."""
        return next((one for one in reversed(self.versions) if one.stage == stage and not one.removed), None)

    @property
    def fallback(self) -> Version | None:
        """The version to which a rollback returns; None if there is none."""
        before = (self.versions[number - 1] for number in reversed(self.before))
        return next((one for one in before if not one.removed and one.stage != "production"), None)


@dataclass
class State:
    """Models by name, the gates required before each stage, and the folders that were given up."""

    models: dict[str, RegisteredModel] = field(default_factory=dict)
    required: dict[str, Sequence[str]] = field(default_factory=lambda: dict(REQUIRED))
    given_up: set[str] = field(default_factory=set)

    def live(self) -> Iterable[Version]:
        """Return the versions that have files."""
        return (one for model in self.models.values() for one in model.versions if not one.removed)

    def find(self, wanted: str) -> Version:
        """Return the version that NAME/NUMBER, NAME@STAGE or NAME, its newest, means. Raises: UsageError."""
        name, slash, number = wanted.partition("/")
        name, at, stage = (name, "", "") if slash else name.partition("@")
        model = self.model(name)
        if at and stage not in STAGES:
            raise UsageError(
                f"{wanted}: there is no stage {stage!r}{did_you_mean(stage, STAGES)}; stages are {', '.join(STAGES)}"
            )
        if at and (found := model.at(stage)) is None:
            raise UsageError(f"{name} has no version in {stage}; versions are {_listed(model)}")
        if at:
            assert found is not None
            return found
        if not slash:
            return next((one for one in reversed(model.versions) if not one.removed), model.versions[-1])
        if not number.isdecimal() or len(number) > 15 or not 1 <= int(number) <= len(model.versions):
            raise UsageError(f"{name} has no version {number[:99]!r}; versions are {_listed(model)}")
        return model.versions[int(number) - 1]

    def model(self, name: str) -> RegisteredModel:
        """Return the model of that name. Raises: UsageError."""
        if name not in self.models:
            there = f"there are {', '.join(sorted(self.models)[:9])}" if self.models else "the registry is empty"
            raise UsageError(f"there is no model {name!r}{did_you_mean(name, self.models)}; {there}")
        return self.models[name]


def _listed(model: RegisteredModel) -> str:
    said = [f"{one.number} ({'removed' if one.removed else one.stage})" for one in model.versions[-5:]]
    more = f"{counted(len(model.versions) - 5, 'earlier version')}, " if len(model.versions) > 5 else ""
    return more + ", ".join(said)


def apply(state: State, number: int, fields: dict[str, Any]) -> None:
    """Add an entry to the state. Raises: LookupError, TypeError or ValueError for an entry that no writer of ours made."""
    _APPLIED[fields["action"]](state, number, fields)


def _register(state: State, number: int, said: dict[str, Any]) -> None:
    model = state.models.setdefault(said["name"], RegisteredModel())
    if said["version"] != len(model.versions) + 1 or said["folder"] in state.given_up:
        raise ValueError
    known = {key: said[key] for key in ("name", "folder", "digest", "files", "step", "figures", "signed", "by", "time")}
    model.versions.append(Version(number=said["version"], passed=list(said["passed"]), entry=number, **known))


def _promote(state: State, number: int, said: dict[str, Any]) -> None:
    model = state.models[said["name"]]
    version, stage = model.versions[said["version"] - 1], said["stage"]
    for one in (version, model.at(stage) if stage in ALONE else None):
        if one is not None:
            if one.stage == "production":
                model.before.append(one.number)
            one.stage = "archived"
    version.stage = stage


def _rollback(state: State, number: int, said: dict[str, Any]) -> None:
    model = state.models[said["name"]]
    if (now := model.at("production")) is not None:
        now.stage = "archived"
    while model.before.pop() != said["version"]:
        pass
    model.versions[said["version"] - 1].stage = "production"


def _pass(state: State, number: int, said: dict[str, Any]) -> None:
    version = state.models[said["name"]].versions[said["version"] - 1]
    version.passed = [*version.passed, said["gate"]]


def _require(state: State, number: int, said: dict[str, Any]) -> None:
    state.required[said["stage"]] = tuple(said["gates"])


def _collect(state: State, number: int, said: dict[str, Any]) -> None:
    state.given_up |= set(said["folders"])
    for name, version in said["versions"]:
        state.models[name].versions[version - 1].removed = True


def _serve(state: State, number: int, said: dict[str, Any]) -> None:
    """A server that loads a version changes nothing."""


_APPLIED: dict[str, Callable[[State, int, dict[str, Any]], None]] = {
    "register": _register,
    "promote": _promote,
    "rollback": _rollback,
    "pass": _pass,
    "require": _require,
    "collect": _collect,
    "serve": _serve,
}
