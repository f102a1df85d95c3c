"""The structure of the package: layers, the files where outside libraries enter, and the cost of
importing hpcai.
"""

import ast
import functools
import re
import subprocess
import sys
from pathlib import Path

import pytest

import hpcai
from tests.support import structure

pytestmark = pytest.mark.slow

PACKAGE = Path(hpcai.__file__).parent


LAZY_UPWARD_IMPORTS = [
    "hpcai.torch.resume_check.starts>hpcai.submit.decision",
    "hpcai.torch.resume_check.starts>hpcai.submit.search",
    "hpcai.train.builders.user_objects>hpcai.torch.fit.modules",
]
"""The exceptions to the tiers.

The resume check asks the queue for its decision and its newest checkpoint. train loads the bridge
when a user's model is one of PyTorch.
"""

LIBRARIES = {
    "mpi4py": {"comm/transport/mpi/library.py"},
    "numba": {"ops/numba_compiler.py"},
    "cupy": {"ops/gpu/dispatch.py"},
    "cudnn": {"ops/gpu/cudnn.py"},
    "ml_dtypes": {"common/xp.py"},
    "threadpoolctl": {"ops/blas.py"},
    "jsonschema": {"checkpoint/schema.py"},
    "tqdm": {"run/progress_line.py"},
    "yaml": {"train/options/config_file.py"},
    "xxhash": {
        "common/cells.py",
        "data/fingerprint.py",
        "checkpoint/shards.py",
        "data/loading/changes.py",
        "data/loading/formats/mds.py",
        "data/loading/index.py",
        "data/loading/training.py",
        "data/node_cache.py",
        "reduce/verify.py",
        "torch/sharded/gathers.py",
    },
    "pyarrow": {
        *(
            "data/table/cells.py",
            "data/table/csv_text.py",
            "data/table/formats.py",
            "tools/predict/tables.py",
        ),
        *("data/loading/lazy_arrow.py", "data/loading/writing.py"),
    },
    "soundfile": {"data/loading/media.py"},
    "h5py": {"data/loading/formats/array_files.py"},
    "netCDF4": {"data/loading/formats/array_files.py"},
    "zarr": {"data/loading/formats/array_files.py"},
    "xarray": {"tools/predict/netcdf.py"},
    "PIL": {"data/media/resampling.py", "data/loading/media.py"},
    "pandas": {"data/table/formats.py"},
    "python_calamine": {"data/table/formats.py"},
    "xlsxwriter": {"tools/predict/tables.py"},
    "fsspec": {"checkpoint/remote.py", "common/urls.py", "data/loading/storage.py"},
    "s3fs": set(),
    "tokenizers": {"data/language/text.py", "data/tokenizer/bpe.py"},
    "llguidance": {"tools/inference/grammar.py"},
    "jinja2": {"data/language/chat_sandbox.py"},
    "cryptography": {"tools/registry/signing/keys.py", "comm/launch/identity.py"},
    "huggingface_hub": {"checkpoint/pretrained/hub.py"},
    "dp_accounting": {"train/optional/private/accounting.py"},
    "fastapi": {"tools/serve/web.py"},
    "starlette": {"tools/serve/web.py"},
    "uvicorn": {"tools/serve/listener.py"},
    "pydantic": {
        "tools/serve/chat.py",
        "tools/serve/completions.py",
        "tools/serve/parsing.py",
        "tools/serve/tensors.py",
    },
    "onnx": {"tools/export/onnx/graph.py"},
    "onnxruntime": {"tools/export/onnx/parity.py"},
    "prometheus_client": {"monitor/exposition.py"},
    "tensorboardX": {"monitor/tensorboard.py"},
    "gymnasium": {"tools/rl/library.py"},
    "pynvml": {"monitor/nvidia.py"},
    "matplotlib": {
        "bench/plot.py",
        "common/plots.py",
        "tools/report/chart.py",
        "train/reporting/curve.py",
        "train/reporting/field_plot.py",
        "train/reporting/trace.py",
    },
    "torch": {str(path.relative_to(PACKAGE)) for path in (PACKAGE / "torch").rglob("*.py")},
}


@functools.cache
def imports(path):
    """Modules that a file imports, relative `from package import module` spelled out."""
    found = []
    for node in statements(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0 or PACKAGE not in path.parents, f"{path}: relative import"
            found += [node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names)]
    return found


