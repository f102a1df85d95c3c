"""A folder of transformers or a name on the hub opens as a checkpoint; whatever is wrong with it
takes one line.
"""

import json
import os
import re
import subprocess
import sys
import threading
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest import mock
from urllib.request import urlopen

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from hpcai import fit, run_threads
from hpcai.checkpoint import boxes, finding, weights
from hpcai.checkpoint.described import ModelInputs
from hpcai.checkpoint.format import FlatLayout
from hpcai.checkpoint.pretrained import hub, reader, safetensors
from hpcai.checkpoint.pretrained.config import ModelConfig
from hpcai.checkpoint.shards import checksum
from hpcai.comm.base import votes
from hpcai.comm.watchdog import heartbeat
from hpcai.common import memory
from hpcai.errors import CheckpointError, HpcaiError, UsageError
from hpcai.tools.export import peft
from hpcai.tools.inference.engine import Engine
from hpcai.tools.inference.model import restore
from hpcai.train.planning.files import read_options
from tests.support.checkpoint.pretrained_folders import CONFIG, SHARDS, folder_of

KEYS = "model.layers.0.self_attn.k_proj.weight"

MISSING = {"X-Error-Code": "EntryNotFound"}


@pytest.mark.parametrize(
    "changed, fields, words",
    [
        ({}, {"model_type": "mixtral"}, "model_type .mixtral.; expected gpt2 or llama or mistral"),
        ({}, {"model_type": ["llama"]}, "model_type"),
        ({}, {"hidden_act": "relu"}, "hidden_act .relu."),
        ({}, {"rope_scaling": {"rope_type": "mrope"}}, "rope_type of .*got 'mrope'"),
        ({}, {"rope_scaling": "yarn"}, "rope_scaling"),
        ({}, {"rope_interleaved": True}, "rope_interleaved"),
        ({}, {"quantization_config": {"quant_method": "awq"}}, "quantization_config"),
        ({}, {"is_causal": False}, "is_causal false"),
        ({}, {"model_type": "gpt2", "is_causal": False}, "is_causal false"),
        ({}, {"transformers_weights": "best.safetensors"}, "transformers_weights"),
        (
            {},
            {"model_type": "gemma3_text", "rope_parameters": {"rope_theta": 5}},
            "an object for full_attention",
        ),
        ({}, {"hidden_size": None}, "hidden_size null; expected an integer"),
        ({}, {"num_hidden_layers": 10**9}, "num_hidden_layers .* to 1000"),
        ({}, {"num_hidden_layers": 2}, "1 block where config.json says num_hidden_layers 2"),
        ({}, {"num_key_value_heads": 3}, "divisor of num_attention_heads"),
        ({}, {"rms_norm_eps": "small"}, "rms_norm_eps"),
        ({}, {"eos_token_id": "</s>"}, "eos_token_id"),
        ({}, {"intermediate_size": 9}, r"gate_proj.weight has shape \(8, 16\)"),
        ({KEYS: None}, {}, "k_proj.weight is missing"),
        ({KEYS: np.zeros((8, 16), np.int8)}, {}, "got I8"),
        ({KEYS: np.full((8, 16), np.nan)}, {}, "k_proj.weight has values that are not finite"),
        ({"score.weight": np.zeros(2)}, {}, "score.weight, which hpcai's llama lacks"),
    ],
)
def test_an_unsupported_model_is_refused_by_name(tmp_path, changed, fields, words):
    with pytest.raises(HpcaiError, match=words) as refusal:
        restore(folder_of(tmp_path, changed, **fields))
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize(
    "file, damage, words",
    [
        (SHARDS[1], None, f"lacks {SHARDS[1]}, which model.safetensors.index.json lists"),
        (SHARDS[1], lambda raw: raw[:-1], "is damaged: .* lies outside"),
        (SHARDS[1], lambda raw: b"version https://git-lfs", "is damaged: it has no header"),
        (hub.INDEX, lambda raw: raw.replace(b"model-", b"../model-"), "files in its folder"),
        (SHARDS[1], lambda raw: b"\3" + bytes(7) + b"{}", "it has no header"),
        (SHARDS[0], lambda raw: raw.replace(b"[256,16]", b"[-56,16]"), "lies outside"),
        (hub.INDEX, lambda raw: raw.replace(b"model-", b"/model-", 1), "files in its folder"),
        (hub.CONFIG, lambda raw: b"[]", "expected a JSON object"),
        (hub.CONFIG, lambda raw: b"[" * 10**5, "cannot be read"),
    ],
)
def test_a_damaged_folder_is_refused(tmp_path, file, damage, words):
    folder_of(tmp_path)
    (tmp_path / file).write_bytes(damage((tmp_path / file).read_bytes())) if damage else (
        tmp_path / file
    ).unlink()
    with pytest.raises(CheckpointError, match=words):
        finding.newest(str(tmp_path))


