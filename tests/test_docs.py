"""The docs: every public name is documented and in the reference, tables say what the code does,
and questions are near the first page.
"""

import dataclasses
import doctest
import importlib
import inspect
import re
import sys
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.common import environment
from hpcai.reduce.buckets.counting import Counting, sent_bytes
from hpcai.reduce.reducers.codec_table import CHOICES, by_name
from hpcai.tools.shrink.methods import METHODS
from hpcai.tools.shrink.methods import OPTIONS as METHOD_OPTIONS
from hpcai.train.options.options import GROUPS, Options
from tests.support import pages, reference

pytestmark = pytest.mark.skipif(not pages.DOCS.exists(), reason="installed without docs")
sys.path.append(str(pages.DOCS))

MAKES = {
    "Codec",
    "Layer",
    "tuple[Layer, ...]",
    "Loss",
    "Model",
    "Optimizer",
    "Reducer",
    "Schedule",
    "Sink",
}
"""A function that returns one of these types belongs in the reference, unless INNER lists it."""

INNER = {
    "nn.fields.fcn",
    "optim.groups.located",
    "nn.fields.with_masked_targets",
    "comm.algorithms.compressed.build",
    "comm.algorithms.table.build_joined",
    "reduce.reducers.wire.by_wire",
    "comm.algorithms.table.build",
    "comm.algorithms.node_messages.replace_steps",
    *(
        "nn.lora.adapted",
        "nn.lora.numbered_like",
        "nn.token_rows.with_trained_rows",
        "nn.packed.packed",
    ),
    "nn.losses.with_sample_weights",
    "nn.own_layers.compared_between_ranks",
    "nn.own_layers.with_fresh_gradients",
    *(f"nn.grouped.{name}" for name in ("attention", "capped", "gate", "head_norm", "scaled")),
    "nn.layers.matmul",
    "nn.layers.matmul_gelu",
    "nn.models.default_loss",
    "nn.teacher.distillation_loss",
    "compress.codec.check_payload",
    "reduce.reducers.codec_table.reducer_of",
    "nn.external_model.of_object",
    "nn.fusion.fused",
    "nn.layers.lazy",
    "nn.models.parts",
    "nn.models.with_seed",
    "nn.sequence.sample_dropout",
    "nn.sequence.seeded",
    "nn.rounding.with_rounding",
    "reduce.reducers.reducer.with_foreign_arrays",
    "nn.half.in_16_bits",
    "nn.layers.supports_16_bits",
    "nn.tf32.with_tf32",
    "nn.split_linears.with_split_linears",
    "nn.table.build",
    "compress.blockwise.blockwise",
    "optim.movement.with_movement",
    "reduce.reducers.reducer.in_default_float_mode",
    "reduce.reducers.reducer.with_chunks",
    "reduce.reducers.lengths.with_length_check",
}
"""Functions that only hpcai calls. train/ and strategies/ are internal as a whole."""

QUESTIONS = {
    "all-reduce": "core/collectives.md",
    "predict": "tools/predict.md",
    "resume with more epochs": "training/resume.md",
    "my own loss": "training/own-model.md",
    "how many processes": "core/processes.md",
    "Slurm": "tools/slurm.md",
    "upgrade": "install.md",
    "plot": "tools/report.md",
    "cite": "versions.md",
}
COMMAND = re.compile(r"--([a-z][a-z0-9-]*)")


@pytest.fixture(scope="module")
def listed():
    return reference.names()


def makers():
    """Yield the public functions of all packages that return a codec, a layer and so on."""
    package = Path(hpcai.__file__).parent
    for path in sorted(package.rglob("*.py")):
        if path.relative_to(package).parts[0] in ("train", "strategies"):
            continue
        text = path.read_text()
        module = ".".join(
            path.relative_to(Path(hpcai.__file__).parents[1]).with_suffix("").parts
        ).removesuffix(".__init__")
        for name, gives in re.findall(
            r"^def ([a-z]\w*)\((?:[^()]|\([^()]*\))*\) -> ([^\n]+):$", text, re.MULTILINE
        ):
            if gives in MAKES:
                yield module, name


