"""The rivals of bench/tools/decoding.py, each in a process of its own.

Needs transformers, torch, ctranslate2 and gguf.

    python -m bench.tools.decoding_rivals convert MODEL FOLDER    # writes the rivals' files
    python -m bench.tools.decoding_rivals transformers|ctranslate2 MODEL FOLDER

A rival reads lines of JSON, and answers each with a line: for [format, prompts, steps] the seconds
of the prompts and of a later step; for [format, windows] the mean loss.
"""

from __future__ import annotations

import json
import os
import sys
from functools import cache
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np

GGUF_TYPES = {"bf16": "BF16", "int8": "Q8_0", "int4": "Q4_0"}
CORES = os.cpu_count() or 1


@cache
def torch_model(model: str, form: str) -> Any:
    """Return transformers' model; for int8 and int4, in f32 with llama.cpp's weights."""
    import torch
    from transformers import AutoModelForCausalLM

    torch.set_num_threads(CORES)
    loaded = AutoModelForCausalLM.from_pretrained(
        model, dtype=torch.bfloat16 if form == "bf16" else torch.float32
    ).eval()
    if form in ("int8", "int4"):
        import gguf

        for name, weight in loaded.named_parameters():
            if weight.ndim == 2:
                weight.data = torch.from_numpy(
                    gguf.dequantize(*_quantize(name, weight.detach().numpy(), form))
                )
    return loaded


def _quantize(name: str, weight: np.ndarray, form: str) -> tuple[np.ndarray, Any]:
    """Return a matrix and its type as llama-quantize writes them.

    With int4, the embedding has 8 bits there too.
    """
    import gguf

    kind = gguf.GGMLQuantizationType[
        GGUF_TYPES["int8" if form == "int4" and "embed" in name else form]
    ]
    return gguf.quantize(weight, kind), kind


def convert(model: str, folder: Path) -> None:
    """Write the model for CTranslate2, and in each format for llama.cpp, without a tokenizer."""
    import ctranslate2
    import gguf

    ctranslate2.converters.TransformersConverter(model).convert(
        str(folder / "ctranslate2"), force=True
    )
    loaded = torch_model(model, "f32")
    config = loaded.config
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, loaded.config.num_hidden_layers)
    for form in GGUF_TYPES:
        writer = gguf.GGUFWriter(folder / f"{form}.gguf", "llama")
        writer.add_context_length(config.max_position_embeddings)
        writer.add_embedding_length(config.hidden_size)
        writer.add_block_count(config.num_hidden_layers)
        writer.add_feed_forward_length(config.intermediate_size)
        writer.add_head_count(config.num_attention_heads)
        writer.add_head_count_kv(config.num_key_value_heads)
        writer.add_layer_norm_rms_eps(config.rms_norm_eps)
        writer.add_rope_freq_base(config.rope_parameters["rope_theta"])
        writer.add_vocab_size(config.vocab_size)
        writer.add_tokenizer_model("none")
        for name, parameter in loaded.named_parameters():
            weight = parameter.detach().numpy()
            if name.endswith(("q_proj.weight", "k_proj.weight")):
                # llama.cpp turns neighboring elements
                weight = (
                    weight.reshape(-1, 2, config.head_dim // 2, weight.shape[1])
                    .swapaxes(1, 2)
                    .reshape(weight.shape)
                )
            data, kind = _quantize(name, weight, form) if weight.ndim == 2 else (weight, None)
            writer.add_tensor(names.get_name(name, try_suffixes=(".weight",)), data, raw_dtype=kind)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
        writer.close()


def run_transformers(
    model: str, folder: Path, form: str, prompts: list[list[int]], steps: int = 0
) -> Any:
    import torch

    loaded = torch_model(model, form)
    tokens = torch.tensor(prompts)
    past = None
    times = [perf_counter()]
    with torch.inference_mode():
        if not steps:
            losses = [loaded(window[None], labels=window[None]).loss.item() for window in tokens]
            return float(np.mean(losses))
        for _ in range(steps + 1):
            output = loaded(tokens, past_key_values=past, use_cache=True, logits_to_keep=1)
            tokens = output.logits.argmax(-1)
            past = output.past_key_values
            times.append(perf_counter())
    return times[1] - times[0], (times[-1] - times[1]) / steps


@cache
def _generator(folder: Path, form: str) -> tuple[Any, list[str]]:
    import ctranslate2

    path = folder / "ctranslate2"
    kind = {"f32": "float32"}.get(form, form)
    generator = ctranslate2.Generator(str(path), compute_type=kind, intra_threads=CORES)
    return generator, json.loads((path / "vocabulary.json").read_text())


def run_ctranslate2(
    model: str, folder: Path, form: str, prompts: list[list[int]], steps: int = 0
) -> Any:
    generator, vocabulary = _generator(folder, form)
    texts = [[vocabulary[token] for token in prompt] for prompt in prompts]
    if not steps:
        return -float(
            np.mean([result.log_probs for result in generator.score_batch(texts, max_batch_size=1)])
        )
    times = [perf_counter()]

    def note(result: Any) -> None:
        if result.batch_id == 0:
            times.append(perf_counter())

    generator.generate_batch(
        texts, max_length=steps + 1, end_token=[], include_prompt_in_result=False, callback=note
    )
    return times[1] - times[0], (times[-1] - times[1]) / (len(times) - 2)


def main(task: str, model: str, folder: str) -> None:
    if task == "convert":
        convert(model, Path(folder))
        return
    run = {"transformers": run_transformers, "ctranslate2": run_ctranslate2}[task]
    for line in sys.stdin:
        print(json.dumps(run(model, Path(folder), *json.loads(line))), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
