"""Every name of another library that hpcai replaces, and the one function that does it.

A patch is the last resort, after the library's public hook and after a warning that names the line
to add. To add one, write its row here, call `apply` where the feature starts, and run
`python docs/tables.py`, which writes docs/reference/process.md from the rows.

What is on by default must be right for every program that is right under torchrun. So it changes
the class of none of the program's objects, lets no computed value depend on a look at the stack,
and takes nothing that it has observed as a promise for the next step.
"""

from __future__ import annotations

import importlib
import operator
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from hpcai.common import importing, log
from hpcai.errors import LaunchError


class Versions(NamedTuple):
    """The versions of a library for which a patch is written, and how to get one."""

    versions: str
    advice: str


class Patch(NamedTuple):
    """Replacements that belong together: all of them are made, or none.

    Attributes:
        targets: what is replaced, each as "module:attribute" or "module:Class.attribute".
        when: what applies the patch.
        reason: what the replacements are for.
        noticed: what a program that is right under torchrun can notice, or why it cannot.
        written_for: the versions of the targets' library that have these targets.
        without: what happens without the patch.
        refuses: whether a missing name is an error. Otherwise it is a warning.
        needs: other names that the replacements use, written as the targets are.
        optional: further targets, which some of those versions lack. They are skipped in silence.
        formerly: the names that some targets have in older versions.
    """

    targets: tuple[str, ...]
    when: str
    reason: str
    noticed: str
    written_for: Versions
    without: str
    refuses: bool = False
    needs: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()
    formerly: Mapping[str, str] = {}


PYTHON = Versions("Python 3.11 to 3.15", "use one of these")
MPI4PY = Versions("mpi4py 4.0 to 4.1", "pip install 'mpi4py==4.1.*'")
ONE_CUDA = "(in a new environment if this one has CUDA 12)"
"""Follows advice to install a newer PyTorch, whose NCCL for CUDA 13 would overwrite the other."""

TORCH = Versions("PyTorch 2.6 to 2.16", f"pip install 'torch>=2.6,<2.17' {ONE_CUDA}")
FSDP2_TORCH = Versions("PyTorch 2.13 to 2.16", f"pip install 'torch>=2.13,<2.17' {ONE_CUDA}")
LIGHTNING = Versions(
    "Lightning 2.4 and 2.6", "pip install 'lightning==2.6.*' 'pytorch-lightning==2.6.*'"
)
TRANSFORMERS = Versions("transformers 5.27", "pip install 'transformers==5.27.*'")

IMPORT = "`import hpcai`"
BRIDGE = "`import hpcai.torch`"
COMMAND = "`hpcai torch`"
UNLESS_PLAIN = f"{BRIDGE}; {COMMAND} undoes it in a job that does not encrypt"
CUDA_AS_CPU = "`hpcai torch --cuda-as-cpu`"

C10D = "torch.distributed.distributed_c10d"
DDP = "torch.nn.parallel:DistributedDataParallel"
FSDP2 = "torch.distributed.fsdp._fully_shard"
DEFAULT_DEVICE = "torch.utils._device:CURRENT_DEVICE"
GROUP_CREATION = (f"{C10D}:_new_process_group_helper", f"{C10D}:_world.pg_map")
"""The names of the patch "choice of backend", on which others rely."""
NEEDS_GPU = "--cuda-as-cpu cannot work"


def _lightning(package: str) -> Patch:
    """Return the row for one of the two packages that hold Lightning."""
    loops = {
        f"{package}.loops:_{name}.{method}": f"{package}.loops:{name}.{method}"
        for method in ("on_advance_end", "on_run_start")
        for name in ("FitLoop", "TrainingEpochLoop")
    }
    trainer = f"{package}.trainer.trainer:Trainer"
    connector = f"{package}.trainer.connectors.checkpoint_connector:_CheckpointConnector"
    fabric = "lightning.fabric" if package == "lightning.pytorch" else "lightning_fabric"
    return Patch(
        targets=(f"{trainer}._run_stage", *loops, f"{trainer}._fit_impl"),
        optional=(
            f"{fabric}.plugins.io.torch_io:_atomic_save",
            f"{package}.loops:_FitLoop.setup_data",
            f"{package}.utilities.combined_loader:CombinedLoader.__iter__",
            f"{fabric}.loggers.csv_logs:_ExperimentWriter._check_log_dir_exists",
            f"{package}.trainer.connectors.checkpoint_connector:SLURMEnvironment",
            f"{connector}._restore_modules_and_callbacks",
        ),
        when=f"the import of `{package}`, with {BRIDGE} under a launcher",
        reason="After SIGUSR1 `fit` saves a checkpoint and exits. From a `Callback`, a resume "
        "would skip a validation or a scheduler's step. `fit` gets a callback that adds random "
        "states and loaders to checkpoints. LightningCLI may replace its config.yaml after a "
        "restart. A checkpoint's file gets its name when it is whole. Each epoch notes its "
        "random states and batches, so that a resume can replay the finished ones. A record "
        "tells whose a checkpoint is, so that no job resumes from another's link",
        noticed="One more callback during `fit`, and an exit after SIGUSR1. A checkpoint has a "
        "temporary name while it is written. After a resume in a new directory, that has the best "
        "checkpoints so far. A requeue resumes without a `ckpt_path`, skips a finished `fit`, and "
        "appends to a CSVLogger's file",
        written_for=LIGHTNING,
        without="Lightning saves no checkpoint when the job is preempted",
        needs=(f"{package}.callbacks:ModelCheckpoint._save_last_checkpoint",),
        formerly=loops,
    )


