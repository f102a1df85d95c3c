"""Each way to store a tied head and embedding gives the logits that transformers computes for the
same files.
"""

import itertools
import json

import numpy as np
import pytest
from safetensors.numpy import save_file

from hpcai.tools.inference.model import restore

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

pytestmark = pytest.mark.slow

HEAD = "lm_head.weight"
SIZES = {
    "vocab_size": 40,
    "hidden_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "max_position_embeddings": 8,
}
SIZES |= {
    "bos_token_id": 0,
    "eos_token_id": 0,
    "initializer_range": 0.2,
    "tie_word_embeddings": True,
}
MODELS = {
    "gpt2": ("transformer.", "wte.weight", {}),
    "llama": ("model.", "embed_tokens.weight", {"intermediate_size": 8}),
}


def write_tensors(folder, tensors, sharded):
    if not sharded:
        save_file(tensors, folder / "model.safetensors", {"format": "pt"})
        return
    files = {
        name: f"model-0000{1 + (name == HEAD or 'mlp' in name)}-of-00002.safetensors"
        for name in tensors
    }
    for file in set(files.values()):
        save_file(
            {name: tensors[name] for name in tensors if files[name] == file},
            folder / file,
            {"format": "pt"},
        )
    (folder / "model.safetensors.index.json").write_text(
        json.dumps({"metadata": {}, "weight_map": files})
    )


@pytest.mark.parametrize("stored", ["embedding", "head", "both", "two that differ"])
@pytest.mark.parametrize("kind", MODELS)
def test_tied_weights_load_as_in_transformers(tmp_path, kind, stored):
    prefix, embedding, more = MODELS[kind]
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(
        transformers.AutoConfig.for_model(kind, **SIZES, **more)
    )
    tensors = {name: tensor.numpy().copy() for name, tensor in model.state_dict().items()}
    tensors.pop({"embedding": HEAD, "head": prefix + embedding}.get(stored), None)
    if stored == "two that differ":
        tensors[HEAD][20] += 1
    x = np.arange(16, 24)[None]
    for dropped, sharded in itertools.product(("", prefix), (False, True)):
        folder = tmp_path / f"{dropped}{sharded}"
        model.config.save_pretrained(folder)
        write_tensors(
            folder, {name.removeprefix(dropped): array for name, array in tensors.items()}, sharded
        )
        expected = transformers.AutoModelForCausalLM.from_pretrained(folder)(
            torch.from_numpy(x)
        ).logits[0]
        (logits,) = restore(str(folder)).predictor.scores(x)
        np.testing.assert_allclose(
            logits, expected.detach().numpy(), atol=1e-4, err_msg=folder.name
        )
