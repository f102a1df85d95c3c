"""Text becomes tokens and comes back, and no character is ever cut."""

import pytest

from hpcai.data.language import text
from hpcai.data.language.stored_tokenizer import load_tokenizer as of_model
from hpcai.errors import CheckpointError, DataError, UsageError

TEXTS = ["", "plain", "Zürich für 5 €", "日本語と🙂🙂", "a\u0301 \n\t"]


@pytest.fixture(params=["bytes", "file"])
def kind(request, tmp_path):
    if request.param == "bytes":
        return text.BYTES
    tokenizers = pytest.importorskip("tokenizers")
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE())
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    alphabet = tokenizers.pre_tokenizers.ByteLevel.alphabet()
    tokenizer.train_from_iterator(
        TEXTS,
        tokenizers.trainers.BpeTrainer(
            initial_alphabet=alphabet, show_progress=False, vocab_size=270
        ),
    )
    tokenizer.save(str(tmp_path / text.FILE))
    return of_model(str(tmp_path / "checkpoints" / "step-000000001"), 270)


@pytest.mark.parametrize("sentence", TEXTS)
def test_text_comes_back_in_whole_characters(kind, sentence):
    decoder = kind.decoder()
    pieces = []
    for token in kind.encode(sentence):
        assert 0 <= token < kind.size
        pieces.append(decoder.add(token))
        assert "\ufffd" not in pieces[-1]
    assert "".join(pieces) == sentence
    assert decoder.end() == ""


def test_an_unfinished_character_becomes_the_replacement_character(kind):
    decoder = kind.decoder()
    first = kind.encode("🙂")[:1]
    assert (decoder.add(first[0]) + decoder.end()).startswith(
        "\ufffd" if len(kind.encode("🙂")) > 1 else "🙂"
    )


def test_a_text_as_tokens_is_the_whole_text(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(text, "PIECE_BYTES", 100)
    whole = "\n".join(TEXTS * 30)
    (tmp_path / "t.txt").write_text(whole)
    data = text.load(tmp_path / "t.txt", 8, kind)
    parts = [kind.decode(part.tolist()) for part in (data.x_train, data.x_test)]
    assert "".join(parts) == whole
    assert len(data.x_test) * data.bytes_a_token == pytest.approx(len(parts[1].encode()))
    assert data.classes == kind.size > int(data.x_train.max())


def test_a_text_of_another_encoding_needs_bytes(kind, tmp_path):
    (tmp_path / "t.txt").write_bytes("Zürich ".encode("latin-1") * 100)
    if kind is text.BYTES:
        assert len(text.load(tmp_path / "t.txt", 8, kind).x_train) == 630
    else:
        with pytest.raises(DataError, match=r"t\.txt is not UTF-8 .*byte 0xfc in position 1"):
            text.load(tmp_path / "t.txt", 8, kind)


def test_a_checkpoint_without_tokenizer_has_bytes(tmp_path):
    assert of_model(str(tmp_path), 256) is text.BYTES
    assert of_model("s3://bucket/run", 256) is text.BYTES
    with pytest.raises(
        CheckpointError, match=r"has a model of 270 tokens, and no tokenizer\.json beside it"
    ):
        of_model("s3://bucket/run", 270)


def test_a_lone_surrogate_becomes_a_question_mark():
    assert text.BYTES.encode("a\ud800") == (97, 63)


def test_a_file_that_is_no_tokenizer_is_named(tmp_path):
    pytest.importorskip("tokenizers")
    (tmp_path / text.FILE).write_text("{}")
    with pytest.raises(CheckpointError, match=r"tokenizer\.json is not a tokenizer"):
        of_model(str(tmp_path), 256)


def test_the_settings_of_a_tokenizer_change_no_text(tmp_path, monkeypatch):
    """tokenizer.json keeps truncation, padding, dropout and the special tokens around a text, which
    were for its own training.
    """
    tokenizers = pytest.importorskip("tokenizers")
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(dropout=0.5))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    trainer = tokenizers.trainers.BpeTrainer(
        initial_alphabet=tokenizer.pre_tokenizer.alphabet(),
        special_tokens=["<s>", "</s>"],
        vocab_size=270,
        show_progress=False,
    )
    tokenizer.train_from_iterator(["to be or not to be"], trainer)
    tokenizer.post_processor = tokenizers.processors.TemplateProcessing(
        single="<s> $A </s>", special_tokens=[("<s>", 0), ("</s>", 1)]
    )
    tokenizer.enable_truncation(4)
    tokenizer.enable_padding(length=9)
    known = text.parse_tokenizer(tokenizer.to_str().encode(), text.FILE)
    with pytest.raises(CheckpointError, match="post_processor names tokens that it lacks"):
        text.parse_tokenizer(
            tokenizer.to_str()
            .replace('"id":"<s>"', '"id":"<t>"')
            .replace('"id": "<s>"', '"id": "<t>"')
            .encode(),
            text.FILE,
        )
    assert len({known.encode("to be or not") for _ in range(20)}) == 1
    assert known.prompt("to be") == (0, *known.encode("to be"))
    assert known.encode("a</s>")[1:] == (1,)
    monkeypatch.setattr(text, "PIECE_BYTES", 100)
    (tmp_path / "t.txt").write_text("to be or not to be\n" * 100)
    data = text.load(tmp_path / "t.txt", 8, known)
    assert known.decode([*data.x_train, *data.x_test]) == "to be or not to be\n" * 100


def test_a_word_keeps_its_space_after_a_prompt_and_any_bytes_have_a_text():
    """As tokenizers of Llama's kind write them: a token is a word with the space before it, or a
    byte.
    """
    tokenizers = pytest.importorskip("tokenizers")
    decoders = tokenizers.decoders
    words = {f"<0x{byte:02X}>": byte for byte in range(256)} | {"\u2581to": 256, "\u2581be": 257}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(words, [], byte_fallback=True))
    parts = [
        decoders.Replace("\u2581", " "),
        decoders.ByteFallback(),
        decoders.Fuse(),
        decoders.Strip(" ", 1, 0),
    ]
    tokenizer.decoder = decoders.Sequence(parts)
    known = text.parse_tokenizer(tokenizer.to_str().encode(), text.FILE)
    assert known.decode([256, 257]) == "to be"
    assert known.decoder([256]).add(257) == " be"
    assert known.decode([256, *"ü".encode(), 257]) == "toü be"
    assert known.decode([*"ü".encode(), 0xFF, 256, 0xE4]) == "ü\ufffd to\ufffd"


def test_a_text_without_tokens_is_refused():
    tokenizers = pytest.importorskip("tokenizers")
    known = text.parse_tokenizer(
        tokenizers.Tokenizer(tokenizers.models.WordLevel({"to": 0})).to_str().encode(), text.FILE
    )
    with pytest.raises(UsageError, match=r"tokenizer\.json has no tokens for this text"):
        known.encode("be")
