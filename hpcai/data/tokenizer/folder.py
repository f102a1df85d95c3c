"""The files of a tokenizer, as transformers understands them.

transformers spreads a tokenizer over several files, and its classes add special tokens and replace
steps of tokenizer.json. `read` resolves all that into tokenizer.json and tokenizer_config.json,
which transformers still reads alike. Runs store the resolved files, and a run's files count as they
are: its tokens depend on no later version.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.checkpoint import finding, naming
from hpcai.checkpoint.pretrained import hub
from hpcai.errors import CheckpointError

TOKENIZER = "tokenizer.json"
CONFIG = "tokenizer_config.json"
SPECIAL = "special_tokens_map.json"
ADDED = "added_tokens.json"
TEMPLATE = "chat_template.jinja"
TEMPLATES = "additional_chat_templates"

Json = dict[str, Any]

_BLANK = "\u2581"
_FLAGS = ("single_word", "lstrip", "rstrip", "normalized", "special")
_QWEN_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
)


def _byte_level(config: Json, use_regex: bool) -> Json:
    prefix = bool(config.get("add_prefix_space"))
    return {
        "type": "ByteLevel",
        "add_prefix_space": prefix,
        "trim_offsets": True,
        "use_regex": use_regex,
    }


def _gpt2_steps(config: Json) -> Json:
    return {"normalizer": None, "pre_tokenizer": _byte_level(config, use_regex=True)}


def _neox_steps(config: Json) -> Json:
    return _gpt2_steps(config) | {"normalizer": {"type": "NFC"}}


def _qwen_steps(config: Json) -> Json:
    """Return the normalizer and pre-tokenizer of Qwen2's tokenizer class."""
    words = {
        "type": "Split",
        "pattern": {"Regex": _QWEN_WORDS},
        "behavior": "Isolated",
        "invert": False,
    }
    steps = [words, _byte_level(config, use_regex=False)]
    return {
        "normalizer": {"type": "NFC"},
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": steps},
    }


def _llama_steps(config: Json) -> Json:
    """Return the normalizer, pre-tokenizer and decoder of Llama's tokenizer class."""
    decoders: list[Json] = [
        {"type": "Replace", "pattern": {"String": _BLANK}, "content": " "},
        {"type": "ByteFallback"},
        {"type": "Fuse"},
    ]
    scheme = "never"
    if config.get("add_prefix_space") is not False:
        scheme = "always" if config.get("legacy") else "first"
        decoders.append({"type": "Strip", "content": " ", "start": 1, "stop": 0})
    return {
        "normalizer": None,
        "pre_tokenizer": {
            "type": "Metaspace",
            "replacement": _BLANK,
            "prepend_scheme": scheme,
            "split": False,
        },
        "decoder": {"type": "Sequence", "decoders": decoders},
    }


def _gemma_steps(config: Json) -> Json:
    """Return the normalizer and pre-tokenizer of Gemma's tokenizer class."""
    return {
        "normalizer": {"type": "Replace", "pattern": {"String": " "}, "content": _BLANK},
        "pre_tokenizer": {
            "type": "Split",
            "pattern": {"String": " "},
            "behavior": "MergedWithPrevious",
            "invert": False,
        },
    }


class TokenizerClass(NamedTuple):
    """What a class of transformers 5 makes of a tokenizer's files.

    Attributes:
        special: the special tokens, unless the files name others.
        steps: steps(tokenizer_config) returns the fields that replace those of tokenizer.json.
        is_byte_level: the kind of vocabulary for which the steps are meant.
    """

    special: Mapping[str, str]
    steps: Callable[[Json], Json]
    is_byte_level: bool


_END = "<|endoftext|>"
_GPT2_TOKENS = {"unk_token": _END, "bos_token": _END, "eos_token": _END}

