"""The state of a registry, computed from its history: models, their versions, and the versions'
stages.

Each action has a function here that applies its entry to the state, and a function in changes.py
that builds the entry. The latter rejects impossible changes, so every entry of the history can be
applied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from hpcai.core.text import counted, did_you_mean
from hpcai.errors import UsageError
from hpcai.registry.policy import Policy

STAGES = ("candidate", "staging", "production", "archived")
EXCLUSIVE_STAGES = ("staging", "production")
"""Stages that only one version of a model holds at a time.

Promoting a version archives the previous holder.
"""

GATES = ("evaluation", "signature", "export")
"""The checks that a version can pass: it was evaluated on test data, a key signed it, or an export
gives the same answers.
"""

REQUIRED = {"staging": ("evaluation",), "production": ("evaluation", "signature")}
"""The gates that each stage requires until `require` changes them."""


@dataclass
class Version:
    """A version of a model.

    folder: the name of the folder with its files. digest: the SHA-256 of its pieces.json. files:
    size and SHA-256 of each file by name. figures: its evaluation metrics. passed: the gates that
    it has passed. signed: the fingerprint of the signing key.
    by: who registered it: under a policy the user who signed the entry, else LOGIN@HOST as the
    writer stated it.
    entry: the number of the entry that registered it.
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
    """A model's versions, oldest first, and in `before` the numbers of its former production
    versions.
    """

    versions: list[Version] = field(default_factory=list)
    before: list[int] = field(default_factory=list)

    def at(self, stage: str) -> Version | None:
        """Return the newest version in a stage; None if there is none."""
        return next(
            (
                version
                for version in reversed(self.versions)
                if version.stage == stage and not version.removed
            ),
            None,
        )

    @property
    def fallback(self) -> Version | None:
        """The version to which a rollback returns; None if there is none."""
        before = (self.versions[number - 1] for number in reversed(self.before))
        return next(
            (
                version
                for version in before
                if not version.removed and version.stage != "production"
            ),
            None,
        )


@dataclass
class State:
    """Models by name, the gates that each stage requires, the folders that `collect` has given up,
    and the policy, if any.
    """

    models: dict[str, RegisteredModel] = field(default_factory=dict)
    required: dict[str, Sequence[str]] = field(default_factory=lambda: dict(REQUIRED))
    given_up: set[str] = field(default_factory=set)
    policy: Policy | None = None

    def live(self) -> Iterable[Version]:
        """Return the versions that have files."""
        return (
            version
            for model in self.models.values()
            for version in model.versions
            if not version.removed
        )

    def find(self, wanted: str) -> Version:
        """Return the version for NAME/NUMBER, NAME@STAGE, or NAME (the newest).

        Raises: UsageError.
        """
        name, slash, number = wanted.partition("/")
        name, at, stage = (name, "", "") if slash else name.partition("@")
        model = self.model(name)
        if at and stage not in STAGES:
            raise UsageError(
                f"{wanted}: there is no stage {stage!r}{did_you_mean(stage, STAGES)}; stages are "
                f"{', '.join(STAGES)}"
            )
        if at and (staged := model.at(stage)) is None:
            raise UsageError(
                f"{name} has no version in {stage}; versions are {_version_list(model)}"
            )
        if at:
            assert staged is not None
            return staged
        if not slash:
            return next(
                (version for version in reversed(model.versions) if not version.removed),
                model.versions[-1],
            )
        if (
            not number.isdecimal()
            or len(number) > 15
            or not 1 <= int(number) <= len(model.versions)
        ):
            raise UsageError(
                f"{name} has no version {number[:99]!r}; versions are {_version_list(model)}"
            )
        return model.versions[int(number) - 1]

    def model(self, name: str) -> RegisteredModel:
        """Return the model of that name. Raises: UsageError."""
        if name not in self.models:
            hint = (
                f"there are {', '.join(sorted(self.models)[:9])}"
                if self.models
                else "the registry is empty"
            )
            raise UsageError(f"there is no model {name!r}{did_you_mean(name, self.models)}; {hint}")
        return self.models[name]


def _version_list(model: RegisteredModel) -> str:
    latest = [
        f"{version.number} ({'removed' if version.removed else version.stage})"
        for version in model.versions[-5:]
    ]
    more = (
        f"{counted(len(model.versions) - 5, 'earlier version')}, "
        if len(model.versions) > 5
        else ""
    )
    return more + ", ".join(latest)


def apply(state: State, number: int, fields: dict[str, Any]) -> None:
    """Apply an entry to the state.

    Raises: LookupError, TypeError or ValueError for an entry that hpcai did not write.
    """
    _ACTIONS[fields["action"]](state, number, fields)


def _register(state: State, number: int, fields: dict[str, Any]) -> None:
    model = state.models.setdefault(fields["name"], RegisteredModel())
    if fields["version"] != len(model.versions) + 1 or fields["folder"] in state.given_up:
        raise ValueError
    copied = {
        key: fields[key]
        for key in ("name", "folder", "digest", "files", "step", "figures", "signed", "by", "time")
    }
    if state.policy is not None:
        copied["by"] = fields["user"]
    model.versions.append(
        Version(number=fields["version"], passed=list(fields["passed"]), entry=number, **copied)
    )


def _promote(state: State, number: int, fields: dict[str, Any]) -> None:
    model = state.models[fields["name"]]
    version = model.versions[fields["version"] - 1]
    stage = fields["stage"]
    for leaving in (version, model.at(stage) if stage in EXCLUSIVE_STAGES else None):
        if leaving is not None:
            if leaving.stage == "production":
                model.before.append(leaving.number)
            leaving.stage = "archived"
    version.stage = stage


def _rollback(state: State, number: int, fields: dict[str, Any]) -> None:
    model = state.models[fields["name"]]
    if (current := model.at("production")) is not None:
        current.stage = "archived"
    while model.before.pop() != fields["version"]:
        pass
    model.versions[fields["version"] - 1].stage = "production"


def _pass(state: State, number: int, fields: dict[str, Any]) -> None:
    version = state.models[fields["name"]].versions[fields["version"] - 1]
    version.passed = [*version.passed, fields["gate"]]


def _require(state: State, number: int, fields: dict[str, Any]) -> None:
    state.required[fields["stage"]] = tuple(fields["gates"])


def _collect(state: State, number: int, fields: dict[str, Any]) -> None:
    state.given_up |= set(fields["folders"])
    for name, version in fields["versions"]:
        state.models[name].versions[version - 1].removed = True


def _serve(state: State, number: int, fields: dict[str, Any]) -> None:
    """A server that loads a version changes nothing, nor does the record of a decision."""


def _policy(state: State, number: int, fields: dict[str, Any]) -> None:
    state.policy = Policy(fields["users"])


_ACTIONS: dict[str, Callable[[State, int, dict[str, Any]], None]] = {
    "register": _register,
    "promote": _promote,
    "rollback": _rollback,
    "pass": _pass,
    "require": _require,
    "collect": _collect,
    "serve": _serve,
    "access": _serve,
    "requests": _serve,
    "policy": _policy,
}
