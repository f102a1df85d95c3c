"""Files that appear whole or not at all."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """An empty file beside `path`, to be written in the body, at whose end it takes that name; an error removes it.

    Its own name is like no other, since processes of other hosts and containers, which may have the same number, write beside it.
    Who may read new files may read it, also if a library makes it anew for its user alone.
    Raises: OSError.
    """
    beside = path.with_name(f".unfinished-{uuid.uuid4().hex}{path.suffix}")
    beside.touch()
    mode = beside.stat().st_mode
    try:
        yield beside
        if beside.stat().st_mode != mode:
            beside.chmod(mode)
        beside.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            beside.unlink()
        raise
