"""Programs that relied on the pages about PyTorch, and on the list of patches."""

import json

import pytest

from tests.support import command
from tests.support.sentences import kept_by

pytest.importorskip("torch")
pytestmark = command.needs_mpirun

LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo"}


def run(version, folder, program, **variables):
    """Run a program on two ranks, and return what each has written to RANK.json."""
    (folder / "program.py").write_text(program)
    version.output("mpirun -n 2 hpcai torch program.py", folder, limit=150, **LOOPBACK, **variables)
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]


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


@kept_by("0.6.0", "0.7.0")
@pytest.mark.parametrize("name", ENSEMBLES)
def test_each_rank_trains_a_member_in_a_subprocess(version, tmp_path, name):
    """0.6, torch.md: "Processes that a rank starts are not MPI ranks, so their groups use Gloo." """
    (tmp_path / "member.py").write_text(MEMBER)
    program = f"""
import functools, os, subprocess, sys
rank, member = os.environ["RANK"], os.path.abspath("member.py")
os.environ["OUTER_RANK"] = rank
run = functools.partial(subprocess.run, check=True)
torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
{ENSEMBLES[name]}
"""
    first, second = run(version, tmp_path, program, RESULTS=str(tmp_path))
    assert first != second


@kept_by("0.6.0", "0.7.0")
def test_a_program_and_its_children_read_their_own_python_path(version, tmp_path):
    """0.7, process.md lists the variables that `hpcai torch` sets. PYTHONPATH is not among them."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text("MARK = 'mine'")
    program = """
import json, os, subprocess, sys
look = "import os, sitecustomize; print(sitecustomize.MARK, os.environ['PYTHONPATH'], end='')"
seen = ["mine " + os.environ["PYTHONPATH"]]
for variables in None, dict(os.environ):
    seen.append(subprocess.check_output([sys.executable, "-c", look], env=variables, text=True))
with open(os.environ["RANK"] + ".json", "w") as file:
    json.dump(seen, file)
"""
    path = f"{tmp_path}/site:{version.variables()['PYTHONPATH']}"
    assert run(version, tmp_path, program, PYTHONPATH=path) == 2 * [3 * [f"mine {path}"]]


@kept_by("0.6.0", "0.7.0")
def test_a_program_starts_itself_again_with_another_variable(version, tmp_path):
    """0.6, torch.md: "Your program stays as it is." Python reads PYTHONHASHSEED only at its start."""
    program = """
import json, os, sys
if os.environ.get("PYTHONHASHSEED") != "7":
    os.execve(sys.executable, [sys.executable, *sys.argv], os.environ | {"PYTHONHASHSEED": "7"})
import torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.all_reduce(total := torch.ones(1))
with open(f"{dist.get_rank()}.json", "w") as file:
    json.dump(total.item(), file)
dist.barrier()
dist.destroy_process_group()
"""
    assert run(version, tmp_path, program) == [2, 2]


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

def report(*seen):
    with open(f"{rank}.json", "w") as file:
        json.dump(seen, file)
"""


def run_lightning(version, folder, line, ranks_per_node=1, **variables):
    pytest.importorskip("lightning")
    variables["HPCAI_RANKS_PER_NODE"] = str(ranks_per_node)
    return run(version, folder, LIGHTNING + line, **variables)


@kept_by("0.6.0", "0.7.0")
def test_one_device_on_each_node_sums_the_parts_that_the_program_has_made(version, tmp_path):
    """0.7, process.md, of `devices=1`: "With one rank on each node it still gets all nodes"."""
    line = """report(
    fit(devices=1),
    test(own_part, devices=1),
    test(None, devices=1, use_distributed_sampler=False),
    test(loader, devices="auto"),
    fit(),
    test(own_part, devices=1),
)"""
    expected = [4, [4, 8], [4, 8], [4, 8], 4, [4, 8]]
    assert run_lightning(version, tmp_path, line) == 2 * [expected]


@kept_by("0.6.0", "0.7.0")
def test_the_users_number_of_nodes_divides_a_test(version, tmp_path):
    """As above. The variable says what the program means, so it needs no edit."""
    line = "report(test(loader, devices=1))"
    assert run_lightning(version, tmp_path, line, PL_TRAINER_NUM_NODES="2") == 2 * [[[4, 8]]]


