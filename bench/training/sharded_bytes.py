"""The bytes that leave a host in a step of ZeRO and FSDP2, by its interface's counter.

    bench/two_hosts.sh 10gbit 2 python -m bench.training.sharded_bytes

A step is the difference between a long and a short run. The last column takes what int8 saves as a
share of an exact reduce-scatter. It needs PyTorch.
"""

from __future__ import annotations

import tempfile
from functools import partial

import torch.distributed as dist

import hpcai.torch
from bench.bridges.torch_backend import sharded, step_of
from bench.harness.cli import new_parser
from bench.harness.output import print_on_root, silenced, table_header, table_row
from bench.training.strategies import sent_bytes
from hpcai.train.loop import fit
from hpcai.train.options.parser import parse

SHORT = 2
LONG = 12


def train_zero(stage: int, codec: str, steps: int) -> dict[str, float]:
    """Train, and return what the summary says on compression."""
    comm = hpcai.init()
    flags = f"--hidden 1024,1024 --batch 16 --zero {stage} --compress {codec} --steps {steps}"
    with tempfile.TemporaryDirectory() as folder, silenced():
        run_dir = comm.broadcast_object(f"{folder}/run")
        options = parse([*flags.split(), "--checkpoint-steps", "0", "--run-dir", run_dir])
        return fit(options, comm).get("compression", {})


def train_fsdp(codec: str, steps: int) -> dict[str, float]:
    net = sharded(dist.group.WORLD)
    hpcai.torch.hook(net, codec)
    step = step_of(net, batch=8)
    for _ in range(steps):
        step()
    return {"elements": sum(p.numel() for p in net.parameters())}


def main() -> None:
    new_parser("training.sharded_bytes", __doc__).parse_args()
    dist.init_process_group("hpcai")
    comm = hpcai.init()
    modes = {f"`--zero {stage}`": partial(train_zero, stage) for stage in (1, 2, 3)}
    print_on_root(comm, table_header("", "exact", "int8", "the summary's", "gradients"))
    for name, train in (modes | {"FSDP2": train_fsdp}).items():
        step_bytes = {}
        for codec in ("none", "int8"):
            run_bytes = {}
            for steps in (1, SHORT, LONG):  # the first run may time the network
                before = sent_bytes()
                report = train(codec, steps)
                comm.barrier()
                run_bytes[steps] = sent_bytes() - before
            step_bytes[codec] = (run_bytes[LONG] - run_bytes[SHORT]) / (LONG - SHORT)
        amounts = [*step_bytes.values(), report.get("sent_bytes")]
        cells = [f"{nbytes / 1e6:.3f} MB" if nbytes else "" for nbytes in amounts]
        scattered_bytes = 4 * report["elements"] / 2
        share = 1 - (step_bytes["none"] - step_bytes["int8"]) / scattered_bytes
        print_on_root(comm, table_row(name, *cells, f"{share:.3f}"))


if __name__ == "__main__":
    main()
