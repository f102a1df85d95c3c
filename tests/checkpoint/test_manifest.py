"""Manifests: no field is believed, every refusal names file and field, and what ranks wrote is read
as it was.
"""

import json
import math
import random
import re
import shutil
import subprocess
import sys
from pathlib import Path

import jsonschema
import numpy as np
import pytest

from hpcai.checkpoint import consistency, format, manifest, schema
from hpcai.checkpoint.shards import checksum
from hpcai.errors import CheckpointError
from hpcai.train.history import Progress
from tests.train import mutations
from tests.train.mutations import sealed

pytestmark = pytest.mark.usefixtures("clean_environment")

NAME = "step-000000002"


OF_RANKS = Path(__file__).with_name("rank_shards") / "mesh" / NAME
"""The run of `mutations.good` on one node, as the last writer of format 2 stored it: with a shard
for each rank.
"""


@pytest.fixture(scope="module")
def of_nodes(tmp_path_factory):
    """A checkpoint's folder, with all kinds of arrays."""
    return mutations.good(tmp_path_factory.mktemp("good"))


@pytest.fixture(params=["format 10", "format 2"])
def good(request, of_nodes):
    return of_nodes if request.param == "format 10" else OF_RANKS


@pytest.fixture
def any_text(good):
    return mutations.text_of(good)


@pytest.fixture
def text():
    """Of format 2."""
    return mutations.text_of(OF_RANKS)


def said(raw, name=NAME):
    """Why a manifest is refused, in a short line; nothing if it is not."""
    why = ""
    try:
        manifest.decode(raw, name)
    except schema.SchemaError as refused:
        why = str(refused)
    assert len(why) < 1000
    assert why.isprintable()
    return why


@pytest.mark.slow
def test_written_manifests_fit_the_published_schema(good):
    library = jsonschema.Draft202012Validator
    library.check_schema(manifest.schema_file())
    raw = (good / "manifest.json").read_bytes()
    library(manifest.schema_file()).validate(json.loads(raw))
    assert manifest.read(raw) == json.loads(raw)
    assert manifest.write({k: v for k, v in json.loads(raw).items() if k != "checksum"}) == raw


def test_the_published_schema_has_no_part_that_is_not_used():
    text = json.dumps(manifest.schema_file())
    for name in manifest.schema_file()["$defs"]:
        assert f'"#/$defs/{name}"' in text, name


@pytest.mark.slow
def test_violations_of_the_published_schema_are_refused(any_text):
    library = jsonschema.Draft202012Validator(manifest.schema_file())
    check = schema.check(manifest.schema_file())
    fields = json.loads(any_text + "}")
    refused = 0
    first = fields["shards"][0]
    for shortened in (
        fields["layouts"],
        fields["layouts"][0][1],
        fields["shards"],
        first.get("runs") or first["spans"],
    ):
        del shortened[1:]  # the library is slow
    del fields["meta"]["provenance"]  # where any value fits
    for seed in range(120):
        other, how = mutations.other(random.Random(seed), json.loads(json.dumps(fields)))
        if "within each other" in how or "digits" in how or "parts" in how:
            continue
        value = json.loads(sealed(other), parse_constant=str)
        if not library.is_valid(value):
            refused += 1
            with pytest.raises(schema.SchemaError):
                check(value)
    assert refused > 50


VALUES = [
    "missing",
    "null",
    '"text"',
    '""',
    "1.5",
    "-1",
    "true",
    "NaN",
    "1e400",
    "1e20",
    "9" * 30,
    "9" * 5000,
    "[]",
    "{}",
    "[" * 10_000 + "]" * 10_000,
]
FREE = {  # what may be many things, none of which are arrays
    "meta.compress",
    "meta.cut",
    "meta.buckets",
    "meta.loss_scale",
    "meta.data",
    "meta.options",
    "meta.reading",
    "meta.encoding",
    "meta.inputs",
    "meta.progress.history",
    "meta.progress.loss_sum",
    "meta.progress.best",
    "meta.progress.waited",
    "meta.progress.samples",
    "meta.identity",
    "meta.counters",
    "meta.strategy",
    "meta.provenance",
    "meta.parents",
}