LATER_AUTO = 'report(fit(), fit(devices="auto"), rank == 0 and fit(devices="auto"))'


@kept_by("0.6.0", "0.7.0")
def test_a_later_auto_trainer_fits_alone_on_a_node(version, tmp_path):
    """0.6, torch.md: only a `Trainer` "without `devices` and `num_nodes`" gets the ranks."""
    assert run_lightning(version, tmp_path, LATER_AUTO, 2) == [[4, 8, 8], [4, 8, False]]


@kept_by("0.6.0")
def test_a_later_auto_trainer_spans_nodes_of_one_rank(version, tmp_path):
    """0.7 let each rank train its own model here, as if it were rank 0."""
    assert run_lightning(version, tmp_path, 'report(fit(), fit(devices="auto"))') == 2 * [[4, 4]]


@kept_by("0.7.0")
def test_one_node_lets_a_later_auto_trainer_fit_alone(version, tmp_path):
    """0.7, process.md: it gets all nodes "unless an earlier Trainer had other arguments for them".

    The program of that sentence now needs `num_nodes=1`.
    """
    line = LATER_AUTO.replace('"auto"', '"auto", num_nodes=1')
    assert run_lightning(version, tmp_path, line) == [[4, 8, 8], [4, 8, False]]


ASE = """
import json, os, ase.io, ase.parallel
ase.io.write("atoms.xyz", ase.Atoms("H"), append=True)
with open(os.environ["RANK"] + ".json", "w") as file:
    json.dump(ase.parallel.world.size, file)
"""


@kept_by("0.6.0", "0.7.0")
def test_only_rank_0_writes_in_the_parallel_mode_of_ase(version, tmp_path):
    """0.7, packages.md: "If you want ASE's parallel mode, set ASE_PARALLEL_WORLD_HOOK=..."."""
    pytest.importorskip("ase")
    assert run(version, tmp_path, ASE, ASE_PARALLEL_WORLD_HOOK="ase.hook_mpi4py") == [2, 2]
    assert (tmp_path / "atoms.xyz").read_text().count("\nH ") == 1


@kept_by("0.7.0")
def test_ase_is_serial(version, tmp_path):
    """0.7, packages.md: "Under `hpcai torch` each rank reads and writes its own files"."""
    pytest.importorskip("ase")
    assert run(version, tmp_path, "from mpi4py import MPI" + ASE) == [1, 1]


TRAININGS = """
import copy, json, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo")
rank = dist.get_rank()

def equals_plain_training(wrap, width):
    torch.manual_seed(0)
    plain = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(3)))
    model = wrap(copy.deepcopy(plain))
    optimizers = [torch.optim.SGD(each.parameters(), 0.1) for each in (plain, model)]
    for x in torch.randn(5, 2, width):
        for each, optimizer, batch in zip((plain, model), optimizers, (x, x[rank])):
            optimizer.zero_grad()
            each(batch).square().mean().backward()
            optimizer.step()
    return torch.allclose(plain(x), model(x), atol=1e-5)

def sharded(model):
    for module in *model, model:
        fully_shard(module)
    return model

def with_views(model):
    return torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)

dist.all_reduce(total := torch.full((1000,), 1.5 + rank, dtype=torch.bfloat16))
seen = [
    equals_plain_training(sharded, 8),
    equals_plain_training(torch.nn.parallel.DistributedDataParallel, 1024),
    equals_plain_training(with_views, 1024),
    total.unique().tolist() == [4],
]
with open(f"{rank}.json", "w") as file:
    json.dump(seen, file)
"""


@kept_by("0.6.0", "0.7.0")
@pytest.mark.parametrize("ranks_per_node", ["1", "2"])
def test_prefetch_and_shared_buckets_change_no_weights(version, tmp_path, ranks_per_node):
    """0.6, torch.md: "hpcai all-gathers the next block's weights", and the buckets "move in the
    second step". 0.7 does both less often, which may cost only time.
    """
    seen = run(version, tmp_path, TRAININGS, HPCAI_RANKS_PER_NODE=ranks_per_node)
    assert seen == 2 * [4 * [True]]