CLASSES = {
    "GPT2Tokenizer": TokenizerClass(_GPT2_TOKENS, _gpt2_steps, is_byte_level=True),
    "GPTNeoXTokenizer": TokenizerClass(
        _GPT2_TOKENS | {"pad_token": "<|padding|>"}, _neox_steps, is_byte_level=True
    ),
    "Qwen2Tokenizer": TokenizerClass(
        {"unk_token": _END, "eos_token": _END, "pad_token": _END}, _qwen_steps, is_byte_level=True
    ),
    "LlamaTokenizer": TokenizerClass(
        {"unk_token": "<unk>", "bos_token": "<s>", "eos_token": "</s>"},
        _llama_steps,
        is_byte_level=False,
    ),
    "GemmaTokenizer": TokenizerClass(
        {f"{name}_token": f"<{name}>" for name in ("unk", "bos", "eos", "pad", "mask")},
        _gemma_steps,
        is_byte_level=False,
    ),
}

PLAIN_CLASS = "PreTrainedTokenizerFast"
"""The class that takes tokenizer.json as it is."""

USUAL_CLASSES = {
    "gpt2": "GPT2Tokenizer",
    "qwen3": "Qwen2Tokenizer",
    "gemma": "GemmaTokenizer",
    "gemma2": "GemmaTokenizer",
    "gemma3_text": "GemmaTokenizer",
}
"""By the type of a model, its class if the files name none."""

FIXED_CLASSES = {"qwen2": "Qwen2Tokenizer", "mistral": PLAIN_CLASS, "phi3": PLAIN_CLASS}
"""By the type of a model, its class whatever the files name."""


def of_checkpoint(
    checkpoint: str, names: Collection[str] = hub.COMPANION_FILES
) -> dict[str, bytes]:
    """Return the files in a checkpoint's folder or above it, as `read` does."""
    paths = {
        name: path for name in hub.COMPANION_FILES if (path := finding.find_file(checkpoint, name))
    }
    folder = next((path.parent for path in paths.values()), None)
    return _resolve(folder, paths, names) if folder else {}


def read(folder: Path, names: Collection[str] = hub.COMPANION_FILES) -> dict[str, bytes]:
    """Return by name the contents of those files that a folder has.

    A file that needs no change keeps its bytes.

    Raises: CheckpointError for damaged settings; OSError.
    """
    paths = {name: folder / name for name in hub.COMPANION_FILES if (folder / name).is_file()}
    return _resolve(folder, paths, names)


def _resolve(folder: Path, paths: Mapping[str, Path], names: Collection[str]) -> dict[str, bytes]:
    """Read a folder's tokenizer files, with its tokenizer class and named templates applied."""
    files = {name: path.read_bytes() for name, path in paths.items()}
    if not _is_run_folder(folder):
        try:
            files = _apply_tokenizer_class(folder, files, TOKENIZER in names)
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise CheckpointError(
                f"the {CONFIG} beside {folder / TOKENIZER} is damaged: {error!r:.200}; repair it, "
                "or download it again"
            ) from None
    if named := sorted((folder / TEMPLATES).glob("*.jinja")):
        sources = {}
        if TEMPLATE in files:
            sources["default"] = decoded(files[TEMPLATE], folder / TEMPLATE)
        sources |= {path.stem: decoded(path.read_bytes(), path) for path in named}
        files = with_templates(files, sources)
    return {name: content for name, content in files.items() if name in names}


def _is_run_folder(folder: Path) -> bool:
    """Return whether a folder is an hpcai run or checkpoint, and not a model of transformers."""
    if (folder / hub.CONFIG).exists():
        return False
    markers = ("checkpoints", "events.jsonl", naming.MANIFEST)
    return any((folder / name).exists() for name in markers) or any(folder.glob("step-*"))


def with_templates(files: Mapping[str, bytes], sources: Mapping[str, str]) -> dict[str, bytes]:
    """Return the files with these chat templates, by name.

    Several go into tokenizer_config.json, so no subfolder is needed.
    """
    if sources.keys() == {"default"}:
        return {**files, TEMPLATE: sources["default"].encode()}
    listed = [{"name": name, "template": source} for name, source in sources.items()]
    others = {name: content for name, content in files.items() if name != TEMPLATE}
    return _with_settings(others, {"chat_template": listed})