def kinds_of_fields(fields):
    """One way to each field, of which lists have many."""
    seen = {}
    for path in mutations.places(fields):
        seen.setdefault(
            tuple(
                "*" if isinstance(key, int) and len(path) > 2 and i < len(path) - 1 else key
                for i, key in enumerate(path)
            ),
            path,
        )
    return [
        path
        for path in seen.values()
        if path and all(not isinstance(key, int) or key < 6 for key in path)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("value", VALUES, ids=lambda value: value[:8])
def test_every_field_with_an_invalid_value_is_refused_by_name(any_text, value):
    text = any_text
    fields = json.loads(text + "}")
    tried = 0
    for path in kinds_of_fields(fields):
        changed = json.loads(text + "}")
        inner = changed
        for key in path[:-1]:
            inner = inner[key]
        if value == "missing":
            del inner[path[-1]]
        else:
            inner[path[-1]] = "@"
        why = said(sealed(json.dumps(changed)[:-1].replace('"@"', value)))
        field = "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in path).lstrip(
            "."
        )
        if not field.startswith(tuple(FREE)):
            assert why, (field, value)
        if why and not isinstance(path[-1], int):
            assert path[0] in why or path[-1] in why or value in ("9" * 5000, VALUES[-1]), (
                field,
                why,
            )
        tried += 1
    assert tried > 60


def edited(text, edit):
    """A manifest with some fields made otherwise, and the right checksum."""
    fields = json.loads(text + "}")
    edit(fields)
    return sealed(json.dumps(fields)[:-1])


def put(*path_and_value):
    """An edit of one field."""
    *path, last, value = path_and_value

    def edit(fields):
        for key in path:
            fields = fields[key]
        fields[last] = value

    return edit


def overlapping(fields):
    """The second run of a memory begins within the first; the file is as large as it must be."""
    run = next(run for run in fields["shards"][1]["runs"][4:] if run[0] == "memory.0")
    run[1:3] = [run[1] - 1, run[2] - 1] if run[1] else [0, run[2]]
    fields["shards"][1]["runs"][4][1:3] = [2000, 2000 + run[2] - run[1]]


def swapped_layouts(fields):
    fields["layouts"][0], fields["layouts"][1] = fields["layouts"][1], fields["layouts"][0]
    fields["layouts"][1][1][0][2] = fields["layouts"][0][1][0][2]


def one_layout_less(fields):
    del fields["layouts"][3], fields["meta"]["counters"][3]


def another_mesh(fields):
    fields["meta"]["mesh"] = {"dp": 4, "tp": 2, "pp": 1}
    del fields["layouts"][2:], fields["meta"]["counters"][2:]


def without_a_shard(fields):
    del fields["shards"][1]


def twice_a_shard(fields):
    fields["shards"].append(fields["shards"][0])


def memories_of_others(fields):
    run = [run for run in fields["shards"][0]["runs"] if run[0] == "memory.0"][-1]
    run[1:3] = [run[1] + 8, run[2] + 8]


def swapped_files(fields):
    first, second, *_ = fields["shards"]
    first["file"], second["file"] = second["file"], first["file"]


def another_dtype(fields):
    for run in fields["shards"][0]["runs"]:
        run[3] = "int32"


def parameters_that_end_early(fields):
    shard = fields["shards"][0]
    assert shard["runs"][0][6]
    shard["runs"][0][2] -= 32  # whose bits have 4 bytes
    shard["bytes"] -= 4
    for run in shard["runs"][1:]:
        run[4] -= 4


def optimizer_of_some(fields):
    for shard in fields["shards"][4:]:
        for run in shard["runs"]:
            run[0] = run[0].replace("optimizer.mean", "optimizer.other")


