"""Decodes tokens into text as they come.

A character of several tokens appears at once, with its last token.

The pieces add up to what the tokenizer decodes from all tokens at once, with one exception. For one
invalid byte, as where a text is cut off, a tokenizer with byte fallback replaces all adjacent byte
tokens. Here the characters before that byte stay.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Sequence
from typing import Any

PROMPT_TAIL = 8
"""How many of a prompt's last tokens are the context for decoding the first generated token."""

MAX_CHARACTER_BYTES = 4
REPLACEMENT = "\ufffd"

BYTE_TOKEN = re.compile("<0x([0-9A-Fa-f]{2})>")


class Utf8Detokenizer:
    """Decodes tokens that are bytes. before: the prompt, which may end within a character."""

    def __init__(self, before: Sequence[int] = ()) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        # The text is dropped: this only leaves an incomplete last character in the decoder.
        self._decoder.decode(bytes(before[-MAX_CHARACTER_BYTES:]))

    def add(self, token: int) -> str:
        """Return the characters that this token completes; sometimes none."""
        return self._decoder.decode(bytes([token]))

    def end(self) -> str:
        """Return the rest of an incomplete character as U+FFFD; usually nothing."""
        return self._decoder.decode(b"", final=True)


class IncrementalDetokenizer:
    """Decodes new tokens together with the previous piece, since spacing depends on it.

    Args:
        tokenizer: of the package tokenizers.
        before: the prompt, which may end within a character.
    """

    def __init__(self, tokenizer: Any, before: Sequence[int] = ()):
        self._tokenizer = tokenizer
        self._before = self._context(before)
        self._new = list[int]()
        self._is_first = True

    def add(self, token: int) -> str:
        """Return the characters that this token completes; sometimes none."""
        self._new.append(token)
        piece = self._piece()
        if not piece or piece.endswith(REPLACEMENT):  # more bytes of the character may follow
            return ""
        # The first piece may begin within a character, and then cannot be the context by itself.
        self._before = self._before + self._new if self._is_first else self._new
        self._new = []
        self._is_first = False
        return piece

    def end(self) -> str:
        """Return the rest of an incomplete character as U+FFFD; usually nothing."""
        return self._piece() if self._new else ""

    def _piece(self) -> str:
        """Return the text that the new tokens add to that of the tokens before them."""
        before = self._decode(self._before)
        text = self._decode(self._before + self._new)
        if text.startswith(before):
            return text[len(before) :]
        if before.endswith(REPLACEMENT):  # the new tokens complete the prompt's last character
            while not text.startswith(before):
                before = before[:-1]
            return text[len(before) :]
        return self._decode(self._new)

    def _decode(self, tokens: list[int]) -> str:
        return str(self._tokenizer.decode(tokens, skip_special_tokens=False))

    def _context(self, prompt: Sequence[int]) -> list[int]:
        """Return the prompt's last tokens; if they are bytes, only those of its last character.

        Adjacent byte tokens are decoded together, so a context that began within a character would
        spoil the new ones.
        """
        for length in range(1, min(len(prompt), MAX_CHARACTER_BYTES) + 1):
            byte = BYTE_TOKEN.fullmatch(self._tokenizer.id_to_token(prompt[-length]) or "")
            if byte is None:
                break
            is_continuation = int(byte[1], 16) >> 6 == 0b10
            if not is_continuation:
                return [*prompt[-length:]]
        return [*prompt[-PROMPT_TAIL:]]
