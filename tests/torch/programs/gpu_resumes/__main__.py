"""Makes the starts of one framework's cases, and writes FOLDER/CASE/START-RANK.json for each.

"whole" is the undisturbed run. "preempted" gets USR1 on one rank, and "resumed" continues it.
"""

import argparse
import contextlib
import gc
import importlib
import json
import os
from pathlib import Path

import torch
import torch.distributed as dist

from hpcai.errors import Preempted
from hpcai.run.queue import signals
from tests.support import torch_cuda

parser = argparse.ArgumentParser()
parser.add_argument("framework")
parser.add_argument("folder", type=Path)
parser.add_argument("--starts", nargs="+", default=["whole", "preempted", "resumed"])
parser.add_argument("--cases", nargs="+", default=["plain"])
parser.add_argument("--gpus", nargs="+", type=int, default=[0, 1], help="by rank")
parser.add_argument("--set-device", action="store_true")
parser.add_argument("--device-id", action="store_true")
options = parser.parse_args()

framework = importlib.import_module(f"tests.torch.programs.gpu_resumes.in_{options.framework}")
gc.freeze()
rank = int(os.environ["RANK"])
device = torch.device(f"cuda:{options.gpus[rank]}" if torch.cuda.is_available() else "cpu")
if options.set_device:
    torch.cuda.set_device(device)
if options.device_id:
    dist.init_process_group("nccl", device_id=device)

for case in options.cases:
    for start in options.starts:
        folder = options.folder / case / ("whole" if start == "whole" else "stopped")
        folder.mkdir(parents=True, exist_ok=True)
        signal_step = 2 if start == "preempted" and rank == 1 else -1
        with contextlib.ExitStack() as stack:
            stack.enter_context(torch_cuda.held_back())
            if case == "missing_wait" and start == "preempted":
                stack.enter_context(torch_cuda.missing_wait(framework.WAITS_IN))
            try:
                result = framework.train(folder, case, device, signal_step)
            except Preempted as error:
                result = {"exit_code": error.exit_code}
            except SystemExit as error:
                result = {"exit_code": error.code}
        signals.forget_recorded()
        result["touched"] = {gpu: torch_cuda.first_touch(gpu) for gpu in torch_cuda.touched()}
        for gpu in torch_cuda.touched():
            torch.cuda.synchronize(gpu)
        (folder.parent / f"{start}-{rank}.json").write_text(json.dumps(result))
dist.destroy_process_group()