def _lightning_cli(package: str) -> Patch:
    """Return the row for LightningCLI in one of the two packages."""
    return Patch(
        targets=(f"{package}.cli:LightningCLI._instantiate_trainer",),
        when=f"the import of `{package}.cli`, with {BRIDGE} under a launcher",
        reason="LightningCLI passes the defaults of `devices` and `num_nodes`, which would "
        "override the numbers of ranks and nodes that `hpcai torch` sets",
        noticed='With `devices="auto"` all ranks train one model, where on CPUs torchrun lets '
        "each train alone",
        written_for=LIGHTNING,
        without="LightningCLI needs its settings trainer.devices and trainer.num_nodes",
    )


def _lightning_nodes(package: str) -> Patch:
    """Return the row for a Trainer of one device in one of the two packages."""
    methods = ("__init__", "fit", "validate", "test", "predict")
    trainer = f"{package}.trainer.trainer:Trainer"
    return Patch(
        targets=tuple(f"{trainer}.{name}" for name in methods),
        when=f"the import of `{package}` under {COMMAND}, without GPUs",
        reason="A Trainer gets all ranks as its `devices` and `num_nodes`, or each rank would "
        "train alone. Subprocesses would inherit Lightning's variables for them",
        noticed="Its `fit` may span the ranks, while its evaluations do not: see "
        "[Lightning's Trainers](../bridges/torch-differences.md#lightnings-trainers)",
        written_for=LIGHTNING,
        without="a Trainer needs devices= and num_nodes=, or each rank trains alone",
    )