def test_a_folder_with_two_versions_of_the_weights_is_refused(tmp_path):
    folder_of(tmp_path)
    (tmp_path / hub.INDEX).unlink()
    save_file({KEYS: np.zeros((8, 16), np.float32)}, tmp_path / "newer.safetensors")
    with pytest.raises(
        CheckpointError, match=r"k_proj.weight in both model-.* and newer.safetensors"
    ):
        finding.newest(str(tmp_path))
    (tmp_path / hub.ADAPTER).write_text("{}")
    with pytest.raises(CheckpointError, match="reads no adapters"):
        finding.newest(str(tmp_path))


def test_a_rank_reads_only_its_part(tmp_path):
    # reading the first head would fail
    keys = np.concatenate([np.full((4, 16), np.nan), np.full((4, 16), 7.0)])
    source = finding.newest(folder_of(tmp_path, {KEYS: keys}))
    flat = np.zeros((4, 4, 16), np.float32)
    second_head = boxes.part("block1/attention/qkv.weight", (32, 16), [(16, 32), (0, 16)], 0)
    source.fill(
        flat.reshape(-1), "params", FlatLayout(flat.size, (second_head,)), [slice(0, flat.size)]
    )
    assert (flat[2] == 7).all()


@pytest.mark.parametrize("settled_s", [0, 1e9], ids=["cached", "just written"])
def test_the_digest_covers_every_element_and_the_config(tmp_path, monkeypatch, settled_s):
    monkeypatch.setattr(safetensors, "SETTLED_S", settled_s)
    head = np.zeros((256, 16), np.float16)
    digests = []
    for version, (value, epsilon) in enumerate([(0, 0.1), (1, 0.1), (0, 0.2), (0, 0.1)]):
        head[128, 3] = value
        folder_of(tmp_path, {"lm_head.weight": head}, rms_norm_eps=epsilon)
        for shard in SHARDS:
            # writes within one tick of the clock would get equal times
            os.utime(tmp_path / shard, (version, version))
        digests.append(finding.newest(str(tmp_path)).digest)
    assert len(set(digests)) == 3
    assert digests[0] == digests[3] == restore(str(tmp_path)).digest
    source = finding.newest(str(tmp_path))
    (tmp_path / SHARDS[0]).unlink()
    with pytest.raises(CheckpointError, match="cannot be read"):
        _ = source.digest


def test_only_its_own_folder_has_the_files_of_a_pretrained_model(tmp_path):
    (tmp_path / "model").mkdir()
    (tmp_path / "tokenizer.json").write_text("{}")
    assert finding.find_file(folder_of(tmp_path / "model"), "tokenizer.json") is None


def test_weights_give_a_run_its_shape(tmp_path):
    arguments = ["--data", "text:book.txt", "--weights", folder_of(tmp_path)]
    options = read_options(arguments)
    assert (
        options.model,
        options.layers,
        options.width,
        options.kv_heads,
        options.hidden_width,
    ) == ("llama", 1, 16, 2, 8)
    assert read_options([*arguments, "--context", "32", "--width", "16"]).context == 32
    for more, words in (
        ("--width=32", "has --width 16, got 32"),
        ("--context=5000", "at most 4096"),
        ("--model=gpt", "llama"),
    ):
        with pytest.raises(UsageError, match=words):
            read_options([*arguments, more])


