"""hpcai changes no function of another library but by a row of its table, and survives without."""

import importlib.util
import json
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from hpcai.common import patches
from tests.support import command

LIBRARIES = ("torch", "accelerate", "transformers", "lightning", "pytorch_lightning", "ase")
MISSING = [name for name in LIBRARIES if importlib.util.find_spec(name) is None]
pytestmark = [
    pytest.mark.timeout(1500),  # the first test of a fixture waits for all its scenarios
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}"),
]

AUDIT = Path(__file__).with_name("programs") / "audit.py"
PAGE = Path(__file__).parents[2] / "docs/reference/process.md"
HOOKS = {"sys.excepthook", "threading.excepthook"}
"""Python documents that programs assign these."""

LAUNCHED = {"PMI_RANK": "0", "PMI_SIZE": "1"}
ALL_OPTIONS = ["--cuda-as-cpu", "--compress", "int8", "--symmetric", "--fsdp-prefetch"]

IMPORTS = """
import importlib, audit, hpcai.torch
print("started")
first = audit.snapshot()
importlib.reload(hpcai)
importlib.reload(hpcai.torch)
assert all(first[place][2] is now[2] for place, now in audit.snapshot().items() if place in first)
audit.report()
"""
TRAINS = """
import audit, torch
torch.distributed.init_process_group("gloo")
torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))(torch.ones(2)).sum().backward()
audit.report()
"""
USES_EVERYTHING = """
print("started")
import argparse, audit, torch, torch_ccl

def work(rank):
    torch.distributed.init_process_group("nccl", "tcp://localhost:1", rank=0, world_size=1)
    list(torch.utils.data.DataLoader([0], num_workers=1, multiprocessing_context="fork"))
    audit.report()

if __name__ == "__main__":
    argparse.ArgumentParser().add_argument("--local_rank")
    torch.multiprocessing.spawn(work)
"""
HOROVOD = """
print("started")
import audit, horovod.torch
horovod.torch.init()
audit.report()
"""
FITS = """
import audit, hpcai
from hpcai.train.__main__ import main
assert main(["--steps", "2", "--run-dir", "run"]) == 0
audit.report()
"""
PLANTS = """
import audit, argparse, pathlib, hpcai, torch
argparse.Namespace.__repr__ = lambda self: ""
pathlib.PurePath.stem = property(lambda self: "")
torch.optim.Optimizer.profile_hook_step = staticmethod(print)
torch.cuda.is_available.__code__ = (lambda: False).__code__
for cell in torch.distributed.broadcast.__closure__:
    cell.cell_contents = print
import colorsys
colorsys.hsv_to_rgb = hpcai.common.log.warn
audit.report()
"""


class Scenario(NamedTuple):
    program: str
    words: list
    variables: dict = {}
    removed: str = ""
    hidden: str = ""


class Outcome(NamedTuple):
    code: int
    output: str
    report: dict


SCENARIOS = {
    "import": Scenario(IMPORTS, ["program"], LAUNCHED),
    "options": Scenario(USES_EVERYTHING, ["hpcai.torch", *ALL_OPTIONS, "program.py"]),
    "horovod": Scenario(HOROVOD, ["hpcai.torch.horovod", "program.py"]),
}
LONG_SCENARIOS = {
    "command": Scenario(TRAINS, ["hpcai.torch", "--pass-local-rank", "--symmetric", "program.py"]),
    "gloo": Scenario(TRAINS, ["hpcai.torch", "--backend", "gloo", "program.py"]),
    "fit": Scenario(FITS, ["program"]),
}

ELSEWHERE = {
    *("world of one", "hosts of DeePMD-kit", "late CUDA variables", "indices of DataLoaders"),
    *("gradients of FSDP2", "files of the resume check", "signals of the resume check"),
}
"""The rows that no scenario applies. The tests of their features have jobs that do."""

