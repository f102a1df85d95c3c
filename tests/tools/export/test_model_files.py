"""--dtype and --max-shard-size: transformers loads the files, whose bits are PyTorch's."""

import json
import signal
import subprocess
import sys
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

from hpcai import fit
from hpcai.checkpoint import weights
from hpcai.checkpoint.pretrained import hub
from hpcai.common.arguments import Parser
from hpcai.common.xp import DTYPES
from hpcai.errors import UsageError
from hpcai.tools.export import model_files
from hpcai.tools.export.cli import FORMATS, HF_FORMATS, ExportOptions, main
from tests.support.export import tiny
from tests.support.serve.trained import GPT, text, trained

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
safetensors = pytest.importorskip("safetensors.torch")

pytestmark = pytest.mark.slow

TORCH_DTYPES = {"bf16": torch.bfloat16, "f16": torch.float16, "f32": torch.float32}


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def export(words, code=0):
    assert main(words.split()) == code


def load(folder):
    model, problems = transformers.AutoModelForCausalLM.from_pretrained(
        folder, dtype="auto", output_loading_info=True
    )
    assert not any(problems.values()), problems
    return model


def same_bits(a, b):
    return a.dtype == b.dtype and torch.equal(a.view(torch.uint8), b.view(torch.uint8))


def check_sharded_export(source, dtype, form="hf"):
    """Export to `out`, and compare with what transformers makes of the default export."""
    export(f"{source} --to {form} --output default")
    export(f"{source} --to {form} --dtype {dtype} --max-shard-size 7KB --output out")
    expected = load("default").to(TORCH_DTYPES[dtype])
    actual = load("out").state_dict()
    assert all(same_bits(actual[name], x) for name, x in expected.state_dict().items())

    expected.save_pretrained("theirs", max_shard_size="7KB")
    index, theirs = (json.loads(Path(name, hub.INDEX).read_text()) for name in ("out", "theirs"))
    assert index["metadata"] == theirs["metadata"]
    assert index["weight_map"].keys() == theirs["weight_map"].keys()
    files = sorted(Path("out").glob("*.safetensors"))
    for number, file in enumerate(files, 1):
        assert file.name == f"model-{number:05d}-of-{len(files):05d}.safetensors"
        shard = safetensors.load_file(file)
        assert {index["weight_map"][name] for name in shard} == {file.name}
        assert {x.dtype for x in shard.values()} == {TORCH_DTYPES[dtype]}
        assert len(shard) == 1 or sum(x.nbytes for x in shard.values()) <= 7000

    read_back = weights.read("out").arrays
    for name, x in weights.read(source).arrays.items():
        assert np.array_equal(read_back[name], x.astype(np.float32).astype(DTYPES[dtype])), name


@pytest.mark.parametrize("dtype", ["bf16", "f16"])
@pytest.mark.parametrize("family", tiny.FAMILIES)
def test_every_pretrained_family(family, dtype):
    tiny.save(family, Path("base"))
    check_sharded_export("base", dtype)


@pytest.mark.parametrize(
    ("model", "tied", "trained_in", "form"),
    [
        ("gpt", True, "f32", "hf-gpt2"),
        ("gpt", False, "f32", "hf"),
        ("gpt", False, "f64", "hf"),
        ("llama", True, "bf16", "hf"),
        ("llama", False, "f32", "hf"),
    ],
)
def test_a_run_goes_out_and_training_starts_from_it(tmp_path, model, tied, trained_in, form):
    trained(tmp_path, model, text(tmp_path), **GPT, tied=tied, dtype=trained_in)
    check_sharded_export("run", "bf16", form)
    fit(data=text(tmp_path), weights="out", batch=4, steps=1, lr=1e-9, run_dir="next")
    start = weights.read("out").arrays
    for name, x in weights.read("next").arrays.items():
        np.testing.assert_allclose(x, start[name], atol=1e-6)
    export("next --to hf --dtype f16 --output again")
    assert load("again").dtype == torch.float16


def test_adapters_are_merged_before_rounding(tmp_path):
    base = tiny.save("smollm2", Path("base"), "bfloat16")
    trained(tmp_path, None, text(tmp_path), weights="base", lora_rank=2, context=8, lr=0.05)
    check_sharded_export("run", "bf16")
    assert load("default").dtype == torch.float32
    name = "model.layers.0.self_attn.q_proj.weight"
    assert not torch.equal(load("out").state_dict()[name].float(), base.state_dict()[name])


@pytest.mark.parametrize(
    ("field", "dtype"), [("dtype", "f32"), ("torch_dtype", "f16"), (None, "bf16")]
)
def test_the_config_names_the_new_dtype_and_files(field, dtype):
    tiny.save("llama3", Path("base"), "bfloat16")
    path = Path("base", hub.CONFIG)
    config = json.loads(path.read_text()) | {"transformers_weights": hub.WEIGHTS}
    del config["dtype"]
    path.write_text(json.dumps(config | ({field: "bfloat16"} if field else {})))
    check_sharded_export("base", dtype)
    assert json.loads(Path("out", hub.CONFIG).read_text())[field or "dtype"] == DTYPES[dtype].name
    export("out --to hf --max-shard-size 5GB --output one")
    assert [file.name for file in Path("one").glob("model*")] == [hub.WEIGHTS]
    assert load("one").dtype == TORCH_DTYPES[dtype]