def test_an_architecture_changes_only_the_settings_that_it_names(tmp_path):
    arguments = [
        "--data",
        "text:book.txt",
        "--weights",
        folder_of(tmp_path, rope_theta=50.0, rms_norm_eps=0.1),
    ]
    stored = json.loads(read_options(arguments).architecture)
    assert (stored["rope"]["rope_theta"], stored["epsilon"]) == (50, 0.1)
    assert json.loads(
        read_options([*arguments, "--architecture", '{"window": 9}']).architecture
    ) == stored | {"window": 9}


def test_too_little_memory_is_said_before_loading_with_what_would_fit(tmp_path, monkeypatch):
    path = folder_of(tmp_path, {KEYS: np.full((8, 16), np.nan)})
    monkeypatch.setattr(memory, "machine", lambda: 15_000)
    with pytest.raises(
        UsageError,
        match=r"9,392 parameters .*: --quantize int8, or 3 such nodes .* a model of 3,7\d\d param",
    ):
        restore(path, quantize="")


def test_the_cache_and_the_context_shrink_to_the_free_memory(tmp_path, monkeypatch):
    restored = restore(folder_of(tmp_path))
    assert Engine(restored).context == 4096
    monkeypatch.setattr(memory, "machine", lambda: 200_000)
    engine = Engine(restored)
    assert engine.context == 16 * engine.pages
    assert 100_000 < engine.pages * 16 * 2 * (4 + 16) * 4 < 160_000


def test_ranks_keep_calling_collectives_during_a_download(monkeypatch):
    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", 0.001)
    calls = threading.Semaphore(0)
    any_true = votes.any_true
    monkeypatch.setattr(
        votes, "any_true", lambda comm, flag: calls.release() or any_true(comm, flag)
    )

    def download():
        return all(calls.acquire(timeout=60) for _ in range(10))

    assert run_threads(2, lambda comm: comm.on_root(download, slow=True)) == [True, True]
    with pytest.raises(CheckpointError, match="does not exist"):
        run_threads(
            2, lambda comm: comm.on_root(lambda: finding.newest("/no/such/model"), slow=True)
        )


@pytest.mark.slow
def test_adapters_keep_their_commit_of_a_model_on_the_hub(tmp_path, monkeypatch, clean_environment):
    monkeypatch.chdir(tmp_path)
    for commit, changed in (("first", {}), ("second", {KEYS: np.zeros((8, 16))})):
        (tmp_path / commit).mkdir()
        folder_of(tmp_path / commit, changed)
    newest = ["first"]
    monkeypatch.setattr(
        hub, "_download_small_files", lambda name: tmp_path / (name.partition("@")[2] or newest[-1])
    )
    monkeypatch.setattr(hub, "download", lambda name, file, revision: tmp_path / revision / file)
    (tmp_path / "text.txt").write_text("to be or not " * 50)
    run = fit(
        data="text:text.txt", weights="owner/tiny", lora_rank=1, context=8, steps=1, run_dir="lora"
    )
    newest.append("second")
    assert all(
        np.array_equal(x, run.parameters[name]) for name, x in weights.read("lora").arrays.items()
    )
    peft.write("lora", tmp_path / "adapter")
    config = json.loads((tmp_path / "adapter" / hub.ADAPTER).read_text())
    assert (config["base_model_name_or_path"], config["revision"]) == ("owner/tiny", "first")


def test_a_mistyped_path_is_no_name_on_the_hub(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "models").mkdir()
    assert all(map(hub.is_name, ("Qwen/Qwen2.5-0.5B", "Qwen/Qwen3-4B@main")))
    assert not any(
        map(
            hub.is_name,
            (
                "runs/gpt",
                "models/llama",
                "./a",
                "../a",
                "/a/b",
                "a/b/c",
                "gpt2",
                "a/step-000000010",
            ),
        )
    )