FALSE = {
    "another step": (put("step", 3), "step is 3, in a checkpoint that is called step-000000002"),
    "another step done": (
        put("meta", "progress", "step", 1),
        "meta.progress.step is 1, where step is 2",
    ),
    "epochs that were not": (
        put(
            "meta",
            "progress",
            "history",
            [{"step": 3, "loss": 1.0, "test_loss": 1, "test_accuracy": None}],
        ),
        "meta.progress.history[0].step is 3; expected a step after 0, up to 2",
    ),
    "ranks": (put("meta", "ranks", 9), "meta.ranks is 9, where the mesh is 2 x 2 x 2"),
    "a mesh of others": (another_mesh, "layouts do not have each element of the parameter"),
    "layouts": (one_layout_less, "layouts has 3, where the mesh has 2 x 2 places"),
    "no layouts": (put("layouts", []), "layouts is a list of 0"),
    "cut": (
        put("meta", "cut", [[0, 3], [2, 6]]),
        "meta.cut[1] is [2, 6]; expected layers from 3 on",
    ),
    "cut of three": (put("meta", "cut", [[0, 3], [3, 4], [4, 6]]), "meta.cut has 3 stages"),
    "parameter twice": (
        put("meta", "identity", "parameters", 0, ["embedding.position", [8, 16]]),
        "meta.identity.parameters[1][0] is",
    ),
    "a box beyond": (
        put("layouts", 0, 1, 0, 2, [[0, 257], [0, 16]]),
        "layouts[0][1][0][2] is [[0, 257], [0, 16]], of shape [256, 16]",
    ),
    "a scale of text": (put("meta", "inputs", "scale", "1"), "meta.inputs.scale is '1'"),
    **{
        f"{field} {value}": (
            put("meta", "identity", field, value),
            f"meta.identity.{field} is {schema.describe_json(value)}; expected ",
        )
        for field, values in {
            "group": ("x", 32.0, -64, 33, True, None, 10**40),
            "quantized": (5, None, "int5"),
            "hidden_width": ("x", 0),
            "head_width": (8.0,),
            "factors": ([],),
        }.items()
        for value in values
    },
    "a column of no kind": (
        put("meta", "encoding", {"label": None, "columns": [{"name": "a"}]}),
        "meta.encoding.columns[0].kind is missing",
    ),
    "a quantity without mean": (
        put("meta", "encoding", {"label": {"kind": "number", "deviation": 1.0}}),
        "meta.encoding.label is not described by a name and mean and deviation",
    ),
    "categories without values": (
        put("meta", "encoding", {"label": None, "columns": [{"name": "a", "kind": "categories"}]}),
        "meta.encoding.columns[0] is not described by a name and values",
    ),
    "hashed columns without their number of features": (
        put("meta", "encoding", {"label": None, "columns": [{"name": "a", "kind": "hashed"}]}),
        "meta.encoding.hash_bits is missing",
    ),
    "a box of other dims": (put("layouts", 0, 1, 0, 2, [[0, 256]]), "layouts[0][1][0][2] is"),
    "a part that lies elsewhere": (
        put("layouts", 0, 1, 1, 3, 2049),
        "layouts[0][1][1][3] is 2049; the part before ends at 2048",
    ),
    "a size of 4 G": (
        put("layouts", 0, 0, 1 << 32),
        "layouts[0][0] is 4294967296; its parts end at",
    ),
    "boxes that overlap": (
        swapped_layouts,
        "layouts do not have each element of the parameter 'embedding.token'",
    ),
    "a path": (
        put("shards", 0, "file", "../../etc/passwd"),
        "shards[0].file is '../../etc/passwd'; expected text like ^shard-",
    ),
    "an absolute path": (
        put("shards", 0, "file", "/etc/passwd"),
        "shards[0].file is '/etc/passwd'; expected text like ^shard-",
    ),
    "a rank that is none": (
        put("shards", 0, "rank", 8),
        "shards[0].layout is 0; the layout of rank 8",
    ),
    "another layout": (
        put("shards", 0, "layout", 1),
        "shards[0].layout is 1; the layout of rank 0 is 0",
    ),
    "a shard less": (without_a_shard, "shards have"),
    "a shard twice": (
        twice_a_shard,
        "shards[8].file is 'shard-00000-of-00008.safetensors', which is also",
    ),
    "a larger file": (
        put("shards", 0, "bytes", 1 << 40),
        "shards[0].bytes is 1099511627776; its runs end at",
    ),
    "a longer header": (
        put("shards", 0, "header", 0, 1 << 40),
        "shards[0].header[0] is 1099511627776; expected",
    ),
    "a run elsewhere": (
        put("shards", 0, "runs", 0, 4, 8),
        "shards[0].runs do not lie one after the other",
    ),
    "a run of nothing": (
        put("shards", 0, "runs", 0, 1, 1 << 30),
        "shards[0].runs have one of an impossible length",
    ),
    "a run of 4 TB": (
        put("shards", 0, "runs", 0, 2, 1 << 40),
        "shards[0].runs have one of an impossible length",
    ),
    "another dtype": (another_dtype, "shards have params as"),
    "parameters that end early": (parameters_that_end_early, "shards have "),
    "more elements than there are": (
        put("shards", 0, "runs", 0, 6, 1 << 40),
        "shards[0].runs have one of an impossible length",
    ),
    "elements that are not in the file": (
        put("shards", 0, "runs", 0, 6, 1),
        "shards[0].runs do not lie one after the other",
    ),
    "optimizer state of some": (optimizer_of_some, "shards have optimizer."),
    "arrays of no kind": (
        put("shards", 0, "runs", 0, 0, "paramz"),
        "shards[0].runs[0][0] is 'paramz'; expected text like ^(params|",
    ),
    "servers without workers": (
        put("meta", "servers", 2),
        "meta.servers is 2, where the mesh has dp=2",
    ),
    "servers with memories": (
        put("meta", "servers", 1),
        "shards have 2 copies of memory of layout 0, numbered up to 1, where 1 compute gradients",
    ),
    "ranks that have no memory": (
        put("shards", 4, "runs", 3, 0, "memory.7"),
        "shards have 3 copies of memory of layout 2, numbered up to 7",
    ),
}


