"""Chat templates: a conversation as the text and the tokens on which a model was trained.

The text equals that of transformers' `apply_chat_template`. Templates run in the process of
`chat_sandbox.py`.
"""

from __future__ import annotations

import atexit
import contextlib
import importlib.util
import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import finding
from hpcai.common.text import common_prefix
from hpcai.common.xp import Array
from hpcai.data.language.text import Tokens
from hpcai.data.tokenizer import folder as tokenizer_folder
from hpcai.errors import CheckpointError, UsageError

TEMPLATE_FILE = tokenizer_folder.TEMPLATE
CONFIG_FILE = tokenizer_folder.CONFIG
SPECIAL_FILE = tokenizer_folder.SPECIAL
FILES = (TEMPLATE_FILE, CONFIG_FILE, SPECIAL_FILE)

MAX_SECONDS = 2.0
"""The CPU time limit for rendering one conversation."""

MAX_CHARACTERS = 1 << 24
"""The limit for the length of its text."""

Messages = Sequence[Mapping[str, Any]]
"""A conversation: each message has a `role` (system, user, assistant or tool) and a `content`."""

_MARKER = "\ue000answer\ue001"
"""A placeholder that reveals where an answer goes. It uses Unicode's private use area."""

_CLOCK_USE = re.compile(r"""strftime_now(?: is defined|\(["']([^"'\\]*)["']\))""")
"""A test for the clock, or a call with a literal format, which is the group."""