PATCHES = {
    "signals of spawned workers": Patch(
        targets=(
            "multiprocessing.util:spawnv_passfds",
            "multiprocessing.process:_current_process._config",
        ),
        when=IMPORT,
        reason="When `multiprocessing` starts an interpreter, the worker gets a filter for a "
        "scheduler's signals. Outside a run every signal acts as without hpcai",
        noticed="Each worker imports hpcai. During a run it survives the signals that its rank "
        "answers",
        written_for=PYTHON,
        without="a scheduler's signal may end spawned workers before the checkpoint",
    ),
    "signals of DataLoader workers": Patch(
        targets=("torch.utils.data._utils.signal_handling:_set_worker_signal_handlers",),
        when="the first worker of a process that has imported hpcai and PyTorch",
        reason="A worker sets its own handler for SIGTERM, and then gets the filter back",
        noticed="During a run a worker survives the scheduler's SIGTERM. Nothing at other times",
        written_for=TORCH,
        without="a scheduler's SIGTERM may end a DataLoader's workers before the checkpoint",
    ),
    "indices of DataLoaders": Patch(
        targets=("torch.utils.data.dataloader:_BaseDataLoaderIter._next_index",),
        when="the first loop of `Run.batches` over a loader that a resume must read again",
        reason="A checkpoint notes the first indices of an epoch. By these a resume tells random "
        "transforms from another shuffle",
        noticed="Nothing: the indices are only read",
        written_for=TORCH,
        without="a requeue within an epoch may be refused if the transforms are random",
    ),
    "delayed signal handlers": Patch(
        targets=("_signal:signal", "_signal:getsignal"),
        when=f"{COMMAND}, the first process group over hpcai, `hvd.init`, or a Trainer's training",
        reason="As with Gloo, the program's signal handlers run after a collective and not within "
        "it, so they may make collectives. `signal.signal` and `signal.getsignal` call these two",
        noticed="A handler runs after the backward pass or the collective, and not within their "
        "hooks; Ctrl-C is not delayed. `signal.set_wakeup_fd` finds hpcai's descriptor",
        written_for=PYTHON,
        without="a signal handler that makes a collective may fail or deadlock",
    ),
    "late CUDA variables": Patch(
        targets=("os:putenv", "os:unsetenv"),
        when=f"`hpcai.init()` or {COMMAND}, if CUDA has started by then, as with a CUDA-aware MPI",
        reason="They warn of a change that CUDA will not read, as of `CUDA_VISIBLE_DEVICES`. "
        "`os.environ` calls these two",
        noticed="One warning for each such variable, also if it is meant for a child process",
        written_for=PYTHON,
        without="CUDA ignores such a change without a warning",
    ),
    "MPI's start and end": Patch(
        targets=("mpi4py.MPI:Init", "mpi4py.MPI:Init_thread", "mpi4py.MPI:Finalize"),
        when=COMMAND,
        reason="They do nothing while the program runs, since MPI runs before and after it",
        noticed="`Is_initialized()` is true from the start, and `Is_finalized()` stays false",
        written_for=MPI4PY,
        without="a program that starts or finalizes MPI itself fails",
    ),
    "hidden mpi4py": Patch(
        targets=("sys:modules",),
        when=f"{COMMAND}; not with `--mpi-world all`",
        reason="mpi4py is absent until the program imports it. Libraries take its presence as the "
        "order to work in parallel",
        noticed="After its own import `COMM_WORLD` has all ranks, where torchrun gives each "
        "process a world of one",
        written_for=PYTHON,
        without="libraries may work in parallel, since they find mpi4py imported",
    ),
    "world of one": Patch(
        targets=("mpi4py:MPI",),
        when="`hpcai torch --mpi-world self`",
        reason="The program gets a copy of the module, whose `COMM_WORLD` is `COMM_SELF`",
        noticed="Code in C or Fortran still finds all ranks in `MPI_COMM_WORLD`",
        written_for=MPI4PY,
        without="--mpi-world self cannot work",
        refuses=True,
    ),
    "serial ASE": Patch(
        targets=("ase.parallel:_get_comm",),
        when=f"the import of ASE, with `hpcai.init()` or {COMMAND}; not with `--mpi-world all`",
        reason="Each rank reads and writes its own files, even if another library imports mpi4py. "
        "`ASE_PARALLEL_WORLD_HOOK` stays free for the program, and older versions lack it",
        noticed="Under torchrun ASE is serial too. [More](../bridges/packages.md#ase)",
        written_for=Versions("ASE 3.30", "pip install 'ase==3.30.*', or give --mpi-world self"),
        without="ASE may give rank 0's samples to every rank",
        needs=("ase.parallel:DummyMPI",),
    ),
    "hosts of DeePMD-kit": Patch(
        targets=("deepmd.utils.hostlist:get_host_names",),
        when=f"the import of DeePMD-kit under {COMMAND}; not with `--mpi-world all`",
        reason="It would gather the hosts of all ranks, but only one rank of a node calls it",
        noticed="Nothing: under torchrun it returns the rank's own host too",
        written_for=Versions(
            "DeePMD-kit 3.2", "pip install 'deepmd-kit==3.2.*', or give --mpi-world self"
        ),
        without="DeePMD-kit may hang at its start",
    ),
    "exit functions": Patch(
        targets=("atexit:register",),
        when=COMMAND,
        reason="Notes which exit functions are the program's. After `torch.multiprocessing.spawn` "
        "they run only on the rank that plays the parent",
        noticed="Nothing without a spawn. After one, an exit function that an installed package "
        "has registered runs on every rank",
        written_for=PYTHON,
        without="the exit functions of a program that spawns would run on every rank",
        refuses=True,
    ),
    "immediate exit": Patch(
        targets=("os:_exit", "os:execv", "os:execve"),
        when=COMMAND,
        reason="Waits for the other ranks and finalizes MPI. In a spawned function it ends only "
        "the function. `exec` runs the new program as a child, and then exits in this way",
        noticed="The process and its other threads live until all ranks have ended. In a spawned "
        "function `finally` blocks run. A call on another thread ends the job. The program after "
        "`exec` has another process ID",
        written_for=PYTHON,
        without="the launcher kills all ranks when one calls os._exit(0)",
    ),
    "files of the resume check": Patch(
        targets=("torch.serialization:_open_zipfile_writer",),
        optional=(
            "torch._C:ScriptModule.save",
            "safetensors.torch:serialize_file",
            "tokenizers:Tokenizer.save",
            "h5py._hl.files:make_fid",
        ),
        when="`hpcai torch --check-resume`",
        reason="`torch.save`, `torch.jit.save`, safetensors, tokenizers and h5py open their "
        "files in native code, which Python's audit hook does not report",
        noticed="What you ask for: the check ends before it overwrites a file that is not its own",
        written_for=TORCH,
        without="--check-resume could overwrite a real run's checkpoint",
        refuses=True,
    ),
    "signals of the resume check": Patch(
        targets=("os:kill", "os:killpg", "signal:raise_signal"),
        when="`hpcai torch --check-resume`",
        reason="A program may end by sending itself a fatal signal, and Python's audit hook does "
        "not report all ways to do so",
        noticed="What you ask for: the check ends with a verdict, and deletes its files",
        written_for=PYTHON,
        without="--check-resume could end without a verdict",
    ),
    'backend "mpi"': Patch(
        targets=(f"{C10D}:_MPI_AVAILABLE", "torch.distributed:Backend.default_device_backend_map"),
        when=f"{BRIDGE} under a launcher",
        reason='accelerate and Trainer then ask for the backend "mpi". Without a GPU, Lightning '
        'reads "hpcai" as the default for CPUs',
        noticed="`is_mpi_available()` is true, and accelerate reports `MULTI_CPU` with the "
        'backend "mpi"',
        written_for=TORCH,
        without="accelerate, Trainer and Lightning do not choose hpcai by themselves",
    ),
    "default backend of the command": Patch(
        targets=(f"{C10D}:_MPI_AVAILABLE", "torch.distributed:Backend.default_device_backend_map"),
        when=COMMAND,
        reason='The default for CPUs is "gloo" again, which the command replaces. With '
        '`--backend gloo`, "mpi" is not offered',
        noticed="`is_mpi_available()` is true, unless you give `--backend gloo`",
        written_for=TORCH,
        without="accelerate, Trainer and Lightning may choose another backend",
    ),
    "choice of backend": Patch(
        targets=(f"{C10D}:_new_process_group_helper",),
        when=BRIDGE,
        reason="PyTorch makes every process group here. hpcai takes the place of other backends, "
        "and `get_backend()` still returns the program's name",
        noticed="Groups are of hpcai's class, and sums may round differently. A call under "
        "`torch.func.functionalize` raises an error. See "
        "[the other differences](../bridges/torch-differences.md#other-differences)",
        written_for=TORCH,
        without='only groups that ask for the backend "hpcai" use it',
        needs=(f"{C10D}:_world.pg_map",),
    ),
    "rendezvous": Patch(
        targets=("torch.distributed.rendezvous:_rendezvous_handlers",),
        when=BRIDGE,
        reason="With `env://` the ranks meet through MPI, and a store at localhost listens only "
        "there. `register_rendezvous_handler` refuses a scheme that exists",
        noticed="No store listens at `MASTER_PORT`, so a program's own `TCPStore` there needs "
        "`is_master=True` on rank 0",
        written_for=TORCH,
        without="init_process_group needs MASTER_ADDR and MASTER_PORT",
    ),
    "monitored barrier": Patch(
        targets=("torch.distributed:monitored_barrier", f"{C10D}:monitored_barrier"),
        when=BRIDGE,
        reason="PyTorch's function accepts only Gloo",
        noticed="Nothing: it takes the same arguments, and its error is a `RuntimeError` that "
        "names the late ranks",
        written_for=TORCH,
        without='monitored_barrier refuses the backend "hpcai"',
    ),
    "flight recorder": Patch(
        targets=(),
        optional=(f"{C10D}:_FR_SELF_RECORDING_BACKENDS",),
        when=f"{BRIDGE}, with PyTorch 2.15 or later",
        reason="Adds hpcai, since attaching the flight recorder fails for a group in Python",
        noticed="The recorder's dumps hold none of hpcai's collectives",
        written_for=TORCH,
        without="nothing is lost",
    ),
    "short all-reduce": Patch(
        targets=(f"{C10D}:all_reduce.__closure__.cell_contents",),
        when=BRIDGE,
        reason="An all-reduce over hpcai skips PyTorch's options object. The function "
        "inside the decorator is replaced, since `torch.compile` knows the outer one",
        noticed="Nothing: it is the same collective. Each call checks anew for a tensor subclass, "
        "a `TorchFunctionMode`, the profiler and coalescing, and then takes PyTorch's way",
        written_for=TORCH,
        without="short all-reduces are slower",
        needs=(
            f"{C10D}:_world.default_pg",
            f"{C10D}:_world.pg_coalesce_state",
            "torch.autograd.profiler:_is_profiler_enabled",
        ),
    ),
    "DDP's join": Patch(
        targets=("torch.distributed:Reducer._set_forward_pass_work_handle",),
        when=BRIDGE,
        reason="Keeps the Python part of the handle by which `join` counts the ranks with data",
        noticed="Nothing: the call goes on to PyTorch unchanged",
        written_for=TORCH,
        without="DistributedDataParallel.join must not be used over hpcai",
    ),
    "DDP's rebuilds": Patch(
        targets=("torch.distributed:Reducer._rebuild_buckets",),
        when=BRIDGE,
        reason="Tells hpcai's hook on all ranks that the buckets are new, and must move into "
        "shared memory",
        noticed="Nothing: the call goes on to PyTorch unchanged",
        written_for=TORCH,
        without="DDP's buckets stay in private memory",
    ),
    "order of DDP hooks": Patch(
        targets=("torch.distributed:_register_comm_hook",),
        when=BRIDGE,
        reason="The collectives in the callbacks of a communication hook, such as PowerSGD, run "
        "before those of the next bucket on all ranks",
        noticed="A callback that waits for the collective of a later bucket never ends. Other "
        "hooks get an order that Gloo could give too",
        written_for=TORCH,
        without="a DDP hook whose callbacks make collectives may sum the wrong tensors",
    ),
    "DDP's built-in hook": Patch(
        targets=(f"{DDP}._register_builtin_comm_hook",),
        when=BRIDGE,
        reason="Over hpcai, PyTorch's hooks in Python take the place of those in C++",
        noticed="Nothing: both hooks compute the same",
        written_for=TORCH,
        without="DDP's built-in FP16 hook fails over hpcai",
    ),
    "SyncBatchNorm": Patch(
        targets=("torch.nn:SyncBatchNorm.forward", f"{DDP}._passing_sync_batchnorm_handle"),
        when=BRIDGE,
        reason="The layer trains on CPU tensors, and DDP accepts it there",
        noticed="Nothing: it acts only where PyTorch raises an error",
        written_for=TORCH,
        without="SyncBatchNorm does not train on CPUs",
        needs=(
            "torch.nn:SyncBatchNorm._check_input_dim",
            "torch.nn:SyncBatchNorm._check_non_zero_input_channels",
        ),
    ),
    "overlap of FSDP2": Patch(
        targets=(
            f"{FSDP2}._fsdp_param_group:foreach_all_gather",
            f"{FSDP2}._fsdp_param_group:foreach_reduce",
        ),
        when=f"the import of `torch.distributed.fsdp`, with {BRIDGE}; not with "
        "`HPCAI_FSDP_OVERLAP=0`",
        reason="Between nodes, gathers are asynchronous, and a block's reduction ends while the "
        "next block computes. FSDP2 ignores the handle of a custom reduce-scatter",
        noticed="Results have the same bits, and any use of `grad` first ends the reduction. Until "
        "then its parameters have one more tensor hook. It blocks if the program could reach its "
        "result in another way",
        written_for=FSDP2_TORCH,
        without="FSDP2 waits for each collective",
        needs=(
            f"{FSDP2}._fsdp_collectives:DefaultAllGather",
            f"{FSDP2}._fsdp_collectives:DefaultReduceScatter",
        ),
    ),
    "gradients of FSDP2": Patch(
        targets=("torch.distributed.tensor:DTensor.grad", "torch.distributed.tensor:DTensor._grad"),
        when="the first reduction of FSDP2 that overlaps",
        reason="Reading, setting or deleting a parameter's gradient first ends its reduction",
        noticed="Code that goes round the attribute in the middle of a backward pass, in C++ or by "
        "`Tensor.grad.__get__`, may find no gradient yet",
        written_for=FSDP2_TORCH,
        without="FSDP2 waits for each reduction of gradients",
    ),
    "prefetch of FSDP2": Patch(
        targets=(
            f"{FSDP2}._fsdp_state:FSDPState._pre_forward",
            f"{FSDP2}._fsdp_state:FSDPState._post_forward",
            "torch.distributed.fsdp:FSDPModule.unshard",
        ),
        when="the import of `torch.distributed.fsdp`, with `hpcai torch --fsdp-prefetch`",
        reason="Each block starts the gather of the next. The end of the pass drops an unused one, "
        "which `set_modules_to_forward_prefetch` would keep until it is stale",
        noticed="Stale weights or a hang, if the program breaks the promise in the option's help",
        written_for=FSDP2_TORCH,
        without="--fsdp-prefetch has no effect",
        needs=(f"{FSDP2}._fsdp_param_group:FSDPParamGroup._prefetch_unshard",),
    ),
    "encryption of RPC": Patch(
        targets=("torch.distributed.rpc:backend_registry.init_backend",),
        when=UNLESS_PLAIN,
        reason="A job that encrypts refuses RPC",
        noticed="Nothing, unless you ask for encryption",
        written_for=TORCH,
        without="a job that encrypts could send data unencrypted",
        refuses=True,
        needs=(
            "torch.distributed.rpc:api._is_current_rpc_agent_set",
            "torch.distributed.rpc:api._get_current_rpc_agent",
        ),
    ),
    "encryption of groups": Patch(
        targets=("torch.distributed:ProcessGroupGloo.__init__",),
        when=UNLESS_PLAIN,
        reason="A job that encrypts refuses Gloo groups, also those that are constructed directly",
        noticed="Nothing, unless you ask for encryption",
        written_for=TORCH,
        without="a job that encrypts could send data unencrypted",
        refuses=True,
        needs=GROUP_CREATION,
    ),
    "preemption of lightning.pytorch": _lightning("lightning.pytorch"),
    "preemption of pytorch_lightning": _lightning("pytorch_lightning"),
    "CLI of lightning.pytorch": _lightning_cli("lightning.pytorch"),
    "CLI of pytorch_lightning": _lightning_cli("pytorch_lightning"),
    "nodes of lightning.pytorch": _lightning_nodes("lightning.pytorch"),
    "nodes of pytorch_lightning": _lightning_nodes("pytorch_lightning"),
    "preemption of transformers": Patch(
        targets=("transformers.trainer:DEFAULT_CALLBACKS", "transformers.trainer:Trainer.train"),
        when=f"the import of transformers' Trainer, with {BRIDGE} under a launcher",
        reason="Saves a checkpoint and exits after SIGUSR1, and resumes only from a whole one",
        noticed="Three more callbacks, and markers and a record in `output_dir`. A requeue "
        "resumes without `resume_from_checkpoint`, and skips a finished `train`. A resume skips a "
        "half-written checkpoint, and sets the loader's epoch. Another unfinished training's "
        "checkpoints are moved aside. Each checkpoint has a file `_epoch-RANK.pt`, by which an "
        "interrupted training keeps its order and its callbacks' state, and omits `eval_on_start`. "
        "With compression it also has `_residuals.pt`",
        written_for=TRANSFORMERS,
        without="Trainer saves no checkpoint when the job is preempted",
        needs=(
            "transformers.trainer_callback:TrainerCallback.on_save",
            "transformers.training_args:TrainingArguments.world_size",
        ),
    ),
    "spawn": Patch(
        targets=(
            "torch.multiprocessing.spawn:start_processes",
            "torch.multiprocessing:start_processes",
        ),
        when=COMMAND,
        reason="`torch.multiprocessing.spawn` calls its function on the ranks, since a rank's "
        "children could not use MPI",
        noticed="Every rank runs the code before the first spawn, and only the parent goes on. "
        "Libraries keep their state. To spawn helpers on each rank, call "
        "`init_process_group` first",
        written_for=TORCH,
        without="torch.multiprocessing.spawn starts its processes on every rank, over Gloo",
        needs=(DEFAULT_DEVICE, "multiprocessing.util:_finalizer_registry"),
    ),
    "rendezvous of spawned functions": Patch(
        targets=("torch.distributed.rendezvous:_rendezvous_handlers",),
        when=f"{COMMAND}, at the first spawn",
        reason="With `tcp://` and `file://` the ranks meet through MPI too, since localhost or a "
        "local file would not reach other nodes",
        noticed="Nothing listens at the address, and the file is not made",
        written_for=TORCH,
        without="spawned functions meet at the address that the program names",
    ),
    "exit functions of spawned functions": Patch(
        targets=("atexit:register", "atexit:unregister"),
        when=f"{COMMAND}, while a spawned function runs",
        reason="The function's exit functions run when it returns",
        noticed="Those that a library registers run when the rank ends, and not when the function "
        "returns",
        written_for=PYTHON,
        without="the exit functions of a spawned function would not run",
        refuses=True,
    ),
    "local rank": Patch(
        targets=("argparse:ArgumentParser.parse_known_args",),
        when=f"{COMMAND}, if the script has the option `--local_rank` and does not read "
        "`LOCAL_RANK`; not with `--pass-local-rank` or `--no-local-rank`",
        reason="Each parser or subparser that has the option gets the rank on the node",
        noticed="The option has the local rank, where torchrun leaves its default. Rank 0 says so",
        written_for=PYTHON,
        without="the program gets no --local_rank, unless you give --pass-local-rank",
    ),
    "Intel's bindings": Patch(
        targets=("sys:modules",),
        when=f"{COMMAND}, if the script names Intel's torch-ccl, which is not installed",
        reason="Adds an empty module `oneccl_bindings_for_pytorch` or `torch_ccl`",
        noticed="The import succeeds, so an `except ImportError` does not run. The module has no "
        "attributes",
        written_for=PYTHON,
        without="the import fails",
    ),
    "Horovod's modules": Patch(
        targets=("sys:modules",),
        when="`hpcai torch.horovod`",
        reason="Adds hpcai's modules as `horovod`, `horovod.torch`, `horovod.common` and "
        "`horovod.runner`",
        noticed="`import horovod` gives hpcai's modules, which is what the command is for",
        written_for=PYTHON,
        without="the import fails",
    ),
    "symmetric buckets": Patch(
        targets=(f"{DDP}.__init__",),
        when=f"{COMMAND}; not with `--private-buckets`",
        reason="A model of 4 MiB or more gets a communication hook that moves its buckets into "
        "shared memory. The program's own hook takes its place",
        noticed="Only rounding: the sum is divided, and not each term. Gradients stay in private "
        "memory, and a model with `gradient_as_bucket_view=True` is left alone",
        written_for=TORCH,
        without="DDP's buckets stay in private memory",
        needs=("torch.distributed:_register_comm_hook", f"{DDP}._register_builtin_comm_hook"),
    ),
    "hook on DDP": Patch(
        targets=(f"{DDP}.__init__", f"{DDP}.register_comm_hook"),
        when="`hpcai torch --compress` or `--symmetric`",
        reason="Each model gets hpcai's communication hook, and a second hook is refused",
        noticed="What you ask for: compressed gradients, or with `--symmetric` ones that the next "
        "step overwrites. A forked child shares gradients that are views of buckets",
        written_for=TORCH,
        without="--compress and --symmetric have no effect on DDP models",
    ),
    "hook on FSDP2": Patch(
        targets=("torch.distributed.fsdp:fully_shard",),
        when="`hpcai torch --compress`",
        reason="Each model gets hpcai's communication hook",
        noticed="What you ask for: compressed gradients",
        written_for=TORCH,
        without="--compress has no effect on FSDP2 models",
    ),
    "pretended GPUs": Patch(
        targets=(
            "torch.cuda:set_device",
            "torch.cuda:current_device",
            "torch.cuda:device_count",
            "torch.cuda:synchronize",
            "torch.cuda:reset_peak_memory_stats",
            "torch.cuda:device.__init__",
            "torch.cuda:device.__enter__",
            "torch.cuda:device.__exit__",
        ),
        when=CUDA_AS_CPU,
        reason="The program sees a GPU for each rank of its node. No `TorchFunctionMode` sees "
        "these calls",
        noticed="What you ask for: GPUs, although `torch.cuda.is_available()` is false",
        written_for=TORCH,
        without=NEEDS_GPU,
        refuses=True,
        needs=(
            DEFAULT_DEVICE,
            "torch.utils._device:_device_constructors",
            "torch:_C._nn._parse_to",
        ),
    ),
    "pretended accelerators": Patch(
        targets=(),
        optional=(
            "torch.accelerator:device_count",
            "torch.accelerator:current_accelerator",
            "torch.accelerator:current_device_index",
            "torch.accelerator:set_device_index",
            "torch.accelerator:device_index",
            "torch.accelerator:synchronize",
        ),
        when=CUDA_AS_CPU,
        reason="The same GPUs for the program; PyTorch and the frameworks get the real answers",
        noticed="What you ask for: the program and its frameworks count different devices",
        written_for=TORCH,
        without="nothing is lost",
    ),
    "pretended GPUs in arguments": Patch(
        targets=(
            f"{DDP}.__init__",
            "torch.distributed:init_process_group",
            "torch.serialization:_get_restore_location",
        ),
        when=CUDA_AS_CPU,
        reason="`device_ids`, `output_device` and `device_id` are ignored, and `torch.load` "
        "accepts a GPU as `map_location`",
        noticed="What you ask for: DDP's `device_ids` is `None`, and loaded tensors are on the CPU",
        written_for=TORCH,
        without=NEEDS_GPU,
        refuses=True,
        needs=GROUP_CREATION,
    ),
    "pretended GPUs on threads": Patch(
        targets=("threading:Thread._bootstrap_inner",),
        when=CUDA_AS_CPU,
        reason="The program's threads enter the `TorchFunctionMode` that keeps tensors on the CPU",
        noticed="What you ask for: a `TorchFunctionMode` on each thread",
        written_for=PYTHON,
        without="only the main thread can use the pretended GPUs",
    ),
}