@pytest.mark.parametrize("edit", [overlapping, memories_of_others, swapped_files])
def test_runs_of_format_2_that_their_file_does_not_have_are_refused(text, tmp_path, edit):
    folder = shutil.copytree(OF_RANKS, tmp_path / NAME)
    (folder / "manifest.json").write_bytes(edited(text, edit))
    assert mutations.outcome(folder, mutations.parameters(OF_RANKS)) == "refused"


@pytest.mark.parametrize("case", FALSE)
def test_inconsistent_fields_are_refused_by_name(text, case):
    edit, words = FALSE[case]
    assert said(edited(text, edit)).startswith(words)


def span_of(array, *place_and_value):
    """An edit of one field of the first shard's span of this array."""

    def edit(fields):
        put(*place_and_value)(
            next(span for span in fields["shards"][0]["spans"] if span[0] == array)
        )

    return edit


def without(*path):
    def edit(fields):
        for key in path[:-1]:
            fields = fields[key]
        del fields[path[-1]]

    return edit


FALSE_OF_NODES = {
    "no kind": (without("kind"), "kind is missing"),
    "a kind that is none": (
        put("kind", "banana"),
        "kind is 'banana'; expected training or model or agent or embeddings",
    ),
    "an agent without its counters": (put("kind", "agent"), "meta.reinforcement is missing"),
    "tables without their info": (put("kind", "embeddings"), "meta.embeddings is missing"),
    "a model of several layouts": (
        put("kind", "model"),
        "layouts has 4; expected 1 in a checkpoint of the kind model",
    ),
    "a training without its progress": (without("meta", "progress"), "meta.progress is missing"),
    "a training without its batch": (
        without("meta", "identity", "batch"),
        "meta.identity.batch is missing",
    ),
    "a shard less": (without("shards", 1), "shards have "),
    "a shard twice": (
        twice_a_shard,
        "shards[3].file is 'shard-00000-of-00003.safetensors', which is also an earlier shard's",
    ),
    "a larger file": (
        put("shards", 0, "bytes", 1 << 40),
        "shards[0].bytes is 1099511627776; its runs end at",
    ),
    "a header past its limit": (
        put("shards", 0, "header", 0, (1 << 26) + 1),
        "shards[0].header[0] is 67108865; expected 67108864",
    ),
    "a layout that is none": (span_of("params", 1, 4), "shards[0].spans["),
    "another dtype": (
        span_of("optimizer.mean", 2, "int32"),
        "shards have optimizer.mean as float32 and as int32",
    ),
    "elements beyond the layout": (
        span_of("params", 4, 1 << 40),
        "shards have params up to element 1099511627776, where",
    ),
    "more zeros than elements": (span_of("params", 7, 1 << 30), "shards[0].spans["),
    "copies of the parameters": (span_of("params", 8, [[0, 2, 1]]), "shards[0].spans["),
    "a residual of no rank": (span_of("memory", 8, []), "shards[0].spans["),
    "a residual of a further rank": (
        span_of("memory", 8, [[0, 3, 1]]),
        "shards have 3 copies of memory of layout 0",
    ),
    "a residual of another rank": (
        span_of("memory", 8, [[0, 3, 2]]),
        "shards have 2 copies of memory of layout 0, numbered up to 2",
    ),
}


@pytest.mark.parametrize("case", FALSE_OF_NODES)
def test_inconsistent_kinds_and_spans_are_refused_by_name(of_nodes, case):
    edit, words = FALSE_OF_NODES[case]
    assert said(edited(mutations.text_of(of_nodes), edit)).startswith(words)


