"""Writes files atomically, keeps their permissions, and keeps outputs from replacing inputs."""

from __future__ import annotations

import contextlib
import errno
import glob
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from hpcai.errors import UsageError

Named = tuple[str, str | Path | None]
"""An option, for messages, and the path of one of its files; None if it is not given."""

ACLS = ("system.posix_acl_access", "system.posix_acl_default", "system.nfs4_acl")
"""The extended attributes in which Linux keeps access control lists."""

MARK_BYTES = 4096
"""`require_own` looks for the mark in so many bytes at a file's start."""


def cache_folder() -> Path:
    """Return $HPCAI_CACHE, else $XDG_CACHE_HOME/hpcai, else ~/.cache/hpcai."""
    base = os.environ.get("HPCAI_CACHE")
    if not base:
        base = os.path.join(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "hpcai")
    return Path(os.path.expanduser(base))


def require_distinct(outputs: Iterable[Named], inputs: Iterable[Named] = ()) -> None:
    """Raise UsageError if an output is an input or another output, also through a link.

    The program's own code and the job's key are inputs of every command.
    """
    written: dict[object, Named] = {}

    def require_unwritten(option: str, identity: object) -> None:
        if identity in written:
            output, name = written[identity]
            raise UsageError(f"{output} {name} is the file of {option}; give another name")

    may_be_module = False
    for option, path in outputs:
        if path and os.path.realpath(path) != os.devnull:
            require_unwritten(option, _identity(path))
            written[_identity(path)] = option, path
            has_hard_links = os.path.isfile(path) and os.stat(path).st_nlink > 1
            may_be_module |= has_hard_links or os.path.realpath(path).endswith(".py")
    if not written:
        return
    # Only then, since a look at thousands of modules would load a shared file system.
    modules = [*sys.modules.values()] if may_be_module else [sys.modules.get("__main__")]
    code = [("the program", getattr(module, "__dict__", {}).get("__file__")) for module in modules]
    key = "$HPCAI_JOB_KEY_FILE", os.path.expanduser(os.environ.get("HPCAI_JOB_KEY_FILE", ""))
    for option, path in (*inputs, *code, key):
        if path:
            require_unwritten(option, _identity(path))


def _identity(path: str | Path) -> object:
    """Return a value that is equal for all names of one file, even if it does not exist yet."""
    try:
        status = os.stat(path)
    except OSError:
        return os.path.realpath(path)
    return status.st_dev, status.st_ino


def require_own(path: Path, mark: str, advice: str) -> None:
    """Raise UsageError if a file that the user has not named would replace one of the user's.

    mark: a text near the start of every file that hpcai writes there.
    """
    if path.is_file():
        with path.open("rb") as file:
            head = file.read(MARK_BYTES)
        if head and mark.encode() not in head:
            raise UsageError(f"{path} exists, and hpcai has not written it; {advice}")


def keep_permissions(old: Path, new: Path) -> None:
    """Give `new` the owner, group, ACLs and mode of `old`, which it replaces, if that exists.

    Raises: OSError.
    """
    if not old.exists():
        return
    status = old.stat()
    mode = stat.S_IMODE(status.st_mode)
    with contextlib.suppress(OSError):  # only for members of the group
        os.chown(new, -1, status.st_gid)
    if new.stat().st_gid != status.st_gid:
        mode &= ~stat.S_IRWXG  # these rights were meant for another group
    for name in ACLS if hasattr(os, "getxattr") else ():
        with contextlib.suppress(OSError):  # one that `new` has inherited from its folder
            os.removexattr(new, name)
        with contextlib.suppress(OSError):  # most files have none
            os.setxattr(new, name, os.getxattr(old, name))
    if stat.S_IMODE(new.stat().st_mode) != mode:  # some file systems refuse every chmod
        new.chmod(mode)
    with contextlib.suppress(OSError):  # only for root
        os.chown(new, status.st_uid, -1)


def predecessor(path: Path) -> Path:
    """Return the file that a fresh run has last moved from `path` to previous-N; else `path`."""
    if os.path.lexists(path):
        return path
    moved = filter(Path.is_file, path.parent.glob(f"previous-[0-9]*/{glob.escape(path.name)}"))
    return max(moved, key=lambda old: (len(old.parent.name), old.parent.name), default=path)


def create_successor(path: Path) -> None:
    """Create a run's file with the permissions of its `predecessor`, if any. Raises: OSError."""
    old = predecessor(path)
    if old != path:
        with atomic_write(path, old=old):
            pass


@contextlib.contextmanager
def atomic_write(path: Path, suffix: str | None = None, old: Path | None = None) -> Iterator[Path]:
    """Yield an empty temporary file next to `path`, and rename it to `path` after the body.

    An error removes the file. A symbolic link is replaced; resolve `path` to write through it.

    The temporary name is random, since processes on other hosts or in containers may have the same
    process id. A new file gets the default permissions, even if a library recreates it as private.
    Otherwise it is private while it is written, and then gets the permissions of the old one.

    suffix: of the temporary name; by default that of `path`.
    old: the file whose permissions are kept; by default `path`.
    Raises: OSError.
    """
    old = old or path
    temporary = path.with_name(f".unfinished-{os.urandom(16).hex()}{suffix or path.suffix}")
    temporary.touch(0o600 if old.exists() else 0o666)
    mode = temporary.stat().st_mode
    try:
        yield temporary
        if temporary.stat().st_mode != mode:
            temporary.chmod(mode)
        keep_permissions(old, temporary)
        temporary.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise


def publish(finished: Path, path: Path) -> None:
    """Rename the finished result of long work to `path`, which is new or an empty folder.

    Call it outside of any code that cleans up after errors: `path` may have been taken while the
    work went on, which is no reason to lose the result.

    Raises: OSError, which says where the result is.
    """
    try:
        if os.path.lexists(path) and not path.is_dir():  # a rename would replace it
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
        finished.replace(path)
    except OSError as error:
        raise OSError(
            error.errno,
            f"{path} cannot be written: {error.strerror}. The finished result is in {finished}; "
            "rename it",
        ) from None


def write_durably(path: Path, text: str, old: Path | None = None) -> None:
    """Replace a file, so that a node's crash leaves the old text or the new one.

    old: as for `atomic_write`.
    Raises: OSError.
    """
    with atomic_write(path, old=old) as temporary, temporary.open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def make_numbered_folder(parent: Path, prefix: str) -> Path:
    """Make and return the first of PREFIX1, PREFIX2, ... that does not exist. Raises: OSError."""
    number = 1
    while True:
        folder = parent / f"{prefix}{number}"
        with contextlib.suppress(FileExistsError):  # also if another job has just made it
            folder.mkdir()
            return folder
        number += 1