def test_every_maker_of_a_part_is_in_the_reference(listed):
    documented = {id(reference.reached(name)) for name in listed}
    lacking = [
        f"{module}.{name}"
        for module, name in makers()
        if f"{module}.{name}".removeprefix("hpcai.") not in INNER
        and id(getattr(importlib.import_module(module), name)) not in documented
    ]
    assert not lacking


def test_the_tables_that_come_from_the_code_are_current():
    import tables

    for path in pages.pages():
        page = path.read_text()
        assert page == tables.with_current_tables(page), "run python docs/tables.py"
    assert "`--lr`" in tables.with_current_tables("<!-- table: options optimizer -->\n| old |\n")


def test_makers_are_found():
    names = {name for _, name in makers()}
    assert {
        "top_k",
        "error_feedback",
        "adam",
        "linear",
        "gpt",
        "cosine",
        "mean_squared_error",
        "residual",
    } <= names


def test_every_public_name_is_documented(listed):
    for name in listed:
        target = reference.reached(name)
        assert (target.__doc__ or "").strip(), name
        assert not target.__doc__.startswith(f"{target.__name__}("), (
            f"{name} has only what NamedTuple writes"
        )
        for key, member in vars(target).items() if isinstance(target, type) else ():
            if not key.startswith("_") and (
                inspect.isfunction(member) or isinstance(member, property)
            ):
                assert (inspect.getdoc(member) or "").strip(), f"{name}.{key}"


def test_every_group_of_options_is_on_the_page():
    text = (pages.DOCS / "reference/options.md").read_text()
    assert re.findall(r"<!-- table: options (\w+)", text) == list(GROUPS)


def test_pages_name_no_option_that_there_is_not():
    """Options of other programs stand in blocks of code or behind their program's name."""
    known = {field.name.replace("_", "-") for field in dataclasses.fields(Options)} | {
        "config",
        "print-config",
        "help",
        "help-all",
        "version",
        "encrypt",
    }
    known |= {name.replace("_", "-") for name in (*METHODS, *METHOD_OPTIONS)}
    known |= {name for names in OTHERS.values() for name in names.split()}
    for path in pages.pages():
        if "notes" in path.parts:
            continue
        for name in COMMAND.findall(re.sub(r"<!--.*?-->", "", path.read_text())):
            assert name in known, f"{path.name}: --{name}"


OTHERS = {
    "hpcai data": "test vocab-size special-token end-token",
    "hpcai doctor": "tune largest kernels",
    "hpcai submit": (
        "nodes ranks-per-node time account follow sweep launcher max-restarts signal-seconds "
        "cpus-per-rank gpus-per-rank max-parallel scheduler sbatch qsub select queue partition "
        "checkpoints restart-args save-signal save-command resubmit log-dir restart pt check-time "
        "done-when checkpoint-order fill-command no-fill-command"
    ),
    "hpcai bench": (
        "seconds json collectives forecast batch-per-rank link-gbit latency-us link-file compute-ms "
        "parts begin end rounds"
    ),
    "hpcai serve": (
        "stall-s grace-s answer-s max-body-mib max-response-mib max-requests key-file "
        "ssl-certfile ssl-keyfile host name registry audit policy port"
    ),
    "hpcai registry": "folder key public-key head keep identity",
    "hpcai generate": "prompt max-tokens chat speculate",
    "hpcai predict": "output top rows no-labels keep-columns",
    "hpcai export": "to from max-shard-size",
    "hpcai recommend": "users items user l2",
    "hpcai report": "text",
    "hpcai torch": "compare threads symmetric cuda-as-cpu backend pass-local-rank local "
    "private-buckets fsdp-prefetch mpi-world no-python no-local-rank check-resume check-at "
    "check-steps",
    "examples/burgers": "group-size",
    "users' programs": "devices out checkpoint load load-epoch restore",
    "pip": "force-reinstall no-binary no-cache-dir no-deps no-index find-links",
    "cmake": "build target",
    "mpi4py": "mpi-lib-version",
    "mpirun": "with-ft mca prtemca bind-to map-by",
    "Slurm": "cpu-bind gpus-per-task multi-prog mpi ntasks-per-node exclude pty qos signal",
    "srun": "cpus-per-task distribution gpu-bind gpus gpus-per-node",
    "sbatch": "requeue export time-min dependency",
}
"""The options that the pages name besides those of training, by program."""


