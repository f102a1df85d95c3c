"""A tokenizer for tiny language models, so that no test needs a download."""

from __future__ import annotations

from typing import Any

WORDS = ("<eos>", *"0123456789")


def digit_tokenizer() -> Any:
    """Return a tokenizer for digits with spaces between them."""
    import tokenizers
    import transformers

    vocabulary = {word: index for index, word in enumerate(WORDS)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<eos>"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, eos_token="<eos>", pad_token="<eos>"
    )
