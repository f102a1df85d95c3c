"""Checks site.sh. No scheduler sees this file, and bash goes on after its errors.

site.sh holds the user's modules and variables, and every batch script sources it. A misread file
would start the ranks with other modules or other values.
"""

from __future__ import annotations

import codecs
import re
import shutil
import subprocess
from pathlib import Path

from hpcai.errors import UsageError


def check(path: str) -> None:
    """Raise UsageError if bash would misread the file. An absent one is no fault."""
    try:
        content = Path(path).read_bytes() if Path(path).is_file() else b""
    except OSError as error:
        raise UsageError(
            f"{path} cannot be read: {error.strerror}; correct its permissions"
        ) from None
    # A carriage return after a comment, or on an empty line, only prints an error.
    commands = [
        line
        for line in content.split(b"\n")
        if not re.match(rb"\s*(#|$)", line.removeprefix(codecs.BOM_UTF8))
    ]
    # UTF-16 has zero bytes, and bash takes a BOM for part of the first command's name.
    if b"\0" in content or any(line.startswith(codecs.BOM_UTF8) for line in commands):
        raise UsageError(
            f"expected plain text in {path}, got UTF-16 or a BOM; save it as UTF-8 without a BOM"
        )
    # In a line that ends with a comment, the carriage return is part of that comment.
    if any(line.endswith(b"\r") and b" #" not in line for line in commands):
        raise UsageError(
            f"expected Unix line ends in {path}, got those of Windows, which bash takes as part of "
            f"each value; run dos2unix on it"
        )
    # An absent file, or a template with only comments, needs no process of bash. The job's Python
    # may be in a container without bash.
    if not commands or not shutil.which("bash"):
        return
    # The file may switch extglob on by itself, which a mere check of the syntax does not see.
    syntax = subprocess.run(["bash", "-O", "extglob", "-n", path], capture_output=True, check=False)
    first_error = syntax.stderr.decode(errors="replace").partition("\n")[0]
    if syntax.returncode:
        raise UsageError(f"expected bash in {path}, got {first_error!r}; correct it")
