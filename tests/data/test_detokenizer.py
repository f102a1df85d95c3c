"""Wherever a text is cut into a prompt and an output, the output's pieces are the rest of what the
tokenizer decodes.
"""

import pytest

from hpcai.data.language import text

tokenizers = pytest.importorskip("tokenizers")

TEXTS = ["猫猫猫猫猫\n猫 a", "a สวัสดีครับ\n\nb 🙂🙂🙂é🙂 a", "é  a  b", "a <s> 猫<s>猫猫 b"]


def byte_fallback():
    """As Llama 2's: characters without a token are spelled in byte tokens."""
    pieces = ["<unk>", *(f"<0x{byte:02X}>" for byte in range(256)), "▁", "a", "b", "▁a"]
    model = tokenizers.models.BPE(
        {piece: i for i, piece in enumerate(pieces)}, [("▁", "a")], byte_fallback=True
    )
    tokenizer = tokenizers.Tokenizer(model)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace(
        prepend_scheme="first", split=False
    )
    steps = tokenizers.decoders
    tokenizer.decoder = steps.Sequence(
        [steps.Replace("▁", " "), steps.ByteFallback(), steps.Fuse(), steps.Strip(" ", 1, 0)]
    )
    return tokenizer


def byte_level():
    """As GPT-2's, with tokens that end one character and begin the next."""
    splitter = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    ((cat, _),) = splitter.pre_tokenize_str("猫")
    merges = [(cat[2], cat[0]), ("Ġ", cat[0])]
    pieces = [*sorted(splitter.alphabet()), *map("".join, merges)]
    tokenizer = tokenizers.Tokenizer(
        tokenizers.models.BPE({piece: i for i, piece in enumerate(pieces)}, merges)
    )
    tokenizer.pre_tokenizer = splitter
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    return tokenizer


def loaded(build):
    """The tokenizer as hpcai loads it, and the library's function that decodes all tokens at once."""
    if build is None:
        return text.BYTES, lambda tokens: bytes(tokens).decode("utf-8", "replace")
    tokenizer = build()
    tokenizer.add_special_tokens(["<s>"])
    return text.parse_tokenizer(tokenizer.to_str().encode(), "t"), lambda tokens: tokenizer.decode(
        tokens, skip_special_tokens=False
    )


def continuation(known, prompt, output):
    decoder = known.decoder(prompt)
    return "".join([*map(decoder.add, output), decoder.end()])


@pytest.mark.parametrize("build", [byte_fallback, byte_level, None])
@pytest.mark.parametrize("sample", TEXTS, ids=range(len(TEXTS)))
def test_the_output_is_the_rest_of_the_text_at_every_cut(build, sample):
    known, decode = loaded(build)
    tokens = known.encode(sample)
    whole = decode(tokens)
    given = 0  # the prompt's whole characters
    for cut in range(len(tokens) + 1):
        given = max(given, len(decode(tokens[:cut]).rstrip("\ufffd")))
        assert continuation(known, tokens[:cut], tokens[cut:]) == whole[given:], cut


@pytest.mark.parametrize("build", [byte_fallback, byte_level, None])
def test_a_replacement_character_in_the_text_is_an_ordinary_one(build):
    known, _ = loaded(build)
    sample = "é\ufffd\ufffd\ufffd\ufffd猫\ufffd b\ufffd"
    for end in range(1, len(sample) + 1):
        prompt = known.encode(sample[:end])
        assert continuation(known, prompt, known.encode(sample)[len(prompt) :]) == sample[end:]


@pytest.mark.parametrize("build", [byte_fallback, byte_level, None])
def test_a_text_that_is_cut_off_keeps_its_whole_characters(build):
    known, _ = loaded(build)
    prompt = known.encode("a🙂🙂🙂")
    output = known.encode("a🙂🙂🙂éé")[len(prompt) : -1]
    assert continuation(known, prompt, output) == "é\ufffd"


def test_a_token_that_the_tokenizer_lacks_has_no_text():
    known, _ = loaded(byte_fallback)
    assert continuation(known, [*known.encode("b"), 999], [999, *known.encode("a")]) == " a"


def test_the_servers_likeliest_tokens_are_decoded_after_whole_characters():
    texts = pytest.importorskip("hpcai.tools.serve.texts", exc_type=ImportError)
    from hpcai.tools.inference.engine import TokenOutput

    known, _ = loaded(byte_fallback)
    prompt = known.encode("猫猫猫")
    line_feed = known.encode("\n")[-1]
    detokenizer = texts._Detokenizer(known, prompt, ["\n"], frozenset())
    outputs = [
        TokenOutput(0, token, "", 0.0, ((line_feed, 0.0),)) for token in (*prompt[-3:], line_feed)
    ]
    chunks = [detokenizer.add(0, output) for output in outputs]
    assert [(chunk.text, chunk.ended) for chunk in chunks] == [
        ("", ""),
        ("", ""),
        ("猫", ""),
        ("", "stop"),
    ]
    assert chunks[0].likeliest == chunks[3].likeliest == [[("\n", 0.0)]]


@pytest.mark.parametrize("build", [None, byte_fallback, byte_level])
def test_the_server_gives_each_token_its_own_bytes(build):
    chat = pytest.importorskip("hpcai.tools.serve.chat", exc_type=ImportError)
    from hpcai.tools.inference.engine import TokenOutput

    known, _ = loaded(build)
    written = " 猫猫 a\n🙂é\ufffd b<s>í"
    first, *tokens = known.encode("a" + written)
    detokenizer = chat.texts._Detokenizer(known, [first], [], frozenset())
    pieces = []
    for token in tokens:
        (entry,) = chat._logprobs(detokenizer.add(0, TokenOutput(0, token, "", 0, ((token, 0),))))
        assert entry["bytes"] == entry["top_logprobs"][0]["bytes"] != []
        assert "\ufffd" not in entry["top_logprobs"][0]["token"]
        pieces += entry["bytes"]
    assert bytes(pieces).decode() == written
