"""Where the next start of a program of Lightning or Trainer begins.

The frameworks take long to import, so each start is a fork of one process that has imported them.
It is one rank, with the variables of mpirun and of its job.
"""

import importlib.util
import json
import shutil
import subprocess
import sys

import pytest

from tests.support.pages import with_this_python
from tests.support.tied import tied

MISSING = [name for name in ("lightning", "transformers") if not importlib.util.find_spec(name)]
pytestmark = pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}")


FORKS = """
import gc, json, os, runpy, sys
import lightning
from transformers import Trainer

gc.freeze()
for line in sys.stdin:
    folder, variables, words = json.loads(line)
    if child := os.fork():
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
        continue
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(variables)
    sys.argv[1:] = words
    log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    for stream in (1, 2):
        os.dup2(log, stream)
    runpy.run_module("hpcai.torch", run_name="__main__")
    break
"""


NOTES = """
import glob, os, signal, sys, torch

def note(step):
    print(step, file=open("steps", "a"), flush=True)
    if step == int(os.environ["STOP"]):
        signal.raise_signal(signal.SIGUSR1)
"""


LIGHTNING = """
import lightning
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger

class Model(lightning.LightningModule):
    def __init__(self, rate=0.1, width=1):
        super().__init__()
        if rate != 0.1:
            self.save_hyperparameters()
        self.rate = rate
        self.net = torch.nn.Linear(1, width)
        self.register_buffer("steps", torch.tensor(0))

    def training_step(self, x):
        self.steps += 1
        note(int(self.steps))
        return self.net(x).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.rate)

def fit(model, directory="ckpt", last=False, steps=6, **given):
    keeper = ModelCheckpoint(directory, save_last=last)
    quiet = {"enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(max_steps=steps, callbacks=[keeper], logger=CSVLogger("."), **quiet)
    trainer.fit(model, torch.utils.data.DataLoader(torch.ones(6, 1)), **given)
"""


TRAINER = """
import transformers
from transformers.trainer_utils import get_last_checkpoint

class Model(transformers.PreTrainedModel):
    config_class = transformers.PretrainedConfig

    def __init__(self, config):
        super().__init__(config)
        self.net = torch.nn.Linear(1, 1)
        self.post_init()

    def forward(self, x):
        return {"loss": self.net(x).sum()}

class Notes(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        note(state.global_step + 1)

def make(*callbacks, model=None, **options):
    options = {"max_steps": 6, "save_steps": 2, "use_cpu": True, "report_to": []} | options
    args = transformers.TrainingArguments("out", disable_tqdm=True, **options)
    model = model or Model(transformers.PretrainedConfig())
    samples = [{"x": torch.ones(1)}] * 48
    return transformers.Trainer(model, args, train_dataset=samples, callbacks=[Notes(), *callbacks])

def stock(**options):
    trainer = make(**options)
    trainer.train(resume_from_checkpoint=trainer.args.resume_from_checkpoint)
"""


ALL = [1, 2, 3, 4, 5, 6]
REST = [4, 5, 6]
OFFLINE = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
ONE_RANK = {
    f"OMPI_COMM_WORLD_{name}": value
    for name, value in {"RANK": "0", "SIZE": "1", "LOCAL_RANK": "0", "LOCAL_SIZE": "1"}.items()
}


def slurm(job, restarts=0):
    """Return the variables of a job of `hpcai submit`."""
    numbers = {"SLURM_JOB_ID": job, "SLURM_NTASKS": 1, "SLURM_RESTART_COUNT": restarts}
    return numbers | {"HPCAI_JOB_FILE": f"job-{job}"}


def pbs(job, restarts=0):
    return {"PBS_JOBID": job, "HPCAI_RESTARTS": restarts, "HPCAI_JOB_FILE": f"job-{job}"}


@pytest.fixture(scope="module")
def forks():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    variables = with_this_python() | OFFLINE
    words = tied([sys.executable, "-c", FORKS])
    with subprocess.Popen(words, env=variables, **pipes) as process:
        yield process


@pytest.fixture
def program(forks, tmp_path):
    """Return a function that writes train.py, and returns the function that starts it."""
    # Lightning may ask for a requeue itself, which must not reach a real Slurm.
    (tmp_path / "scontrol").symlink_to(shutil.which("false"))

    def start(*arguments, stop=0, code=None, **variables):
        """Run train.py, with a preemption in the step `stop`. Return the steps that it made."""
        steps = tmp_path / "steps"
        steps.write_text("")
        if "HPCAI_JOB_FILE" in variables:
            variables["HPCAI_JOB_FILE"] = tmp_path / variables["HPCAI_JOB_FILE"]
        given = {name: str(value) for name, value in (variables | {"STOP": stop}).items()}
        given["PATH"] = f"{tmp_path}:{with_this_python()['PATH']}"
        environment = with_this_python() | OFFLINE | ONE_RANK | given
        request = [str(tmp_path), environment, ["train.py", *arguments]]
        print(json.dumps(request), file=forks.stdin, flush=True)
        expected = (85 if stop else 0) if code is None else code
        assert int(forks.stdout.readline()) == expected, (tmp_path / "log").read_text()[-4000:]
        return [int(step) for step in steps.read_text().split()]

    def write(framework, *lines):
        (tmp_path / "train.py").write_text("\n".join([NOTES, framework, *lines]))
        return start

    return write