def statements(node):
    """Yield the statements of a tree, without a look into its many expressions."""
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        for inner in getattr(node, field, ()):
            yield inner
            yield from statements(inner)


FILES = [
    path for path in PACKAGE.rglob("*.py") if path.parent != PACKAGE or path.name != "__init__.py"
]


@pytest.fixture(scope="module")
def modules():
    return structure.parse(PACKAGE)


def test_a_package_imports_only_lower_tiers_and_layers(modules):
    assert set(map(structure.package_of, modules)) - {"__init__", "kernels"} == {*structure.LAYERS}
    assert structure.upward_imports(modules) == LAZY_UPWARD_IMPORTS
    for name, target in (pair.split(">") for pair in LAZY_UPWARD_IMPORTS):
        assert target not in structure.imports(modules, modules[name].body)


def test_the_map_in_the_architecture_has_each_folder_once():
    page = PACKAGE.parent / "docs/architecture.md"
    if not page.exists():
        pytest.skip("installed without docs")
    listing = page.read_text().split("```")[1]
    assert len(listing.splitlines()) <= 40
    for top, entries in re.findall(r"^(\w+)/\n((?: .*\n)+)", listing, re.MULTILINE):
        folders = [path.name for path in (PACKAGE.parent / top).glob("[a-z]*") if has_source(path)]
        assert sorted(re.findall(r"^  (\w+)/", entries, re.MULTILINE)) == sorted(folders)


def has_source(folder):
    """A checkout may keep the bytecode of folders that have moved."""
    return any(path.suffix in (".py", ".cpp", ".hpp", ".cu") for path in folder.rglob("*"))


def test_a_run_of_one_array_saves_and_resumes_without_data_and_nn(tmp_path):
    check = """
import sys, numpy, hpcai
for steps in (1, 2):
    x = numpy.zeros(1)
    with hpcai.Run(sys.argv[1], resume="auto") as run:
        run.track(x=x)
        for _ in run.steps(steps):
            x += steps
assert x == 3, x
assert not {"hpcai.data", "hpcai.nn"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", check, tmp_path / "run"], check=True)


@pytest.mark.parametrize("package", ["hpcai.comm.", "hpcai.reduce.", "hpcai.torch."])
def test_folders_import_only_those_below_them_in_the_packages_map(modules, package):
    text = ast.get_docstring(modules[f"{package}__init__"])
    rooms = ["__init__", *re.findall(r"^(\w+)(?:/|\.py) ", text, re.MULTILINE)]
    depth = {name: rooms.index(name.split(".")[2]) for name in modules if name.startswith(package)}
    for name in depth:
        for target in structure.imports(modules, structure.nodes(modules[name])):
            assert depth.get(target, len(rooms)) >= depth[name], f"{name} imports {target}"


def test_no_file_of_comm_uses_private_members_of_another_object(modules):
    planted = ast.parse("from a import _b; self.c._d; getattr(e, '_f'); vars(g)['_h']; self._i")
    assert set(structure.foreign_private_members(planted)) == {"_b", "_d", "_f", "_h"}
    of_named_tuples = {"_asdict", "_fields", "_make", "_replace"}
    of_libraries = {
        "_exit",
        "_getframe",
        "_current_frames",
        "_DummyThread",
        "_SHUTTING_DOWN",
        "_thread",
        "_current_exceptions",
        "_sizeof",
    }
    of_libraries |= {"_ctypes", "_handle", "_C", "_cuda_getCurrentRawStream"}
    for name, tree in modules.items():
        if ".comm." in name:
            used = set(structure.foreign_private_members(tree))
            assert not used - of_named_tuples - of_libraries, name


@pytest.mark.parametrize(
    "package, insiders", [("reduce", ["reduce"]), ("comm", ["comm", "reduce", "doctor", "bench"])]
)
def test_other_packages_use_only_the_front(modules, package, insiders):
    front = ast.walk(modules[f"hpcai.{package}.__init__"])
    offered = {
        node.asname.lstrip("_") for node in front if isinstance(node, ast.alias) and node.asname
    }
    assert all(hasattr(getattr(hpcai, package), name) for name in offered)
    for path in FILES:
        if path.relative_to(PACKAGE).parts[0] not in insiders:
            for name in imports(path):
                inner = name.partition(f"hpcai.{package}.")[2]
                is_open = inner.startswith(("launch", "threads"))
                assert not inner or is_open or inner in offered, f"{path} imports {name}"


def test_only_a_lazy_package_imports_by_a_string(modules):
    assert structure.string_importers(modules) == ["hpcai.ops.__init__"]


def test_class_names_are_unique(modules):
    assert structure.repeated_classes(modules) == []


def test_an_outside_library_enters_in_its_own_files():
    for path in FILES:
        here = str(path.relative_to(PACKAGE))
        for library in {module.partition(".")[0] for module in imports(path)} & LIBRARIES.keys():
            assert here in LIBRARIES[library], f"{here} imports {library}"


def test_a_plain_run_loads_nothing_optional(tmp_path):
    check = """