def test_every_variable_is_explained():
    text = (pages.DOCS / "reference/variables.md").read_text()
    for name in environment.VARIABLES:
        assert f"`HPCAI_{name}`" in text, name


@pytest.mark.parametrize("question", QUESTIONS)
def test_a_question_is_answered_by_a_page_that_the_first_page_links_to(question):
    first = (pages.DOCS / "index.md").read_text()
    assert f"]({QUESTIONS[question]})" in first
    assert (pages.DOCS / QUESTIONS[question]).exists()


def test_the_index_lists_every_page_once():
    import navigation

    sections = navigation.sections((pages.DOCS / "index.md").read_text())
    assert list(sections) == ["Start", "Core", "Training", "Bridges", "Tools", "Reference"]
    indexed = [page for section in sections.values() for page in section]
    site = [path for path in pages.DOCS.rglob("*.md") if navigation.is_in_manual(path)]
    assert sorted(["index.md", *indexed]) == sorted(str(p.relative_to(pages.DOCS)) for p in site)
    assert all(page.count("/") <= 1 for page in indexed)


def test_linked_files_are_pages_of_the_site():
    import linked

    names = [linked.page_name(path) for path in linked.files()]
    assert len(set(names)) == len(names)
    assert {"notes/comm", "repository/CHANGELOG", "repository/bench/results/headline"} <= set(names)
    assert "repository/tests/standin/README" in names  # through CONTRIBUTING.md


def anchors(path):
    """Return the anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.*)", path.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_between_files_lead_somewhere():
    """On GitHub, whose anchors may differ from those that Sphinx accepts."""
    others = ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "slurm/README.md")
    results = (pages.ROOT / "bench/results").glob("*.md")
    for path in (*pages.pages(), *results, *(pages.ROOT / name for name in others)):
        for name, anchor in re.findall(r"\]\(([^)#:]*)(?:#([^)]*))?\)", path.read_text()):
            target = path.parent / name if name else path
            assert target.exists(), f"{path.name} links to {name}"
            assert not anchor or anchor in anchors(target), f"{path.name} links to {name}#{anchor}"


def test_the_reference_names_the_members_that_it_shows():
    """A bare `:members:` would also show internal members."""
    for path in (pages.DOCS / "reference").glob("*.md"):
        assert not re.search(r":members: *$", path.read_text(), re.MULTILINE), path.name


def test_each_result_names_the_code_that_it_measured():
    """By a commit; README's figures, which each release measures anew, by the version."""
    for path in (pages.ROOT / "bench/results").glob("*.md"):
        pattern = r"hpcai \d\.\d" if path.name == "headline.md" else r"commit `?[0-9a-f]{8}"
        assert re.search(pattern, path.read_text()), path.name


def test_code_on_pages_is_not_wider_than_they_are():
    for path in pages.pages():
        for block in pages.blocks(path):
            assert all(len(line) <= 80 for line in block.text.splitlines()), (
                f"{path.name}: {max(block.text.splitlines(), key=len)}"
            )


def test_blocks_that_do_not_run_say_why():
    for path in pages.pages():
        for block in pages.blocks(path):
            assert block.mark in ("", *pages.MARKS), f"{path.name}: {block.mark}"
            assert block.mark != "not run" or len(block.value) > 10, f"{path.name}: {block.value}"


