"""Programs that divide the work among their ranks by themselves."""

import json
from pathlib import Path

import pytest

from tests.support import command

pytest.importorskip("torch")
pytestmark = command.needs_mpirun


@pytest.fixture(autouse=True)
def in_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def run(program, **variables):
    """Run a program on two ranks, and return what each has written to RANK.json."""
    Path("program.py").write_text(program)
    code, _, err = command.run(2, "program.py", program=("-m", "hpcai.torch"), **variables)
    assert code == 0, err[-4000:]
    return [json.loads(Path(f"{rank}.json").read_text()) for rank in range(2)]


MEMBER = """
import json, os, sys, torch
member = int(os.environ["OUTER_RANK"])  # torchrun replaces RANK
if "unseeded" in sys.argv:
    torch.distributed.init_process_group("gloo")
else:
    torch.manual_seed(0)
if "own_group" in sys.argv:
    torch.distributed.init_process_group("gloo", "file://" + os.path.abspath("store"), rank=0, world_size=1)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(1 + member):
    model(torch.ones(1)).sum().backward()
    optimizer.step()
with open(f"{os.environ['RESULTS']}/{member}.json", "w") as file:
    json.dump(model.weight.item(), file)
"""


ENSEMBLES = {
    "steps by rank": "run([sys.executable, member])",
    "unseeded under torchrun": "run([*torchrun, member, 'unseeded'])",
    "own directory": "os.mkdir(rank); run([sys.executable, member, 'own_group'], cwd=rank)",
}


@pytest.mark.parametrize("name", ENSEMBLES)
def test_each_rank_trains_a_member_in_a_subprocess(tmp_path, name):
    (tmp_path / "member.py").write_text(MEMBER)
    program = f"""
import functools, os, subprocess, sys
rank, member = os.environ["RANK"], os.path.abspath("member.py")
os.environ["OUTER_RANK"] = rank
run = functools.partial(subprocess.run, check=True)
torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
{ENSEMBLES[name]}
"""
    first, second = run(program, GLOO_SOCKET_IFNAME="lo", RESULTS=str(tmp_path))
    assert first != second


LIGHTNING = """
import json, os, lightning, torch, torchmetrics
from torch.utils.data import DataLoader, DistributedSampler
rank = int(os.environ["RANK"])
samples = torch.ones(8, 1)
loader = DataLoader(samples, 2)
own_part = DataLoader(samples, 2, sampler=DistributedSampler(samples, 2, rank))

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.counted = torchmetrics.SumMetric()
        self.samples = 0

    def training_step(self, x, index):
        self.samples += len(x)
        return self.layer(x).square().mean()

    def test_step(self, x, index):
        self.samples += len(x)
        self.counted.update(len(x))

    def on_test_end(self):
        self.total = self.counted.compute().item()

    def test_dataloader(self):
        return own_part

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

def fit(**given):
    lightning.Trainer(max_epochs=1, barebones=True, **given).fit(model := Model(), loader)
    return model.samples

def test(loaders, **given):
    lightning.Trainer(barebones=True, **given).test(model := Model(), loaders)
    return [model.samples, model.total]

def total_after_test():
    model = Model()
    model.on_test_end = lambda: None
    lightning.Trainer(barebones=True).test(model, loader)
    return model.counted.compute().item()

def report(*seen):
    with open(f"{rank}.json", "w") as file:
        json.dump(seen, file)
"""


def run_lightning(line, **variables):
    pytest.importorskip("lightning")
    return run(LIGHTNING + line, HPCAI_RANKS_PER_NODE="1", **variables)


def test_one_device_on_each_node_sums_the_parts_that_the_program_has_made():
    line = """report(
    fit(devices=1),
    test(own_part, devices=1),
    test(None, devices=1, use_distributed_sampler=False),
    test(loader, devices="auto"),
    fit(),
    test(own_part, devices=1),
    test(None),
    total_after_test(),
)"""
    expected = [4, [4, 8], [4, 8], [8, 8], 4, [4, 8], [4, 8], 8]
    assert run_lightning(line) == 2 * [expected]


@pytest.mark.parametrize(
    "variable", [{"PL_TRAINER_NUM_NODES": "2"}, {"PL_TRAINER_STRATEGY": "ddp"}]
)
def test_the_users_variable_divides_a_test(variable):
    line = "report(test(loader, devices=1))"
    assert run_lightning(line, **variable) == 2 * [[[4, 8]]]


def test_the_parts_of_a_models_own_loader_are_summed_before_any_fit():
    assert run_lightning("report(test(None), test(loader))") == 2 * [[[4, 8], [8, 8]]]
