"""Sentence Transformers: a subclass of Trainer whose batch sampler shuffles by the epoch."""

from __future__ import annotations

from pathlib import Path

from tests.zoo.language_model import WORDS, digit_tokenizer
from tests.zoo.package import Package, Resume, Weights

PROGRAM = """\
from pathlib import Path

from datasets import Dataset
from sentence_transformers import (
    SentenceTransformer,
    SentenceTransformerTrainer,
    SentenceTransformerTrainingArguments,
)
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

pairs = {
    "anchor": [" ".join(str(7**power)) for power in range(5, 69)],
    "positive": [" ".join(str(7**power)[::-1]) for power in range(5, 69)],
}
model = SentenceTransformer("model")
arguments = SentenceTransformerTrainingArguments(
    output_dir="out",
    num_train_epochs=3,
    per_device_train_batch_size=4,
    learning_rate=0.01,
    batch_sampler="no_duplicates",
    use_cpu=True,
)
trainer = SentenceTransformerTrainer(
    model=model,
    args=arguments,
    train_dataset=Dataset.from_dict(pairs),
    loss=MultipleNegativesRankingLoss(model),
)
# True is an error while there is no checkpoint.
trainer.train(resume_from_checkpoint=any(Path("out").glob("checkpoint-*")))
trainer.save_model()
"""


def write_input() -> None:
    import transformers

    digit_tokenizer().save_pretrained("model")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=len(WORDS), num_hidden_layers=1, **sizes)
    transformers.set_seed(0)
    transformers.BertModel(config).save_pretrained("model")
    Path("train.py").write_text(PROGRAM)


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    from safetensors.torch import load_file

    early, final = (load_file(folder / name / "model.safetensors") for name in ("model", "out"))
    return early, final


PACKAGE = Package(
    title="Sentence Transformers",
    requirement="sentence-transformers==6.3.0",
    also_requires=("accelerate", "datasets"),
    write_input=write_input,
    command="train.py",
    variables={"HF_HOME": "cache"},
    read_weights=read_weights,
    resume=Resume(check_at=10, verdict="exact"),
)