class Replaced(NamedTuple):
    """One replacement that is in place: the attribute `key` of `owner` was `original`."""

    path: str
    owner: Any
    key: str
    original: Any


# Both outlive a reload of this module, as the replacements do.
applied: dict[str, list[Replaced]] = globals().get("applied", {})
"""The patches that are in place."""

_dropped: set[str] = globals().get("_dropped", set())
"""The patches of whose missing name the user has been warned."""


def apply(name: str, /, **replacers: Callable[[Any], Any]) -> bool:
    """Apply the patch of this name unless it has been tried, and return whether it is in place.

    Each keyword is the last name of a target. Its function takes the original, and returns the
    replacement. Two names of one object get one replacement.

    Raises: LaunchError if a name is missing, and the patch's row refuses that.
    """
    if name in applied or name in _dropped:
        return name in applied
    patch = PATCHES[name]
    paths = [_spelling(patch, target) for target in patch.targets]
    if missing := [path for path in (*paths, *patch.needs) if not exists(path)]:
        report_missing(name, dotted(missing[0]))
        return False
    paths += filter(exists, patch.optional)

    places = [Replaced(path, *locate(path), getattr(*locate(path))) for path in paths]
    originals = {(place.key, id(place.original)): place for place in places}
    made = {which: replacers[place.key](place.original) for which, place in originals.items()}
    for place in places:
        setattr(place.owner, place.key, made[place.key, id(place.original)])
    applied[name] = places
    if places:
        log.info("patched %s (%s)", ", ".join(map(dotted, paths)), name)
    return True