def test_a_shard_for_each_rank_and_one_for_each_node_hold_the_same_arrays(of_nodes):
    older = mutations.parameters(OF_RANKS)
    newer = mutations.parameters(of_nodes)
    assert older.keys() == newer.keys()
    for name in ("params", "optimizer.mean", "memories"):
        old, new = (
            np.concatenate([side[key].ravel() for key in older if key.startswith(name)])
            for side in (older, newer)
        )
        # another processor may prune other weights
        assert np.linalg.norm(new - old) < 0.05 * np.linalg.norm(old), name


def test_bytes_that_are_no_manifest_are_refused(text):
    raw = sealed(text)
    assert said(raw) == ""
    for other, words in {
        b"": "does not end with a checksum",
        b"\xef\xbb\xbf" + raw: "not ASCII",
        raw.decode().encode("utf-16"): "not ASCII",
        raw.decode().encode("utf-16-le"): "does not end with a checksum",
        raw[:-1]: "does not end with a checksum",
        raw + b"\n": "does not end with a checksum",
        raw.replace(b'"step": 2', b'"step": 3'): "differs from its checksum",
        raw.replace(b'"format": 2', b'"format": 11'): "differs from its checksum",
        sealed("[1"): "is not JSON",
        sealed('{"format": 2' + "," * 10): "is not JSON",
        sealed(text + ', "more": ' + "9" * 5000): "has a number of thousands of digits",
        sealed(
            re.sub('"loss_sum": [^,]*', '"loss_sum": 1e400', text)
        ): "meta.progress.loss_sum is inf; expected number",
        sealed(text + ', "step": 2'): "has the field 'step' twice",
        sealed(text + ', "more": 2'): "has the unknown field 'more'",
        sealed(text.replace('"format": 2', '"format": 1')): "does not say format 2 to 10 but 1",
        sealed(
            text.replace('"format": 2', '"format": 11')
        ): "has format 11; this version reads formats up to 10",
        text.replace(
            '"format": 2', '"format": 11'
        ).encode(): "has format 11; this version reads formats up to 10",
        sealed(
            text.replace('"format": 2', '"format": true')
        ): "does not say format 2 to 10 but true",
        sealed(text.replace('"format": 2', '"format": 2.0')): "format is 2.0; expected integer",
        sealed(
            text.replace('"compress"', '"deep": ' + "[" * 40 + "]" * 40 + ', "compress"')
        ): "meta has more than 32 levels of nested lists",
        sealed(text + ', "deep": ' + "[" * 100_000 + "]" * 100_000): "deep",
        sealed(text + ', "more": [' + "[]," * 1_000_000 + "0]"): "more than 1,000,000 values",
        sealed(text + " " * manifest.MAX_BYTES): "more than 16,777,216 bytes",
    }.items():
        why = said(other)
        assert words in why or (
            words == "deep" and ("levels of nested" in why or "unknown field" in why)
        ), (words, why)


def test_losses_that_are_not_finite_come_back_also_from_bare_nan(text):
    progress = Progress(
        2, [{"step": 1, "loss": math.inf, "test_loss": math.nan, "test_accuracy": None}], 1.5, 3
    )
    now = edited(text, put("meta", "progress", progress.fields()))
    before = sealed(
        text.replace(
            json.dumps(Progress(2).fields())[:0] or '"history": []',
            '"history": [' + json.dumps(progress.history[0]) + "]",
        )
    )
    assert b"NaN" in before
    for raw in (now, before):
        actual = Progress.from_fields(manifest.decode(raw, NAME).meta["progress"]).history[0]
        assert actual["loss"] == math.inf
        assert math.isnan(actual["test_loss"])
        assert actual["step"] == 1


def test_reads_the_first_checkpoints_of_format_2(tmp_path):
    """The first of this format did not say how a pipeline was cut nor how gradients travelled, and
    padded shards to other sizes.
    """
    expected = mutations.parameters(OF_RANKS)
    folder = tmp_path / NAME
    shutil.copytree(OF_RANKS, folder)
    fields = json.loads(mutations.text_of(folder) + "}")
    del fields["meta"]["cut"], fields["meta"]["compress"]
    for shard in fields["shards"]:
        raw = (folder / shard["file"]).read_bytes()
        end = shard["header"][0]
        header = raw[8:end].rstrip(b" ")
        header += b" " * (-(8 + len(header)) % 64)
        header = len(header).to_bytes(8, "little") + header
        (folder / shard["file"]).write_bytes(header + raw[end:])
        shard["header"] = [len(header), checksum(header)]
        shard["bytes"] += len(header) - end
        for run in shard["runs"]:
            run[4] += len(header) - end
    (folder / "manifest.json").write_bytes(sealed(json.dumps(fields)[:-1]))
    assert mutations.outcome(folder, expected) == "exact"