NAMES = [
    (row, path)
    for row, patch in patches.PATCHES.items()
    for path in patch.targets + patch.needs
    if row not in ELSEWHERE
]
IN_EVERY_RUN = [
    ("SyncBatchNorm", f"{patches.DDP}._passing_sync_batchnorm_handle"),
    ("pretended GPUs in arguments", "torch.serialization:_get_restore_location"),
    ("encryption of RPC", "torch.distributed.rpc:backend_registry.init_backend"),
]
"""The names whose removal is not `long`: a warning, a refusal, and a guard."""

INDISPENSABLE = {
    *("__init__", "forward", "_check_input_dim"),
    *("Init_thread", "_set_worker_signal_handlers", "_MPI_AVAILABLE", "_rendezvous_handlers"),
    *("default_device_backend_map", "pg_map", "default_pg", "pg_coalesce_state"),
}
"""Names that a class would inherit, or that their own library needs. They are hidden, not deleted."""

BREAK_THE_PROGRAM = {"spawn", "hidden mpi4py", "Intel's bindings", "Horovod's modules"}
"""The rows without which their scenario's program starts, but cannot finish."""


def without(row, path):
    """Return the scenario that applies a row, in which one of its names is missing."""
    if row.startswith("encryption"):
        scenario = SCENARIOS["import"]._replace(variables={"HPCAI_ENCRYPT": "1"})
    else:
        name = {'backend "mpi"': "import", "Horovod's modules": "horovod"}.get(row, "options")
        scenario = SCENARIOS[name]
    if path.endswith("._config"):  # applied by the import that would hide it
        return SCENARIOS["import"]._replace(removed=path)
    is_of_python = path.partition(":")[0] in sys.stdlib_module_names
    if is_of_python or path.replace(":", ".").rpartition(".")[2] in INDISPENSABLE:
        return scenario._replace(hidden=path)
    return scenario._replace(removed=path)