def test_files_are_filled_up_to_the_limit(tmp_path):
    sizes = {"a": 9, "b": 2, "c": 2, "d": 1, "e": 4}
    tensors = {name: np.ones(size, np.float32) for name, size in sizes.items()}
    model_files.write(tensors, {}, tmp_path, DTYPES["bf16"], 8)
    files = sorted(tmp_path.glob("*.safetensors"))
    assert ["".join(safetensors.load_file(file)) for file in files] == ["a", "bc", "d", "e"]


@pytest.mark.parametrize(("dtype", "wider"), [("bf16", "f32"), ("f16", "bf16")])
def test_every_tie_and_its_neighbors_round_as_in_torch(tmp_path, dtype, wider):
    ties = np.arange(1 << 20, dtype=np.uint32) << 12
    x = np.concatenate([ties - 1, ties, ties + 1]).view(np.float32)
    x = x[~np.isnan(x)]
    expected = torch.from_numpy(x).to(TORCH_DTYPES[dtype])
    fits = expected.isfinite().numpy() | np.isinf(x)
    model_files.write({"x": x[fits]}, {}, tmp_path, DTYPES[dtype], None)
    assert same_bits(safetensors.load_file(hub.WEIGHTS)["x"], expected[fits])
    first_overflow = np.array([np.nan, np.abs(x[~fits]).min()], np.float32)
    with pytest.raises(UsageError, match=f"x overflows .* take --dtype {wider}"):
        model_files.write({"x": first_overflow}, {}, tmp_path, DTYPES[dtype], None)


def test_an_overflow_in_a_late_file_leaves_nothing(tmp_path, capsys):
    model = tiny.save("llama3", Path("base"))
    model.model.layers[1].mlp.down_proj.weight.data[3, 4] = -7e4
    model.save_pretrained("base")
    export("base --to hf --dtype f16 --max-shard-size 7KB --output out", 2)
    assert (
        "model.layers.1.mlp.down_proj.weight overflows in float16: expected magnitudes up to "
        "65504, got 70000; take --dtype bf16"
    ) in capsys.readouterr().err
    assert not [*tmp_path.glob("*out*")]
    export("base --to hf --dtype bf16 --output out")


TERMINATED = """
import signal
from hpcai.tools.export import cli, model_files
write = model_files.write_tensors
model_files.write_tensors = lambda *args: (write(*args), signal.raise_signal(signal.SIGTERM))
cli.main("base --to hf --max-shard-size 7KB --output out".split())
"""


def test_sigterm_after_the_first_file_leaves_nothing(tmp_path):
    tiny.save("llama3", Path("base"))
    done = subprocess.run([sys.executable, "-c", TERMINATED], timeout=120)
    assert done.returncode == -signal.SIGTERM
    assert not [*tmp_path.glob("*out*")]


def test_an_earlier_export_is_not_mixed_with_a_new_one(capsys):
    tiny.save("llama3", Path("base"))
    export("base --to hf --output out")
    before = {file: file.read_bytes() for file in Path("out").iterdir()}
    export("base --to hf --dtype bf16 --max-shard-size 7KB --output out", 2)
    assert "--output out exists" in capsys.readouterr().err
    assert {file: file.read_bytes() for file in Path("out").iterdir()} == before


def test_memory_is_a_few_tensors_and_not_a_file(monkeypatch):
    sizes = {"vocab_size": 4000, "intermediate_size": 1000, "num_hidden_layers": 8}
    monkeypatch.setattr(tiny, "SIZES", tiny.SIZES | sizes | {"hidden_size": 192})
    largest = max(x.nbytes for x in tiny.save("llama3", Path("base")).parameters())
    monkeypatch.setattr("hpcai.checkpoint.pretrained.config.MAX_JSON_BYTES", 10_000)  # a buffer
    export("base --to hf --output warm-up")  # imports count too
    tracemalloc.start()
    try:
        export("base --to hf --dtype bf16 --max-shard-size 12MB --output out")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert Path("out", hub.INDEX).is_file()
    assert largest < peak < 3.6 * largest < 12e6


@pytest.mark.parametrize("option", ["--dtype f32", "--max-shard-size 5GB"])
def test_other_formats_refuse_the_options(capsys, option):
    for given in ["--from hf", *(f"--to {form}" for form in FORMATS if form not in HF_FORMATS)]:
        export(f"run {given} {option} --output out", 2)
        assert f"{option.split()[0]}: expected --to hf, got {given};" in capsys.readouterr().err


def test_spellings_of_the_values():
    def parse(option):
        return Parser("hpcai.export", None, ExportOptions).parse(["run", "--output=out", option])

    sizes = {"5GB": 5 * 10**9, "1.5 gb": 15 * 10**8, "2GiB": 2**31, "4M": 4 * 10**6, "900": 900}
    assert {size: parse(f"--max-shard-size={size}").max_shard_size for size in sizes} == sizes
    for name, short in {"bfloat16": "bf16", "fp16": "f16", "float32": "f32"}.items():
        assert parse(f"--dtype={name}").dtype == DTYPES[short]
    for wrong in ("", "0", "-1GB", "5XB", "f64"):
        with pytest.raises(UsageError, match="expected a size such as 5GB"):
            parse(f"--max-shard-size={wrong}")
        with pytest.raises(UsageError, match="expected bf16, f16 or f32"):
            parse(f"--dtype={wrong}")
