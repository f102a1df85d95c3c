"""Constrained decoding: which tokens may come next, if the text is to be JSON of a schema.

llguidance computes them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.errors import UsageError

LAYOUT: Any = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
"""JSON on one line. With flexible whitespace, small models write whitespace without end."""


class JsonMatcher:
    """Tracks which tokens the schema allows next in one text.

    Attributes:
        allowed: whether each token may come next, (vocabulary,) bool.
        error: why no token may; usually empty.
    """

    def __init__(self, matcher: Any):
        self._matcher = matcher
        self._update()

    def append(self, token: int) -> None:
        """Add an allowed token to the text."""
        self._matcher.consume_token(token)
        self._update()

    def _update(self) -> None:
        """Recompute `allowed` and `error` for the text so far."""
        self.allowed: Array = np.frombuffer(self._matcher.compute_logit_bias(), np.uint8) > 0
        reason = " ".join(self._matcher.get_error().split())[:300]
        self.error = f"the JSON schema cannot be followed: {reason}" if reason else ""


class JsonGrammars:
    """Compiles JSON schemas for one model.

    Args:
        tokenizer: the content of its tokenizer.json.
        vocabulary: the number of its logits.
        end_tokens: one of them follows the JSON.
    """

    def __init__(self, tokenizer: bytes = b"", vocabulary: int = 0, end_tokens: Sequence[int] = ()):
        self._source = tokenizer
        self._vocabulary = vocabulary
        self._end_tokens = [*end_tokens]
        self._tokenizer: Any = None  # built for the first schema
        self._compiled = lru_cache(8)(self._compile)

    def warm_up(self) -> None:
        """Index the vocabulary now, if JSON is possible.

        That holds the GIL, for about a second with 100,000 tokens.
        """
        with contextlib.suppress(UsageError):  # a request for JSON gets the reason
            self._compiled("{}")

    def matcher(self, schema: str) -> JsonMatcher:
        """Return the matcher of a new text.

        Raises: UsageError for a schema or a model that is not supported.
        """
        matcher = JsonMatcher(self._compiled(schema).deep_copy())
        if matcher.error:
            raise UsageError(matcher.error)
        return matcher

    def _compile(self, schema: str) -> Any:
        """Return a matcher that constrains tokens to the JSON schema. Raises: UsageError."""
        if not self._source or not self._end_tokens:
            raise UsageError(
                "answers in JSON need a model with a tokenizer.json and an end-of-text token"
            )
        try:
            from llguidance import LLMatcher, LLParserLimits, LLTokenizer
        except ImportError:
            raise UsageError(
                "answers in JSON need the package llguidance on the server: pip install llguidance"
            ) from None
        try:
            if self._tokenizer is None:
                self._tokenizer = LLTokenizer(
                    self._source.decode(), self._vocabulary, self._end_tokens
                )
            grammar = LLMatcher.grammar_from_json_schema(schema, overrides=LAYOUT)
        except ValueError as error:
            raise UsageError(f"the JSON schema cannot be followed: {str(error)[:300]}") from None
        return LLMatcher(
            self._tokenizer, grammar, log_level=0, limits=LLParserLimits(verbose_errors=False)
        )
