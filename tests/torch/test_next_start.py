"""Where the next start of a program of Lightning or Trainer begins.

The frameworks take long to import, so each start is a fork of one process that has imported them.
It is one rank, with the variables of mpirun and of its job.
"""

import csv
import importlib.util
import json
import shutil
import subprocess
import sys

import pytest

from hpcai.common import job_record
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
        self.log("count", float(self.steps))
        return self.net(x).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.rate)

def fit(model, directory="ckpt", last=False, steps=6, **given):
    keeper = ModelCheckpoint(directory, save_last=last)
    quiet = {"enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(max_steps=steps, callbacks=[keeper], logger=CSVLogger("."), **quiet)
    trainer.fit(model, torch.utils.data.DataLoader(torch.ones(6, 1)), **given)
    return trainer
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
ASKED = {"HPCAI_RESUME": "auto"}
ONE_RANK = {
    f"OMPI_COMM_WORLD_{name}": value
    for name, value in {"RANK": "0", "SIZE": "1", "LOCAL_RANK": "0", "LOCAL_SIZE": "1"}.items()
}


def slurm(job, restarts=0):
    """Return the variables of a job of `hpcai submit`."""
    numbers = {"SLURM_JOB_ID": job, "SLURM_NTASKS": 1, "SLURM_RESTART_COUNT": restarts}
    return numbers | {"HPCAI_JOB_FILE": f"job-{job}"}


def own_script(job, restarts=0):
    return {"SLURM_JOB_ID": job, "SLURM_NTASKS": 1, "SLURM_RESTART_COUNT": restarts}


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


BARE = pytest.mark.parametrize(
    "source",
    [(LIGHTNING, "fit(Model())"), (TRAINER, "make().train()")],
    ids=["lightning", "trainer"],
)


@BARE
@pytest.mark.parametrize("job", [slurm, pytest.param(own_script, marks=pytest.mark.slow)])
def test_only_the_requeue_continues_a_job_s_work(program, source, job):
    start = program(*source)
    start(stop=3, **job(1))
    assert start(FOLD=1, **job(2)) == ALL
    assert start(**job(1, restarts=1)) == REST


@BARE
def test_the_next_fold_begins_anew_and_the_advice_continues_the_first(program, source, tmp_path):
    start = program(*source)
    start(stop=3, FOLD=0)
    assert start(FOLD=1) == ALL
    assert "HPCAI_RESUME=auto" in (tmp_path / "log").read_text()
    assert start(FOLD=0, **ASKED) == REST
    assert not names(tmp_path, "**/_hpcai*")


REPORTS = {
    "lightning": (
        LIGHTNING,
        "trainer = fit(model := Model())",
        "best = trainer.checkpoint_callback.best_model_path",
        "report = [best, trainer.callback_metrics, trainer.global_step, trainer.current_epoch]",
        "def again():",
        "    trainer.fit_loop.epoch_loop.max_steps = 12",
        "    trainer.fit(model, torch.utils.data.DataLoader(torch.ones(6, 1)))",
    ),
    "trainer": (
        TRAINER,
        "trainer = make()",
        "model = trainer.model",
        "import json",
        "report = [trainer.train(), json.dumps(vars(trainer.state), sort_keys=True)]",
        "def again():",
        "    global note",
        "    note = lambda step, first=note: first(6 + step)",
        "    trainer.train()",
    ),
}


@pytest.mark.parametrize("framework", REPORTS)
def test_a_finished_stage_stays_finished_and_the_next_resumes(program, tmp_path, framework):
    start = program(
        *REPORTS[framework],
        "print(report, model.net.weight.item(), file=open('reports', 'a'), flush=True)",
        "if 'KILL' in os.environ:",
        "    os._exit(9)",
        "again()",
    )
    assert start(code=9, KILL=1, **slurm(1)) == ALL
    assert start(stop=9, **slurm(1, restarts=1)) == [7, 8, 9]
    assert start(**slurm(1, restarts=2)) == [10, 11, 12]
    assert len(set((tmp_path / "reports").read_text().splitlines())) == 1
    job_record.remove_finished_trainings(str(tmp_path / "job-1"))
    assert not names(tmp_path, "**/_hpcai*") + names(tmp_path, "hpc_ckpt*")


@pytest.mark.parametrize(
    "source",
    [(LIGHTNING, "fit(Model(), steps=LIMIT)"), (TRAINER, "make(max_steps=LIMIT).train()")],
    ids=["lightning", "trainer"],
)
@pytest.mark.slow
def test_the_variable_takes_a_finished_training_to_a_raised_limit(program, source):
    start = program(source[0], "LIMIT = int(sys.argv[1])", source[1])
    start("3", **own_script(1))
    assert start("6", **ASKED) == REST


@pytest.mark.parametrize(
    "source",
    [(LIGHTNING, "os.chdir(folder); fit(Model())"), (TRAINER, "os.chdir(folder); make().train()")],
    ids=["lightning", "trainer"],
)
@pytest.mark.slow
def test_a_requeue_finds_its_work_in_a_directory_that_is_named_by_the_time(program, source):
    start = program(
        source[0],
        "os.makedirs(folder := sys.argv[1])",
        "os.symlink(os.path.abspath('steps'), f'{folder}/steps')",
        source[1],
    )
    start("2027-01-04/09-00-00", stop=3, **slurm(1))
    assert start("2027-01-05/13-02-00", **slurm(1, restarts=1)) == REST


@pytest.mark.slow
def test_a_program_that_skips_its_finished_fold_resumes_the_next(program):
    start = program(
        LIGHTNING,
        "for fold in range(int(sys.argv[1]), 2):",
        "    samples = torch.utils.data.Subset(torch.ones(12, 1), torch.arange(6) + 6 * fold)",
        "    (model := Model()).steps += 6 * fold",
        "    trainer = lightning.Trainer(max_epochs=1, logger=False)",
        "    trainer.fit(model, torch.utils.data.DataLoader(samples))",
    )
    start("0", stop=9, **slurm(1))
    assert start("1", **slurm(1, restarts=1)) == [10, 11, 12]


def test_a_requeue_appends_to_the_metrics_of_a_csv_logger(program, tmp_path):
    start = program(
        LIGHTNING,
        "logger = CSVLogger('fixed', '', version='')",
        "trainer = lightning.Trainer(max_steps=6, logger=logger, log_every_n_steps=1)",
        "trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(6, 1)))",
    )
    start(stop=3, **slurm(1))
    start(**slurm(1, restarts=1))
    rows = csv.DictReader((tmp_path / "fixed/metrics.csv").read_text().splitlines())
    assert [float(row["count"]) for row in rows] == ALL


@pytest.mark.slow
def test_a_new_job_does_not_take_the_file_of_lightning_s_own_requeue(program):
    start = program(
        LIGHTNING,
        "from lightning.pytorch.trainer.connectors import signal_connector",
        "signal_connector.call = lambda words: os._exit(9)",
        "slurm = lightning.fabric.plugins.environments.SLURMEnvironment()",
        "trainer = lightning.Trainer(max_steps=6, plugins=[slurm], logger=False)",
        "signal.signal(signal.SIGUSR1, signal.SIG_DFL)",
        "trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(6, 1)))",
    )
    start(stop=3, code=9, **own_script(1))
    assert start(**own_script(2, restarts=1)) == ALL
    assert start(**own_script(1, restarts=1)) == REST


@pytest.mark.slow
def test_a_subclass_with_its_own_train_is_given_the_checkpoint(program):
    start = program(
        TRAINER,
        "class Own(transformers.Trainer):",
        "    train = transformers.Trainer.train.__wrapped__",
        "transformers.Trainer = Own",
        "stock()",
    )
    start(stop=3, **slurm(1))
    assert start(**slurm(1, restarts=1)) == REST


def test_a_program_that_loads_its_weights_makes_the_remaining_steps(program):
    start = program(
        LIGHTNING,
        "last = glob.glob('ckpt/last.ckpt')",
        "model = Model.load_from_checkpoint(*last) if last else Model()",
        "fit(model, last=True, steps=6 - int(model.steps))",
    )
    start(stop=3, **pbs(1))
    assert start(**pbs(1, restarts=1)) == REST


def test_a_requeue_continues_with_other_hyperparameters_and_a_raised_limit(program):
    start = program(LIGHTNING, "fit(Model(float(sys.argv[1])), steps=int(sys.argv[1]))")
    start("5", stop=3, **slurm(1))
    assert start("6", **slurm(1, restarts=1)) == REST


def test_another_command_resumes_by_ckpt_path_hpc_and_the_link_ends_with_the_fit(program, tmp_path):
    start = program(
        LIGHTNING, "fit(Model(), None, ckpt_path='hpc' if glob.glob('hpc_ckpt_*') else None)"
    )
    start(stop=3)
    assert (tmp_path / "hpc_ckpt_1.ckpt").resolve().name == "preempted-3.ckpt"
    assert start("--workers=2") == REST
    assert not names(tmp_path, "*hpc*")


@pytest.mark.parametrize("asked", ["False", "True", "get_last_checkpoint('out')"])
@pytest.mark.slow
def test_a_requeue_resumes_its_own_work_whatever_default_the_script_passes(program, asked):
    start = program(TRAINER, f"make().train({asked} if sys.argv[1:] else None)")
    start(stop=3, **slurm(1))
    start(stop=5, **slurm(2))
    assert start("--again", **slurm(1, restarts=1)) == REST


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