class ChatTemplate(NamedTuple):
    """A model's chat template.

    Attributes:
        source: the template, in Jinja's language.
        special: the texts of special tokens, by names such as eos_token.
        origin: the template's file, for messages.
        named: the model's other templates by name. Conversations with tools take tool_use.
        now: the time that the template's `strftime_now` gives, in ISO format; empty for the
            clock's.
        closing: the text after an answer, if it is known.
    """

    source: str
    special: Mapping[str, str] = {}
    origin: str = "the chat template"
    named: Mapping[str, str] = {}
    now: str = ""
    closing: str = ""

    @property
    def sources(self) -> dict[str, str]:
        """All templates by name."""
        return {"default": self.source, **self.named}

    @property
    def reads_clock(self) -> bool:
        """Whether the text may depend on the time."""
        return any("strftime_now" in source for source in self.sources.values())

    def identity(self) -> tuple[Any, ...]:
        """Return values that are equal only for templates that write the same texts.

        A template that writes only the date keeps its identity for a day.
        """
        code = "\n".join(sorted(self.sources.values()))
        special = sorted(pair for pair in self.special.items() if pair[0] in code)
        now = datetime.fromisoformat(self.now) if self.now else datetime.now()
        times = [now.strftime(form) for form in _CLOCK_USE.findall(code)]
        if len(times) < code.count("strftime_now"):
            times = [now.astimezone().isoformat()]
        return sorted(self.sources.items()), special, times

    def variables(self) -> set[str]:
        """Return the names of the variables that the templates read.

        Raises: UsageError for an invalid template.
        """
        names = set()
        for source in {self.source, self.named.get("tool_use", self.source)}:
            names.update(_SANDBOX.run(self._replace(source=source), variables=None).split())
        return names

    def stored_in(self, files: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return a tokenizer's files, changed so that `template_from_files` finds this template in
        them.
        """
        present = tokenizer_folder.special_tokens(files)
        unread = {
            name: text
            for name, text in present.items()
            if not any(name in source for source in self.sources.values())
        }
        files = tokenizer_folder.with_templates(files, self.sources)
        return tokenizer_folder.with_special_tokens(files, {**unread, **self.special})

    def render(
        self, messages: Messages, add_generation_prompt: bool = False, **variables: Any
    ) -> str:
        """Return the text of a conversation.

        Args:
            messages: the conversation.
            add_generation_prompt: whether to end with the beginning of the assistant's turn.
            variables: for the template, such as tools.

        Raises: UsageError if the template refuses the messages, or exceeds a limit.
        """
        if not messages:
            raise UsageError("expected at least one message, got none")
        for index, message in enumerate(messages):
            if not isinstance(message, Mapping) or "role" not in message:
                raise UsageError(
                    f"expected messages with a role and a content, got {message!r:.80} as message "
                    f"{index + 1}"
                )
        defaults = {"tools": None, "documents": None, **self.special}
        conversation = {
            "messages": [*map(_normalize_message, messages)],
            "add_generation_prompt": add_generation_prompt,
        }
        source = self.source
        if variables.get("tools") is not None:
            source = self.named.get("tool_use", source)
        return _SANDBOX.run(self._replace(source=source), defaults | variables | conversation)

    def prompt(self, tokens: Tokens, messages: Messages, **variables: Any) -> tuple[int, ...]:
        """Return the tokens after which the model writes its next answer. Raises: as `render`."""
        # a template writes the leading special tokens itself
        return tokens.encode(self.render(messages, add_generation_prompt=True, **variables))

    def end_tokens(self, tokens: Tokens) -> tuple[int, ...]:
        """Return the tokens that end an answer.

        These are the tokenizer's eos_token, and the special token with which the template closes an
        answer; they differ in base models. An eos_token that is not one token is left out.
        """
        end = tokens.encode(self.special.get("eos_token", ""))
        ends = end if len(end) == 1 else ()
        closing = tokens.encode(self.closing.strip())[:1]
        return ends + tuple(
            token for token in closing if token in tokens.special and token not in ends
        )

    def masked(
        self,
        tokens: Tokens,
        text: str,
        messages: Messages,
        limit: float,
        variables: Mapping[str, Any],
    ) -> tuple[Array, Array]:
        """Return a conversation's tokens, (n,) i64, and a mask of the assistant's, (n,) bool.

        An answer includes the text that ends its turn, so that a model learns to stop. Answers with
        the weight 0 are not marked.

        Args:
            tokens: the tokenizer.
            text: the messages as `render` gives them.
            messages: the conversation.
            limit: stop marking after the first answer that reaches beyond this many tokens, since
                each answer costs a rendering of the full text.
            variables: for the template.

        Raises: as `render`; UsageError if the template leaves an answer out.
        """
        encoded = tokens.encode(text)
        mask = np.zeros(len(encoded), bool)
        for index, message in enumerate(messages):
            if is_learned(message):
                char_start, char_end = self._answer_span(text, messages, index, variables)
                start = _common_prefix_length(tokens.encode(text[:char_start]), encoded)
                end = _common_prefix_length(tokens.encode(text[:char_end]), encoded)
                mask[start:end] = True
                if end > max(start, limit):
                    break
        return np.array(encoded, np.int64), mask

    def _answer_span(
        self, text: str, messages: Messages, index: int, variables: Mapping[str, Any]
    ) -> tuple[int, int]:
        """Return where an answer begins and ends in the conversation's text.

        The text of the first messages is not always the beginning of the full text: some templates
        move the system message to the last question, or drop the reasoning of earlier answers. So a
        marker takes the answer's place.
        """
        call_span = self._call_span(text, messages, index, variables)
        marked = [*messages[:index], {"role": "assistant", "content": _MARKER}]
        try:
            with_marker = self.render([*marked, *messages[index + 1 :]], **variables)
        except UsageError:
            if call_span is None:
                raise
            return call_span  # the template demands a call before a tool's result
        before, marker, after = with_marker.partition(_MARKER)
        if not marker or not text.endswith(after):
            if call_span is None:
                raise UsageError(
                    f"{self.origin} does not write message {index + 1}, an answer, as one piece "
                    "of the text"
                )
            return call_span  # a call ends with another token than an answer does
        prompt = before
        if index:
            prompt = self.render(messages[:index], add_generation_prompt=True, **variables)
        _, _, closing = self.render(marked, **variables).partition(_MARKER)
        start = len(prompt) if text.startswith(prompt) else _common_prefix_length(before, text)
        end = len(text) - len(after) + _common_prefix_length(closing, after)
        if call_span:  # some templates write a tool's result into the call's turn
            _, call_end = call_span
            end = min(end, call_end)
        return start, end

    def _call_span(
        self, text: str, messages: Messages, index: int, variables: Mapping[str, Any]
    ) -> tuple[int, int] | None:
        """Return the span of an answer with tool calls, found by rendering the messages up to it.

        Return None for other answers, and if that rendering is not a prefix of the text.
        """
        if not index or not messages[index].get("tool_calls"):
            return None
        try:
            prefix = self.render(messages[: index + 1], **variables)
        except UsageError:
            return None  # the template demands the call's result
        if not text.startswith(prefix):
            return None
        prompt = self.render(messages[:index], add_generation_prompt=True, **variables)
        return _common_prefix_length(prompt, prefix), len(prefix)


def is_learned(message: Mapping[str, Any]) -> bool:
    """Return whether a message is an answer that the loss counts.

    As in OpenAI's files, the weight 0 excludes an answer.
    """
    return bool(message.get("role") == "assistant" and message.get("weight") != 0)


def find(checkpoint: str) -> ChatTemplate | None:
    """Return the chat template in a checkpoint's folder or above it; None if there is none.

    Raises: as `template_from_files`; OSError.
    """
    files = tokenizer_folder.of_checkpoint(checkpoint, FILES)
    return template_from_files(
        files, lambda name: str(finding.find_file(checkpoint, name) or checkpoint)
    )


def in_folder(folder: Path) -> ChatTemplate | None:
    """Return the chat template in this very folder; None if there is none.

    Raises: as `template_from_files`; OSError.
    """
    return template_from_files(
        tokenizer_folder.read(folder, FILES), lambda name: str(folder / name)
    )


def template_from_files(
    files: Mapping[str, bytes], path_of: Callable[[str], str] = str
) -> ChatTemplate | None:
    """Return the chat template in the contents of a model's `FILES`; None if there is none.

    Args:
        files: the contents, by name.
        path_of: returns a file's path, for messages.

    Raises: CheckpointError for a damaged file or an invalid template; UsageError if the package
        jinja2 is missing.
    """
    special = tokenizer_folder.special_tokens(files, path_of)
    origin = f"the chat template in {path_of(CONFIG_FILE)}"
    config = tokenizer_folder.json_object(files.get(CONFIG_FILE), path_of(CONFIG_FILE))
    stored = config.get("chat_template")
    if TEMPLATE_FILE in files:
        origin = path_of(TEMPLATE_FILE)
        stored = tokenizer_folder.decoded(files[TEMPLATE_FILE], origin)
    if stored is None:
        return None
    if isinstance(stored, list):
        stored = {
            str(row.get("name")): row.get("template") for row in stored if isinstance(row, dict)
        }
    sources = stored if isinstance(stored, dict) else {"default": stored}
    if "default" not in sources or not all(isinstance(source, str) for source in sources.values()):
        raise CheckpointError(
            f"{origin} is invalid: expected a text, or a list with a template named default"
        )
    if importlib.util.find_spec("jinja2") is None:
        raise UsageError(f"{origin} needs the package jinja2: pip install 'jinja2>=3.1.6'")
    default = sources.pop("default")
    template = ChatTemplate(default, special, origin, sources)
    try:
        template.variables()  # called only to check the syntax
    except UsageError as error:
        raise CheckpointError(str(error)) from None
    with contextlib.suppress(UsageError):  # the template may demand other messages
        text = template.render(
            [{"role": "user", "content": "?"}, {"role": "assistant", "content": _MARKER}]
        )
        template = template._replace(closing=text.partition(_MARKER)[2])
    release_sandbox()  # most ranks that load a template never render it
    return template


def release_sandbox() -> None:
    """End the process that renders templates, until one is rendered again."""
    _SANDBOX.release()


def _normalize_message(message: Mapping[str, Any]) -> dict[str, Any]:
    """Return a message as templates expect it.

    Its reasoning is under both usual names, and it has no null fields, except for the content of a
    tool call.
    """
    nullable = "content" if message.get("tool_calls") else None
    fields = {
        name: value for name, value in message.items() if value is not None or name == nullable
    }
    for name in ("reasoning_content", "thinking", "reasoning"):
        if name in fields:
            return {"thinking": fields[name], **fields, "reasoning_content": fields[name]}
    return fields


def _common_prefix_length(first: Any, second: Any) -> int:
    """Return the length of the common prefix of two texts, or of two tuples of tokens."""
    return len(common_prefix([first, second]))


@contextlib.contextmanager
def _blocking_signals() -> Iterator[None]:
    """Block all signals in this thread, and for good in the processes that it starts.

    A scheduler may send its preemption signal to all processes of a job. If that ended the sandbox,
    the job would fail instead of being requeued.
    """
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


class _Sandbox:
    """The process that renders templates, for all threads.

    It starts when it is first needed, and again after it has ended.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None

    def run(self, template: ChatTemplate, variables: Mapping[str, Any] | None) -> str:
        """Return the template's text; without variables, the names of those that it reads.

        Raises: UsageError.
        """
        fields = [template.source, variables, template.now, MAX_SECONDS, MAX_CHARACTERS]
        try:
            request = json.dumps(fields).encode() + b"\n"
        except (TypeError, ValueError, RecursionError) as error:
            raise UsageError(
                f"expected messages of texts, numbers, lists and dicts: {error}"
            ) from None
        with self._lock:
            line = b""
            try:
                line = self._exchange(request)
            except BrokenPipeError:
                pass
            finally:  # after an interrupt too, or the next caller would read this answer
                exit_code = 0 if line.endswith(b"\n") else self.close()
        if exit_code == -signal.SIGPROF:
            raise UsageError(f"{template.origin} takes more than {MAX_SECONDS:g} s")
        if not line.endswith(b"\n"):
            raise UsageError(f"{template.origin} ended its process with exit code {exit_code}")
        answer = json.loads(line)
        if "error" in answer:
            raise UsageError(f"{template.origin} {' '.join(answer['error'].split())}")
        return str(answer["text"])

    def _exchange(self, request: bytes) -> bytes:
        """Send a request to the sandbox process, started if needed, and return its answer."""
        if self._process is None or self._process.poll() is not None:
            self.close()
            with _blocking_signals():
                self._process = subprocess.Popen(
                    [sys.executable, "-P", str(Path(__file__).with_name("chat_sandbox.py"))],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.DEVNULL,
                    env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                    # Ctrl-C is for the caller; the process ends with its standard input
                    start_new_session=True,
                )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(request)
        self._process.stdin.flush()
        return self._process.stdout.readline()

    def release(self) -> None:
        """End the process once no thread uses it."""
        with self._lock:
            self.close()

    def close(self) -> int:
        """End the process, and return its exit code."""
        process = self._process
        self._process = None
        if process is None:
            return 0
        with contextlib.suppress(BrokenPipeError), process:
            process.kill()
        return process.wait()


_SANDBOX = _Sandbox()
atexit.register(_SANDBOX.close)