def run_all(folder, scenarios):
    """Return the outcomes of these scenarios, by the same keys."""
    folders = {key: folder / str(number) for number, key in enumerate(scenarios)}
    plans = []
    for key, scenario in scenarios.items():
        plan = scenario._asdict() | {"folder": str(folders[key])}
        folders[key].mkdir()
        (folders[key] / "program.py").write_text(plan.pop("program"))
        plans.append(plan)
    modules = sorted({path.partition(":")[0] for _, path in NAMES} | {"torch._dynamo"})
    (folder / "plan.json").write_text(json.dumps({"modules": modules, "scenarios": plans}))
    words = command.tied([sys.executable, "-u", AUDIT, folder / "plan.json"])
    variables = command.environment(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1")
    subprocess.run(words, env=variables, check=True, timeout=200 + 10 * len(plans))
    return {key: outcome_in(path) for key, path in folders.items()}


def outcome_in(folder):
    report = folder / "report.json"
    return Outcome(
        int((folder / "code").read_text()),
        (folder / "output").read_text(),
        json.loads(report.read_text()) if report.exists() else {},
    )


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    scenarios = SCENARIOS | {"planted": Scenario(PLANTS, ["program"])}
    scenarios |= {name: without(*name) for name in IN_EVERY_RUN}
    scenarios["plain"] = without(*IN_EVERY_RUN[-1])._replace(variables={})
    return run_all(tmp_path_factory.mktemp("audit"), scenarios)


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    scenarios = LONG_SCENARIOS | {name: without(*name) for name in NAMES}
    return run_all(tmp_path_factory.mktemp("sweep"), scenarios)


def check_changes(outcome):
    code, output, report = outcome
    assert code == 0, output
    assert set(report["unlisted"]) <= HOOKS
    assert "version lacks" not in output
    page = PAGE.read_text()
    assert [name for name in report["changed"] if name.rpartition(".")[2] not in page] == []


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_every_change_has_a_row_and_is_on_the_page(outcomes, scenario):
    check_changes(outcomes[scenario])


@pytest.mark.parametrize("scenario", LONG_SCENARIOS)
def test_every_change_of_the_other_commands_has_a_row(sweep, scenario):
    check_changes(sweep[scenario])


def test_planted_patches_are_found(outcomes):
    code, output, report = outcomes["planted"]
    assert code == 0, output
    assert {".".join(name.split(".")[-2:]) for name in report["unlisted"]} == {
        "Namespace.__repr__",
        "PurePath.stem",
        "Optimizer.profile_hook_step",
        "is_available.__code__",
        "broadcast.__closure__",
        "colorsys.hsv_to_rgb",
    }


def test_every_row_is_applied_somewhere(outcomes):
    applied = {row for scenario in SCENARIOS for row in outcomes[scenario].report["applied"]}
    of_other_versions = {row for row, patch in patches.PATCHES.items() if not patch.targets}
    assert applied | of_other_versions | ELSEWHERE == set(patches.PATCHES)


def test_the_command_keeps_no_guards_in_a_job_that_does_not_encrypt(outcomes):
    assert "encryption of groups" in outcomes["import"].report["applied"]
    assert "encryption of groups" not in outcomes["options"].report["applied"]


def test_a_missing_guard_does_not_concern_a_job_that_does_not_encrypt(outcomes):
    code, output, _ = outcomes["plain"]
    # Where PyTorch brings Triton, its bindings report at exit what the audit has kept alive.
    assert (code, output.partition("nanobind: leaked")[0]) == (0, "started\n")


def check_start(row, path, outcome):
    name = patches.dotted(path)
    refusing = [patch for patch in patches.PATCHES.values() if patch.refuses]
    if f"expected {name}, got a version without it" in outcome.output:
        assert any(path in patch.targets + patch.needs for patch in refusing)
        assert outcome.code != 0
    else:
        assert not patches.PATCHES[row].refuses, outcome.output
        assert f"version lacks {name}" in outcome.output, outcome.output
        assert "started" in outcome.output, outcome.output
        if row not in BREAK_THE_PROGRAM:
            assert outcome.code == 0, outcome.output
            assert row not in outcome.report["applied"]


@pytest.mark.parametrize("row, path", IN_EVERY_RUN)
def test_a_missing_name_is_warned_of_or_refused(outcomes, row, path):
    check_start(row, path, outcomes[row, path])


@pytest.mark.parametrize("row, path", NAMES)
def test_the_program_starts_or_is_refused_without_each_name(sweep, row, path):
    check_start(row, path, sweep[row, path])


def test_the_table_names_the_tested_versions_of_pytorch():
    from hpcai.torch.backend.versions import NEWEST, OLDEST

    assert patches.TORCH.versions == "PyTorch {}.{} to {}.{}".format(*OLDEST, *NEWEST)


OTHER_VERSIONS = {
    "pytorch_lightning/__init__.py": "from pytorch_lightning.trainer.trainer import Trainer",
    "pytorch_lightning/trainer/__init__.py": "",
    "pytorch_lightning/trainer/trainer.py": "class Trainer:\n    def run_stage(self): ...",
    "lightning/__init__.py": "",
    "lightning/pytorch/__init__.py": "",
    "lightning/pytorch/trainer/__init__.py": "",
    "lightning/pytorch/trainer/trainer.py": "class Trainer:\n    def _run_stage(self): return 1",
    "transformers/__init__.py": "",
    "transformers/trainer.py": "DEFAULT_CALLBACKS = []\nclass Trainer:\n    def train(self): ...",
    "program.py": """
import pytorch_lightning, transformers.trainer
from lightning.pytorch.trainer.trainer import Trainer
print(Trainer()._run_stage(), transformers.trainer.DEFAULT_CALLBACKS)
""",
}


@command.needs_mpirun
def test_frameworks_of_other_versions_are_imported_and_left_alone(tmp_path):
    for name, text in OTHER_VERSIONS.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    code, out, err = command.run(1, tmp_path / "program.py", program=("-m", "hpcai.torch"))
    assert (code, out) == (0, "1 []\n"), err
    assert "lacks pytorch_lightning.trainer.trainer.Trainer._run_stage, so Lightning saves" in err
    assert "lacks lightning.pytorch.loops._FitLoop.on_advance_end" in err
    assert "lacks transformers.trainer_callback.TrainerCallback" in err