@pytest.mark.parametrize(("nodes", "per_node"), [(2, 1), (2, 3), (3, 2)])
def test_collectives_send_what_their_page_says(nodes, per_node, monkeypatch, clean_environment):
    import costs

    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    size = nodes * per_node
    nbytes = 3 << 20
    sent = []

    def send(transport, x, to, lane=0, plain=ThreadTransport.send):
        # other lanes make the communicator
        sent.append((transport.rank // per_node, x.nbytes if lane == 0 else 0))
        return plain(transport, x, to, lane)

    monkeypatch.setattr(ThreadTransport, "send", send)
    for row in costs.COLLECTIVES:
        sent.clear()
        threads.run(
            size,
            lambda comm, kind=row.kind: getattr(comm, kind)(
                np.zeros((size, nbytes // 4 // size), np.float32)
            ),
        )
        busiest = max(
            sum(count for source, count in sent if source == node) for node in range(nodes)
        )
        assert busiest == pytest.approx(row.nbytes(nodes, per_node, nbytes), abs=64), row.kind


@pytest.mark.parametrize("size", [2, 4])
def test_reducers_send_what_their_page_says(size):
    import costs

    n = 51_200 * size  # of which a hundredth is whole blocks
    for row in costs.COMPRESSIONS:

        def program(comm, choice=row.choice):
            counting = Counting(comm)
            x = np.random.default_rng(comm.rank).standard_normal(n).astype(np.float32)
            reducer = by_name(choice, size)
            reducer.reduce(x, counting, reducer.init(x))
            return sum(sent_bytes(call, size) for call in counting.calls)

        assert max(threads.run(size, program)) == pytest.approx(row.nbytes(size, n), rel=0.001), (
            row.choice
        )


def test_every_choice_of_compression_is_in_the_table():
    import costs

    known = {row.choice.partition(":")[0] for row in costs.COMPRESSIONS} | {"powersgd"}
    assert known == {choice.partition(":")[0] for choice in CHOICES}


def test_docstrings_become_fields():
    import docstrings

    assert doctest.testmod(docstrings).failed == 0
    rst = "\n".join(
        docstrings.to_rst((inspect.getdoc(hpcai.Communicator.allreduce) or "").splitlines())
    )
    for name in ("Args", "Returns", "Raises", "Cost"):
        assert f":{name}:" in rst
    assert "* **algorithm**: " in rst
    assert "2(N-1)/N n elements" in rst


def test_every_table_that_an_option_names_is_on_the_page():
    """A table of entries: a name in capitals, whose rows have `about`."""
    source = (pages.DOCS / "tables.py").read_text()
    text = (pages.DOCS / "reference/options.md").read_text()
    tables = re.findall(r'^    "([a-z-]+)": [A-Z]+,$', source, re.MULTILINE)
    assert tables == re.findall(r"<!-- table: entries (\S+)", text)
    defined = []
    for path in Path(hpcai.__file__).parent.rglob("*.py"):
        defined += re.findall(
            r"^([A-Z]+) = \{\n(?:    # .*\n)*    \"[^\"]+\": (?:Choice|Source|Algorithm)\(",
            path.read_text(),
            re.MULTILINE,
        )
    assert sorted(defined) == sorted(
        re.findall(r'^    "[a-z-]+": ([A-Z]+),$', source, re.MULTILINE)
    )


def test_citations_and_the_changelog_have_the_version_of_the_code():
    version = hpcai.__version__
    assert f"\nversion: {version}\n" in (pages.ROOT / "CITATION.cff").read_text()
    assert f"version = {{{version}}}" in (pages.DOCS / "versions.md").read_text()
    assert re.search(r"^## (\d.*)", (pages.ROOT / "CHANGELOG.md").read_text(), re.M)[1] == version