def names(folder, pattern="*"):
    return sorted(path.name for path in folder.glob(pattern))


@pytest.mark.parametrize(
    "model, first, second",
    [("Model(rate=float(VALUE))", 0.2, 0.3), ("Model(width=int(VALUE))", 1, 2)],
    ids=["hyperparameter", "shape"],
)
def test_another_experiment_of_one_command_line_begins_anew(program, model, first, second):
    start = program(LIGHTNING, "VALUE = os.environ['VALUE']", f"fit({model}, None)")
    start(stop=3, VALUE=first)
    assert start(VALUE=second) == ALL


def test_a_program_that_loads_its_weights_makes_the_remaining_steps(program):
    start = program(
        LIGHTNING,
        "last = glob.glob('ckpt/last.ckpt')",
        "model = Model.load_from_checkpoint(*last) if last else Model()",
        "fit(model, last=True, steps=6 - int(model.steps))",
    )
    start(stop=3, **pbs(1))
    assert start(**pbs(1, restarts=1)) == REST


def test_slurm_follows_the_link_also_with_other_hyperparameters(program):
    start = program(
        LIGHTNING, "job = int(os.environ['SLURM_JOB_ID'])", "fit(Model(job), steps=4 + job)"
    )
    start(stop=3, **slurm(1))
    assert start(**slurm(2)) == REST


def test_to_delete_the_link_starts_afresh(program, tmp_path):
    start = program(LIGHTNING, "fit(Model())")
    start(stop=4, **slurm(1))
    (tmp_path / "hpc_ckpt_1.ckpt").unlink()
    assert start(stop=3, **slurm(2)) == [1, 2, 3]
    assert start(**slurm(3)) == REST


def test_another_command_resumes_by_ckpt_path_hpc_and_the_link_ends_with_the_fit(program, tmp_path):
    start = program(
        LIGHTNING, "fit(Model(), None, ckpt_path='hpc' if glob.glob('hpc_ckpt_*') else None)"
    )
    start(stop=3)
    assert (tmp_path / "hpc_ckpt_1.ckpt").resolve().name == "preempted-3.ckpt"
    assert start("--workers=2") == REST
    assert not names(tmp_path, "*hpc*")


def test_a_stock_script_with_another_learning_rate_begins_anew(program):
    start = program(TRAINER, "stock(learning_rate=float(os.environ['RATE']))")
    start(stop=3, RATE=0.1, **slurm(1))
    assert start(RATE=0.2, **slurm(2)) == ALL


@pytest.mark.parametrize("asked, steps", [("false", ALL), ('"out/checkpoint-2"', [3, *REST])])
def test_the_program_s_own_choice_of_a_checkpoint_holds(program, asked, steps):
    start = program(
        TRAINER, "import json", "stock(resume_from_checkpoint=json.loads(os.environ['RESUME']))"
    )
    start(stop=5, RESUME="null")
    assert start(RESUME=asked) == steps


def test_a_requeue_before_the_first_checkpoint_finds_an_empty_directory(program):
    """The examples of transformers 4 refuse an output_dir that holds files but no checkpoint."""
    start = program(
        TRAINER,
        "os.makedirs('out', exist_ok=True)",
        "assert get_last_checkpoint('out') or not os.listdir('out')",
        "if os.environ['SLURM_RESTART_COUNT'] == '0':",
        "    note = lambda step: os._exit(9)",
        "stock()",
    )
    start(code=9, **slurm(1))
    assert start(**slurm(1, restarts=1)) == ALL


def test_the_checkpoint_of_the_first_weights_stays_in_its_place(program):
    program(TRAINER, "stock()")(stop=5, **slurm(1))
    start = program(TRAINER, "stock(model=Model.from_pretrained('out/checkpoint-5'))")
    start(stop=3, **slurm(2))
    assert start(**slurm(2, restarts=1)) == REST


def test_pruned_trials_stay_within_save_total_limit(program, tmp_path):
    start = program(
        TRAINER,
        "import contextlib",
        "def note(step):",
        "    if step == 3:",
        "        raise TimeoutError",
        "for trial in range(3):",
        "    with contextlib.suppress(TimeoutError):",
        "        make(save_total_limit=1).train()",
    )
    start()
    assert names(tmp_path, "out/**/checkpoint-*") == ["checkpoint-2"]