@pytest.mark.slow
def test_a_name_is_downloaded_from_the_hub_or_refused_in_one_line(tmp_path):
    pytest.importorskip("huggingface_hub")
    served = tmp_path / "served"
    asked = []
    served.mkdir()
    folder_of(served)

    class Hub(BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            file = served / self.path.rpartition("/")[2]
            status = (
                200
                if self.path == "/"
                else 403
                if "/tiny/" not in self.path
                else 200
                if file.is_file()
                else 404
            )
            body = file.read_bytes() if status == 200 and file.is_file() else b""
            self.send_response(status)
            headers = {
                "Content-Length": len(body),
                "ETag": f'"{sha256(body).hexdigest()}"',
                "X-Repo-Commit": "a" * 40,
            }
            if status == 404 and file.name == "chat_template.jinja":  # as a mirror answers
                self.end_headers()
                return
            for name, value in (
                headers | {200: {}, 403: {"X-Error-Code": "GatedRepo"}, 404: MISSING}[status]
            ).items():
                self.send_header(name, str(value))
            self.end_headers()
            self.wfile.write(body * (self.command == "GET"))

        do_HEAD = do_GET

        def log_message(self, *arguments):
            pass

    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        endpoint = f"http://127.0.0.1:{server.server_port}"
        assert urlopen(endpoint).status == 200
        variables = {
            name: value for name, value in os.environ.items() if not name.startswith("HF_")
        }
        variables |= {
            "HF_ENDPOINT": endpoint,
            "HF_HOME": str(tmp_path / "home"),
            "HF_HUB_DISABLE_TELEMETRY": "1",
        }

        def export(name, output, **more):
            command = [
                sys.executable,
                "-m",
                "hpcai.export",
                name,
                "--to",
                "hf",
                "--output",
                str(tmp_path / output),
            ]
            return subprocess.run(
                command,
                env=variables | more,
                capture_output=True,
                text=True,
                timeout=100,
                check=False,
            )

        assert export("owner/tiny", "first").returncode == 0
        refused = export("owner/gated", "second")
        server.shutdown()
    assert refused.returncode
    assert re.fullmatch(r".*no access .* HF_TOKEN\n", refused.stderr)
    assert any(path.endswith(SHARDS[1]) for path in asked)
    assert export("owner/tiny", "offline", HF_HUB_OFFLINE="1").returncode == 0
    expected, actual = (
        weights.read(str(folder)).arrays for folder in (served, tmp_path / "offline")
    )
    assert all(np.array_equal(actual[name], x) for name, x in expected.items())


def architecture_of(**fields):
    return json.loads(
        reader.translate(ModelConfig(CONFIG | fields, "config.json")).options["architecture"]
    )


def test_the_first_name_of_longrope_means_the_same():
    factors = {"short_factor": [1.0, 2.0], "long_factor": [3.0, 4.0]}
    first = architecture_of(model_type="phi3", rope_scaling={"type": "su"} | factors)
    assert first == architecture_of(
        model_type="phi3", rope_parameters={"rope_type": "longrope"} | factors
    )


def test_flags_and_types_of_layers_are_checked():
    with pytest.raises(CheckpointError, match=r"tie_word_embeddings .*; expected true or false"):
        architecture_of(tie_word_embeddings="yes")
    with pytest.raises(CheckpointError, match="expected none for model_type mistral"):
        architecture_of(model_type="mistral", layer_types=["full_attention"])
    for types in (["full_attention"] * 2, ["linear_attention"], "full_attention"):
        with pytest.raises(
            CheckpointError, match="full_attention or sliding_attention for each layer, 1 in all"
        ):
            architecture_of(model_type="gemma2", layer_types=types)


def test_the_default_context_is_1024_or_all_positions():
    for positions, context in ((1023, 1023), (1025, 1024)):
        config = ModelConfig(CONFIG | {"max_position_embeddings": positions}, "")
        assert reader.translate(config).options["context"] == context


def test_a_tensor_whose_bytes_do_not_fit_its_shape_is_refused(tmp_path):
    folder_of(tmp_path)
    shard = tmp_path / SHARDS[0]
    shard.write_bytes(shard.read_bytes().replace(b"[256,16]", b"[255,16]", 1))
    with pytest.raises(
        CheckpointError, match=r"is damaged: .* has 8,192 bytes for the shape \(255, 16\)"
    ):
        finding.newest(str(tmp_path))


def test_a_shard_that_a_rank_does_not_see_is_named(tmp_path):
    source = finding.newest(folder_of(tmp_path))
    (tmp_path / SHARDS[0]).unlink()
    with pytest.raises(
        CheckpointError, match=f"{SHARDS[0]} is missing; all nodes must see the model's folder"
    ):
        weights.arrays_of(source)


def test_a_name_without_the_hubs_package_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    with pytest.raises(
        CheckpointError,
        match=r"owner/tiny does not exist as a folder; .* pip install huggingface_hub",
    ):
        hub.download("owner/tiny", hub.CONFIG, None)


def test_a_name_without_a_config_is_no_model(monkeypatch):
    monkeypatch.setattr(hub, "download", lambda name, file, revision: None)
    with pytest.raises(CheckpointError, match=r"owner/gguf has no config\.json on the hub"):
        finding.newest("owner/gguf")


def test_a_download_that_breaks_off_before_any_weights_is_refused(tmp_path, monkeypatch):
    def download(name, file, revision):
        if file != hub.CONFIG:
            raise CheckpointError("the hub is out of reach")
        return tmp_path / file

    (tmp_path / hub.CONFIG).write_text(json.dumps(CONFIG))
    monkeypatch.setattr(hub, "download", download)
    with pytest.raises(CheckpointError, match="the hub is out of reach"):
        finding.newest("owner/broken-off")
    with pytest.raises(CheckpointError, match="the hub is out of reach"):
        read_options(["--data", "text:book.txt", "--weights", "owner/broken-off"])


def test_the_stored_bytes_of_adapters_are_those_of_their_base_model(tmp_path, clean_environment):
    (tmp_path / "base").mkdir()
    (tmp_path / "text.txt").write_text("to be or not " * 50)
    base = folder_of(tmp_path / "base")
    run = fit(
        data=f"text:{tmp_path / 'text.txt'}",
        weights=base,
        lora_rank=1,
        context=8,
        steps=1,
        run_dir=tmp_path / "lora",
    )
    assert weights.stored_bytes(run.checkpoint) == 2 * 9392  # f16


def test_too_little_memory_for_full_fine_tuning_suggests_adapters(
    tmp_path, monkeypatch, clean_environment
):
    (tmp_path / "base").mkdir()
    (tmp_path / "text.txt").write_text("to be or not " * 50)
    base = folder_of(tmp_path / "base")
    monkeypatch.setattr(memory, "machine", lambda: 15_000)
    with pytest.raises(UsageError, match="--lora-rank 8"):
        fit(
            data=f"text:{tmp_path / 'text.txt'}",
            weights=base,
            context=8,
            steps=1,
            run_dir=tmp_path / "run",
        )


def test_adapters_whose_model_has_left_the_hub_say_so(tmp_path, monkeypatch, clean_environment):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "commit").mkdir()
    folder_of(tmp_path / "commit")
    monkeypatch.setattr(hub, "_download_small_files", lambda name: tmp_path / "commit")
    monkeypatch.setattr(hub, "download", lambda name, file, revision: tmp_path / revision / file)
    (tmp_path / "text.txt").write_text("to be or not " * 50)
    fit(data="text:text.txt", weights="owner/tiny", lora_rank=1, context=8, steps=1, run_dir="lora")
    monkeypatch.setattr(
        hub, "_download_small_files", mock.Mock(side_effect=CheckpointError("owner/tiny is gone"))
    )
    with pytest.raises(
        CheckpointError, match="has only LoRA adapters, and their model owner/tiny is gone"
    ):
        weights.read("lora")


