"""TRL's script `sft`: a subclass of Trainer, which is given `args.resume_from_checkpoint`."""

from __future__ import annotations

import json
from pathlib import Path

from tests.zoo.language_model import WORDS, digit_tokenizer
from tests.zoo.package import Package, Resume, Weights


def write_input() -> None:
    import transformers

    digit_tokenizer().save_pretrained("model")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=len(WORDS), num_hidden_layers=1, **sizes)
    transformers.set_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained("model")
    lines = [json.dumps({"text": " ".join(str(7**power))}) for power in range(5, 37)]
    Path("texts").mkdir()
    Path("texts/train.jsonl").write_text("\n".join(lines))


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    from safetensors.torch import load_file

    early, final = (load_file(folder / name / "model.safetensors") for name in ("model", "out"))
    return early, final


PACKAGE = Package(
    title="TRL",
    requirement="trl==1.21.0",
    write_input=write_input,
    command="-m trl.scripts.sft --model_name_or_path model --dataset_name texts --output_dir out "
    "--num_train_epochs 3 --per_device_train_batch_size 2 --learning_rate 0.01 --use_cpu "
    "--bf16 false",
    variables={"HF_HOME": "cache"},
    read_weights=read_weights,
    resume=Resume(check_at=10, verdict="exact"),
)
