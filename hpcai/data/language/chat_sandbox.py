"""The program that renders chat templates for `chat.py`: a line of JSON in, a line of JSON out.

A template is untrusted code. jinja2's sandbox keeps it from files and from Python, but bounds
neither time nor memory, and a thread cannot be stopped. So templates run in this process, which the
kernel limits. It imports nothing of hpcai.
"""

from __future__ import annotations

import json
import resource
import signal
import sys
from datetime import datetime
from functools import lru_cache
from typing import Any, NoReturn

from jinja2 import Template, TemplateError, TemplateSyntaxError, ext, meta, nodes
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment

MEMORY_BYTES = 1 << 30


class _GenerationTag(ext.Extension):
    """Accepts `{% generation %}`, with which some templates mark the answers."""

    tags = {"generation"}

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        return nodes.Scope(
            parser.parse_statements(("name:endgeneration",), drop_needle=True), lineno=line
        )


def _refuse(message: str) -> NoReturn:
    raise TemplateError(message)


def _to_json(
    value: Any,
    ensure_ascii: bool = False,
    indent: Any = None,
    separators: Any = None,
    sort_keys: bool = False,
) -> str:
    return json.dumps(
        value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys
    )


def _environment() -> ImmutableSandboxedEnvironment:
    """Return an environment with the settings and functions that transformers' templates expect."""
    environment = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[_GenerationTag, ext.loopcontrols]
    )
    environment.filters["tojson"] = _to_json
    environment.globals.update(raise_exception=_refuse)
    return environment


@lru_cache(maxsize=8)
def _compile(source: str) -> Template:
    return _environment().from_string(source)


def _answer(
    source: str, variables: dict[str, Any] | None, now: str, max_characters: int
) -> dict[str, str]:
    """Return the text or an error.

    Without variables, the text is the names of the variables that the template reads.
    """
    try:
        template = _compile(source)
        if variables is None:
            text = " ".join(meta.find_undeclared_variables(_environment().parse(source)))
        else:
            time = datetime.fromisoformat(now) if now else datetime.now()
            text = template.render({"strftime_now": time.strftime} | variables)
    except TemplateSyntaxError as error:
        return {"error": f"is invalid in line {error.lineno}: {error.message}"}
    except MemoryError:
        return {"error": f"needs more than {MEMORY_BYTES >> 20:,} MiB of memory"}
    except Exception as error:  # a template can raise any class
        problem = "is invalid" if variables is None else "refuses these messages"
        return {"error": f"{problem}: {str(error)[:300]}"}
    if len(text) > max_characters:
        return {"error": f"writes more than {max_characters:,} characters"}
    return {"text": text}


def _main() -> None:
    """Render each request on stdin under limits of memory and processor time."""
    _soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    limit = MEMORY_BYTES if hard == resource.RLIM_INFINITY else min(hard, MEMORY_BYTES)
    resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
    # The default action ends the process, even inside a C function.
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])
    for line in sys.stdin.buffer:
        source, variables, now, cpu_seconds, max_characters = json.loads(line)
        signal.setitimer(signal.ITIMER_PROF, cpu_seconds)
        answer = _answer(source, variables, now, max_characters)
        signal.setitimer(signal.ITIMER_PROF, 0)  # stops the timer
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    _main()