@pytest.mark.parametrize("head, untied", [(np.float32(1), False), (2.0, True), (np.int8(2), False)])
def test_a_head_is_kept_only_if_its_floats_differ_from_the_embedding(tmp_path, head, untied):
    tensors = {
        "model.embed_tokens.weight": np.ones((256, 16)),
        reader.HEAD: np.full((256, 16), head),
    }
    source = finding.newest(folder_of(tmp_path, tensors, tie_word_embeddings=True))
    assert source.was_untied == ("head.token" in weights.arrays_of(source)) == untied


def test_a_folder_is_a_model_of_step_0_that_takes_tokens(tmp_path):
    source = finding.newest(folder_of(tmp_path))
    assert (source.kind, source.step, source.described.spec.seed) == ("model", 0, 0)
    expected = ModelInputs((1024,), 256, context=1024, eos_token_ids=(2, 5), config=CONFIG)
    assert source.described.inputs == expected


def test_digests_that_earlier_runs_have_stored_are_recognized(tmp_path):
    source = finding.newest(folder_of(tmp_path))
    tensors = load_file(tmp_path / SHARDS[0]) | load_file(tmp_path / SHARDS[1])
    sampled = json.dumps(CONFIG, sort_keys=True).encode()
    for name in dict.fromkeys(piece.theirs for piece in source.model.pieces):
        raw = tensors[name].tobytes()
        sampled += raw[:2048] + raw[-2048:]
    assert source.has_digest(checksum(sampled))
    assert not source.has_digest(checksum(b"another"))
    digest = source.digest
    (tmp_path / hub.CONFIG).write_text(json.dumps(CONFIG, sort_keys=True))
    assert finding.newest(str(tmp_path)).has_digest(digest)