def with_special_tokens(files: Mapping[str, bytes], special: Mapping[str, str]) -> dict[str, bytes]:
    """Return the files, changed so that `special_tokens` gives exactly these."""
    present = special_tokens(files)
    if present == special:
        return dict(files)
    config = json_object(files.get(CONFIG), CONFIG)
    in_config = _named_tokens(config)
    changes = {
        name: special.get(name)
        for name in {**present, **special}
        if in_config.get(name) != special.get(name)
    }
    others = {name: content for name, content in files.items() if name != SPECIAL}
    return _with_settings(others, changes)


def special_tokens(
    files: Mapping[str, bytes], path_of: Callable[[str], str] = str
) -> dict[str, str]:
    """Return the special tokens of resolved files, by names such as eos_token.

    Raises: CheckpointError.
    """
    token_map = json_object(files.get(SPECIAL), path_of(SPECIAL))
    config = json_object(files.get(CONFIG), path_of(CONFIG))
    return _named_tokens(token_map) | _named_tokens(config)


def _named_tokens(config: Json) -> dict[str, str]:
    """Return the texts of the settings whose names end in _token."""
    texts = {name: _content(value) for name, value in config.items() if name.endswith("_token")}
    return {name: text for name, text in texts.items() if isinstance(text, str)}


def _content(token: Any) -> Any:
    """Return the text of a token, which the files give as a text or as an object with flags."""
    return token.get("content") if isinstance(token, dict) else token


def _with_settings(files: Mapping[str, bytes], changes: Json) -> dict[str, bytes]:
    """Return the files with these settings in tokenizer_config.json; as they are if it has them."""
    config = json_object(files.get(CONFIG), CONFIG)
    if all(config.get(name, ...) == value for name, value in changes.items()):
        return dict(files)
    return {**files, CONFIG: (json.dumps(config | changes, indent=2) + "\n").encode()}


def _apply_tokenizer_class(
    folder: Path, files: dict[str, bytes], with_tokenizer: bool
) -> dict[str, bytes]:
    """Return the files with all that the tokenizer's class would add to them or replace in them."""
    config = json_object(files.get(CONFIG), folder / CONFIG)
    if "added_tokens_decoder" not in config:
        config |= json_object(files.get(SPECIAL), folder / SPECIAL)
        added = optional_object(folder / ADDED)
        config["added_tokens_decoder"] = {
            number: {"content": text} for text, number in added.items()
        }
    if isinstance(config.get("extra_special_tokens"), dict):
        config |= config.pop("extra_special_tokens")

    model = optional_object(folder / hub.CONFIG)
    declared = config.get("tokenizer_class") or model.get("tokenizer_class") or ""
    declared = declared.removesuffix("Fast")
    model_type = model.get("model_type", "")
    name = FIXED_CLASSES.get(model_type) or declared or USUAL_CLASSES.get(model_type, "")
    is_byte_level = re.search(rb'"type":\s*"ByteLevel"', files.get(TOKENIZER, b"")) is not None
    if name == "LlamaTokenizer" and is_byte_level:
        name = PLAIN_CLASS
    if declared in CLASSES and name != declared:
        # the files may come to lie beside another config.json
        files = _with_settings(files, {"tokenizer_class": name})

    tokenizer_class = CLASSES.get(name)
    if tokenizer_class:
        config = {**tokenizer_class.special, **config}
    files = with_special_tokens(files, _named_tokens(config))
    has_settings = (
        tokenizer_class or CONFIG in files or SPECIAL in files or config["added_tokens_decoder"]
    )
    if with_tokenizer and TOKENIZER in files and has_settings:
        steps = (
            tokenizer_class.steps(config)
            if tokenizer_class and tokenizer_class.is_byte_level == is_byte_level
            else {}
        )
        files[TOKENIZER] = _rebuild_tokenizer(files[TOKENIZER], config, steps)
    return files