import sys
from hpcai.train.__main__ import main
assert main(["--steps", "2"]) == 0
print(*(name[6:] or "." for name in sys.modules if name.partition(".")[0] == "hpcai"))
"""
    printed = subprocess.check_output([sys.executable, "-c", check], cwd=tmp_path, text=True)
    loaded = printed.splitlines()[-1].split()
    optional = (
        "train.optional.",
        "strategies.wrappers.compressed",
        "comm.gpu.device",
        "data.table",
        "data.loading",
        "checkpoint.pretrained.reader",
    )
    assert [name for name in loaded if name.startswith(optional)] == ["train.optional.callbacks"]


def test_no_file_imports_a_test_file():
    for path in Path(__file__).parent.rglob("*.py"):
        assert not [name for name in imports(path) if re.search(r"\btest_", name)], path


def test_no_import_cycle_not_even_in_functions_or_for_types(modules):
    planted = {"a": ast.parse("import b"), "b": ast.parse("def late():\n    import a")}
    assert structure.import_cycle(planted)
    assert structure.import_cycle(modules) == []


def test_importing_hpcai_starts_nothing():
    check = """
import sys, time
import numpy
begin = time.process_time()
import hpcai
assert time.process_time() - begin < 0.3
dir(hpcai)
hpcai.nn.mlp, hpcai.nn.linear("hidden", 2, 3), hpcai.nn.relu(), hpcai.nn.mean_squared_error()  # nor does a model that does regression
for name in ("mpi4py", "numba", "cupy", "yaml", "xxhash", "fsspec", "torch", "pyarrow"):
    assert name not in sys.modules, name
"""
    subprocess.run([sys.executable, "-c", check], check=True)


def test_every_module_has_its_mirror_or_is_tested_through_one():
    """tests/ mirrors hpcai/: no test folder without its package."""
    for folder in (Path(__file__).parent).iterdir():
        if any(folder.glob("test_*.py")) and folder.name not in (
            "bench",
            "cuda",
            "released",
            "scale",
            "zoo",
        ):  # cuda mirrors kernels/cuda
            assert (PACKAGE / folder.name).is_dir(), folder


def test_no_test_file_is_skipped_from_its_middle():
    """An importorskip outside a function skips the whole file, also the tests above it that need no
    such library.
    """
    for path in Path(__file__).parent.rglob("test_*.py"):
        has_tests = False
        for statement in ast.parse(path.read_text()).body:
            if isinstance(statement, ast.FunctionDef | ast.ClassDef):
                has_tests |= statement.name.lower().startswith("test")
            elif has_tests:
                assert "importorskip" not in ast.unparse(statement), f"{path}:{statement.lineno}"


def test_doctests():
    import doctest
    import importlib.util
    import linecache

    count = 0
    for path in FILES:
        name = "hpcai." + ".".join(path.relative_to(PACKAGE).with_suffix("").parts)
        if name.endswith(("__main__", "cuda")) or (
            name.startswith("hpcai.torch") and importlib.util.find_spec("torch") is None
        ):
            continue
        try:
            module = importlib.import_module(name.removesuffix(".__init__"))
        except ModuleNotFoundError as error:  # of an extra that is not installed
            if error.name in LIBRARIES:
                continue
            raise
        linecache.clearcache()  # doctest checks each file in it, for each docstring
        result = doctest.testmod(module, optionflags=doctest.ELLIPSIS)
        assert result.failed == 0, name
        count += result.attempted
    assert count > 10