@pytest.mark.parametrize("age_s, reads", [(4, 2), (5, 1)])
def test_a_checksum_is_remembered_once_its_file_has_settled(tmp_path, monkeypatch, age_s, reads):
    folder_of(tmp_path)
    tensor = safetensors.stored_tensors(tmp_path)[KEYS]
    now = tensor.path.stat().st_ctime + age_s
    monkeypatch.setattr(safetensors, "time", mock.Mock(time=lambda: now))
    with mock.patch.object(safetensors, "_checksum", wraps=safetensors._checksum) as summed:
        assert tensor.checksum() == tensor.checksum() == checksum(tensor.mapped().tobytes())
    assert summed.call_count == reads


@pytest.mark.parametrize("own", ["manifest.json", "step-000000001", "checkpoints/step-000000001"])
def test_a_folder_of_hpcai_may_have_a_config_too(tmp_path, own):
    assert hub.folder_of(folder_of(tmp_path)) == tmp_path
    (tmp_path / own).mkdir(parents=True)
    assert hub.folder_of(str(tmp_path)) is None


def test_a_cached_model_opens_after_one_failed_download(tmp_path, monkeypatch):
    folder_of(tmp_path)
    download = mock.Mock(side_effect=[tmp_path / hub.CONFIG, CheckpointError("out of reach")])
    monkeypatch.setattr(hub, "download", download)
    assert finding.newest("owner/cached@v1").folder == tmp_path
    assert [call.args[2] for call in download.mock_calls] == ["v1", tmp_path.name]


@pytest.mark.slow
@pytest.mark.parametrize(
    "error, status, file, words",
    [
        ("RevisionNotFoundError", 404, hub.CONFIG, "the hub has no revision v9 of owner/tiny$"),
        ("HfHubHTTPError", 404, hub.CONFIG, "no access"),
        ("HfHubHTTPError", 401, hub.INDEX, "no access"),
        ("HfHubHTTPError", 500, hub.INDEX, "the download failed"),
    ],
)
def test_an_error_of_the_hub_is_explained(monkeypatch, error, status, file, words):
    errors = pytest.importorskip("huggingface_hub.errors")
    failure = getattr(errors, error)("", response=mock.Mock(status_code=status, headers={}))
    monkeypatch.setattr("huggingface_hub.hf_hub_download", mock.Mock(side_effect=failure))
    with pytest.raises(CheckpointError, match=words):
        hub.download("owner/tiny@v9", file, "v9")