def _rebuild_tokenizer(raw: bytes, config: Json, steps: Json) -> bytes:
    """Return a tokenizer.json with other steps, and with the added tokens of the settings."""
    try:
        fields = json.loads(raw)
        model = fields["model"]
        vocabulary = model["vocab"]
    except (ValueError, TypeError, KeyError, RecursionError):
        return raw  # the code that builds the tokenizer reports it
    if not isinstance(vocabulary, dict):
        vocabulary = {piece: number for number, (piece, _) in enumerate(vocabulary)}
    changes: Json = {}
    if "merges" in model:
        changes = {
            name: step
            for name, step in steps.items()
            if _normalize_step(step) != _normalize_step(fields.get(name))
        }
        if steps and model.get("ignore_merges"):
            changes["model"] = model | {"ignore_merges": False}
    present = fields.get("added_tokens") or []
    added = _added_tokens(present, config, vocabulary)
    if added != present:
        changes["added_tokens"] = added
    return json.dumps(fields | changes).encode() if changes else raw


def _normalize_step(step: Any) -> Any:
    """Return a tokenizer's step without the fields that cannot change a token, for comparisons."""
    if isinstance(step, list):
        return [_normalize_step(part) for part in step]
    if not isinstance(step, dict):
        return step
    fields = {"use_regex": True} | step
    return {
        name: _normalize_step(value) for name, value in fields.items() if name != "trim_offsets"
    }


def _added_tokens(present: list[Json], config: Json, vocabulary: Mapping[str, int]) -> list[Json]:
    """Return a tokenizer.json's `added_tokens`, extended by those that the settings name."""
    tokens = {token["content"]: token for token in present}
    extra = config.get("extra_special_tokens") or config.get("additional_special_tokens") or []
    special = [config[name] for name in _named_tokens(config)] + extra
    special_texts = [_content(token) for token in special]
    by_id = sorted(config["added_tokens_decoder"].items(), key=lambda pair: int(pair[0]))
    listed = [token for _, token in by_id]
    listed_texts = {token["content"] for token in listed}
    for token, text in zip(special, special_texts, strict=True):
        if text and text not in tokens and text not in listed_texts:
            listed.append(token if isinstance(token, dict) else {"content": text})

    next_id = max([*vocabulary.values(), *(token["id"] for token in present)], default=-1) + 1
    for token in listed:
        text = token["content"]
        if text not in tokens:
            is_special = token.get("special", text in special_texts)
            flags = dict.fromkeys(_FLAGS, False) | {
                "normalized": not is_special,
                "special": is_special,
            }
            tokens[text] = {"id": vocabulary.get(text, next_id), "content": text, **flags}
            next_id = max(next_id, tokens[text]["id"] + 1)
        tokens[text] = tokens[text] | {flag: token[flag] for flag in _FLAGS if flag in token}
    return list(tokens.values())


def optional_object(path: Path) -> Json:
    """Return the object in a file of JSON; an empty one if there is no such file."""
    return json_object(path.read_bytes() if path.is_file() else None, path)


def json_object(raw: bytes | None, path: Path | str) -> Json:
    """Return the object in a file of JSON; an empty one for None. Raises: CheckpointError."""
    try:
        content = {} if raw is None else json.loads(raw)
    except (ValueError, RecursionError) as error:
        raise CheckpointError(f"{path} is not JSON: {error}") from None
    if not isinstance(content, dict):
        raise CheckpointError(
            f"{path} is invalid: expected a JSON object, got {type(content).__name__}"
        )
    return content


def decoded(raw: bytes, path: Path | str) -> str:
    """Return the text of a template's file. Raises: CheckpointError."""
    try:
        return raw.decode()
    except UnicodeDecodeError as error:
        raise CheckpointError(f"{path} is not UTF-8: {error}") from None