def undo(name: str) -> None:
    """Put the originals back, if the patch is in place. It may then be applied again."""
    for place in applied.pop(name, ()):
        setattr(place.owner, place.key, place.original)
        log.info("restored %s (%s)", dotted(place.path), name)


def adding(entries: Any) -> Callable[[Any], Any]:
    """Return a replacer that adds entries to a dict or a set, in place: others hold it too."""
    return lambda table: operator.ior(table, entries)


def report_missing(name: str, missing: str) -> None:
    """Tell that a patch lacks something, as its row says. Only the job's first rank warns, once.

    Raises: LaunchError if the row refuses.
    """
    patch = PATCHES[name]
    advice = f"hpcai is written for {patch.written_for.versions}: {patch.written_for.advice}"
    if patch.refuses:
        raise LaunchError(
            f"expected {missing}, got a version without it, so {patch.without}. {advice}"
        )
    if name not in _dropped and importing.launcher_rank() in (None, "0"):
        log.warn(f"the installed version lacks {missing}, so {patch.without}. {advice}")
    _dropped.add(name)


def locate(path: str) -> tuple[Any, str]:
    """Return the object that holds a target, and the target's last name. Imports its module.

    `__closure__` stands for the cell in which a decorator keeps the function that it wraps.

    >>> locate("threading:Thread.run")
    (<class 'threading.Thread'>, 'run')
    """
    module, _, attributes = path.partition(":")
    *outer, last = attributes.split(".")
    owner = importlib.import_module(module)
    for attribute in outer:
        owner = _cell_of_wrapped(owner) if attribute == "__closure__" else getattr(owner, attribute)
    return owner, last


def exists(path: str) -> bool:
    """Return whether the installed version has this name."""
    try:
        return hasattr(*locate(path))
    except (ImportError, AttributeError):
        return False


def dotted(path: str) -> str:
    """Return a target as a program spells it."""
    return path.replace(":", ".")


def _spelling(patch: Patch, target: str) -> str:
    """Return the target, or its former name if the installed version has that."""
    former = patch.formerly.get(target)
    return former if former and exists(former) else target


def _cell_of_wrapped(wrapper: Any) -> Any:
    cells = wrapper.__closure__ or ()
    return next((cell for cell in cells if cell.cell_contents is wrapper.__wrapped__), None)