def test_a_manifest_that_no_reader_would_take_is_not_written(text, monkeypatch):
    fields = json.loads(text + "}")
    monkeypatch.setattr(manifest, "MAX_VALUES", 100)
    with pytest.raises(
        CheckpointError,
        match=r"manifest.json would have .* values for 8 shards; expected at most 16,777,216 and 100$",
    ):
        manifest.write(fields)
    fields["meta"]["progress"]["loss_sum"] = math.nan
    with pytest.raises(CheckpointError, match="cannot be written"):
        manifest.write(fields)


def test_a_checkpoint_that_does_not_fit_into_memory_is_one_line(good, monkeypatch):
    def none(*_):
        raise MemoryError

    monkeypatch.setattr(format, "_joined_arrays", none)
    with pytest.raises(
        CheckpointError,
        match="step-000000002 has .* bytes, for which there is not enough memory here",
    ):
        format.read(good)


@pytest.mark.slow
def test_mutated_checkpoints_are_refused_by_name_or_exact(good, tmp_path):
    expected = mutations.parameters(good)
    assert mutations.outcome(good, expected) == "exact"
    for seed in range(60):
        copy = tmp_path / str(seed) / good.name
        shutil.copytree(good, copy)
        how = mutations.mutated(random.Random(seed), copy)
        outcome = mutations.outcome(copy, expected)
        assert outcome in ("refused", "exact"), (seed, how, outcome)
        shutil.rmtree(tmp_path / str(seed))


def test_a_shard_whose_header_says_something_else_is_refused(good, tmp_path):
    for seed in range(20):
        copy = tmp_path / str(seed) / good.name
        shutil.copytree(good, copy)
        how = mutations.lying(random.Random(seed), copy)
        if (copy / "manifest.json").read_bytes() == (good / "manifest.json").read_bytes():
            continue  # that shard has no such array
        with pytest.raises(
            CheckpointError, match=r"shard-.* has a header that differs from manifest.json"
        ):
            mutations.parameters(copy)
            pytest.fail(how)


@pytest.mark.slow
@pytest.mark.skipif(
    not Path("/proc/self/statm").exists(), reason="knows by /proc how much memory a process has"
)
def test_mutated_checkpoints_take_little_memory(good, tmp_path):
    command = [sys.executable, "-m", "tests.train.mutations", str(good), "40", "1000"]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=200, cwd=Path(__file__).parents[2]
    )
    assert done.returncode == 0, done.stderr
    assert "refused" in done.stdout


def test_a_base_model_without_the_settings_of_its_adapters_is_refused(text):
    fields = json.loads(text + "}")
    fields["meta"]["identity"]["base"] = "0" * 64
    with pytest.raises(
        schema.SchemaError, match="names a base model, but lacks the settings of its adapters"
    ):
        consistency.check(fields, NAME)


def test_a_column_of_a_date_must_name_its_part(text):
    fields = json.loads(text + "}")
    fields["meta"]["encoding"] = {
        "label": None,
        "columns": [{"name": "day", "kind": "category", "values": [], "date": "sold"}],
    }
    with pytest.raises(schema.SchemaError, match="is of a date, but does not name its part"):
        consistency.check(fields, NAME)


def test_levels_that_the_shards_lack_are_refused(text):
    fields = json.loads(text + "}")
    fields["meta"]["levels"] = [["extra.weight", [2, 3], "int8"]]
    with pytest.raises(
        schema.SchemaError, match=r"have 0 bytes of levels, where meta\.levels has 6"
    ):
        manifest.decode(sealed(json.dumps(fields)[:-1]), NAME)


@pytest.mark.parametrize("limit", ["MAX_BYTES", "MAX_VALUES"])
def test_a_manifest_at_a_limit_is_written_and_read(text, limit, monkeypatch):
    raw = sealed(text)
    fields = json.loads(text + "}")
    size = len(raw) if limit == "MAX_BYTES" else len(re.findall(rb"[,:{\[]", raw))
    monkeypatch.setattr(manifest, limit, size)
    assert said(manifest.write(fields)) == ""
    monkeypatch.setattr(manifest, limit, size - 1)
    assert said(raw).startswith(f"has more than {size - 1:,}")
    with pytest.raises(CheckpointError, match="would have"):
        manifest.write(fields)
