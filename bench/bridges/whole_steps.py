"""Whole steps of unchanged PyTorch programs, under torchrun and under `mpirun hpcai torch`.

    python -m bench.bridges.whole_steps                  # as root; tcmalloc should be installed
    python -m bench.bridges.whole_steps fsdp-2x1 --sides hpcai,blocking

Each side is a job of its own, which takes turns with Gloo's job. The limit of a step is the longer
of two times: that of the side "alone", and what the link needs for the bytes.
"""

from __future__ import annotations

import ctypes.util
import json
import statistics
import sys
from pathlib import Path
from typing import NamedTuple

from bench.harness import link
from bench.harness.cli import new_parser, some_of
from bench.harness.jobs import Job
from bench.harness.machine import processor
from bench.harness.output import print_header, print_row
from bench.harness.processes import ROOT, free_port, launcher_of
from bench.harness.stats import median_with_interval, paired_ratios
from hpcai.common import strict_json

WARM_UP_STEPS = 3


class Workload(NamedTuple):
    """A model and a layout.

    blocks: 0 for GPT-2. rows: a rank's samples or tokens. context: if not 0, the model is a llama.
    """

    wrapper: str
    hosts: int
    per_host: int
    rate: str
    width: int
    rows: int
    blocks: int = 8
    dtype: str = "float32"
    views: bool = True
    reshard: bool | int = True
    context: int = 0


WORKLOADS = {
    "fsdp-2x1": Workload("FSDP2", 2, 1, "1gbit", 2048, 640),
    "fsdp-2x2": Workload("FSDP2", 2, 2, "300mbit", 1024, 640),
    "fsdp-2x2-reshard": Workload("FSDP2", 2, 2, "300mbit", 1024, 640, reshard=2),
    "ddp-2x1": Workload("DDP", 2, 1, "1gbit", 2048, 640),
    "ddp-2x2": Workload("DDP", 2, 2, "300mbit", 1024, 640),
    "ddp-bf16-4x1": Workload("DDP", 4, 1, "300mbit", 1024, 4, dtype="bfloat16"),
    "ddp-bf16-4x2": Workload("DDP", 4, 2, "300mbit", 1024, 4, dtype="bfloat16"),
    "fsdp-bf16-4x1": Workload("FSDP2", 4, 1, "300mbit", 1024, 4, dtype="bfloat16"),
    "fsdp-bf16-4x2": Workload("FSDP2", 4, 2, "300mbit", 1024, 4, dtype="bfloat16"),
    "gpt2": Workload("DDP", 1, 2, "", 768, 256, blocks=0, views=False),
    "mlp": Workload("DDP", 1, 2, "", 2048, 64, blocks=6, views=False),
}


class Side(NamedTuple):
    """A way to run a workload. options: of `hpcai torch`; None for torchrun."""

    options: list[str] | None
    changes: dict[str, object] = {}
    variables: dict[str, str] = {}


TCMALLOC = ctypes.util.find_library("tcmalloc_minimal") or ""
GLOO = Side(None)
SIDES = {
    "hpcai": Side([]),
    "gloo": GLOO,
    "best-gloo": Side(None, {"views": True}, {"LD_PRELOAD": TCMALLOC}),
    "best-hpcai": Side(["--symmetric"], variables={"LD_PRELOAD": TCMALLOC}),
    "alone": Side([], {"wrapper": ""}, {"LD_PRELOAD": TCMALLOC}),
    # Any tunable, here at its default, makes hpcai leave the allocator alone.
    "plain-malloc": Side([], variables={"GLIBC_TUNABLES": "glibc.malloc.perturb=0"}),
    "symmetric": Side(["--symmetric"]),
    "private": Side(["--private-buckets"]),
    "prefetch": Side(["--fsdp-prefetch"]),
    "blocking": Side([], variables={"HPCAI_FSDP_OVERLAP": "0"}),
}

Step = dict[str, float]


def main() -> None:
    parser = new_parser("bridges.whole_steps", __doc__)
    parser.add_argument("workloads", nargs="*", type=some_of(*WORKLOADS), default=list(WORKLOADS))
    parser.add_argument("--sides", type=some_of(*SIDES), default="hpcai,best-gloo,alone")
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    if "best-" in options.sides and not TCMALLOC:
        parser.error("the best sides expected tcmalloc: apt-get install libtcmalloc-minimal4")
    print(f"{processor()}\n")
    print_header(
        *("step", "side", "Gloo, s", "s", "speedup (95%)", "models sent; by Gloo", "link, s"),
        *("memory over Gloo's", "page faults", "loss differs by"),
    )
    for name in options.workloads:
        workload = WORKLOADS[name]
        with start(workload, GLOO) as gloo:
            gloo_steps = [step_of(gloo) for _ in range(WARM_UP_STEPS)]
            for side in options.sides.split(","):
                with start(workload, SIDES[side]) as job:
                    steps = [step_of(job) for _ in range(WARM_UP_STEPS)]
                    for _ in range(options.rounds):
                        gloo_steps.append(step_of(gloo))
                        steps.append(step_of(job))
                print_row(name, side, *cells(workload, gloo_steps, steps))


def start(workload: Workload, side: Side) -> Job:
    """Launch a side as its users do."""
    ranks = workload.hosts * workload.per_host
    prefix = Path(sys.prefix)
    command, variables = launcher_of(prefix, ranks, workload.rate, side.variables, workload.hosts)
    if side.options is not None:
        command += [sys.executable, "-m", "hpcai.torch", *side.options]
    elif workload.rate:
        command = command[:3]  # the script, the rate and the ranks
        variables["MPI"] = "torchrun"
    else:
        port = free_port("127.0.0.1")
        command = [f"{prefix}/bin/torchrun", f"--nproc-per-node={ranks}", f"--master-port={port}"]
        variables["GLOO_SOCKET_IFNAME"] = "lo"
    fields = strict_json.dumps(workload._asdict() | side.changes)
    return Job([*command, "-m", "bench.bridges.step_ranks", fields], ranks, variables, ROOT, 300)


def step_of(job: Job) -> Step:
    """Run a step. Return the sum of the ranks' memory, and the largest of each other figure."""
    reports = [json.loads(answer) for answer in job.ask("step")]
    step = {name: max(report[name] for report in reports) for name in reports[0]}
    return step | {"memory": sum(report["memory"] for report in reports)}


def median_step(steps: list[Step]) -> Step:
    return {name: statistics.median(step[name] for step in steps) for name in steps[0]}


def cells(workload: Workload, gloo_steps: list[Step], steps: list[Step]) -> list[str]:
    """Describe a side's steps beside the last ones of Gloo."""
    loss_error = abs(steps[-1]["loss"] / gloo_steps[len(steps) - 1]["loss"] - 1)
    steps = steps[WARM_UP_STEPS:]
    gloo_steps = gloo_steps[-len(steps) :]
    ratios = paired_ratios(*([step["seconds"] for step in side] for side in (gloo_steps, steps)))
    gloo, own = median_step(gloo_steps), median_step(steps)
    of_link = ["", ""]
    if workload.rate:
        models = f"{own['sent'] / own['model']:.2f}; {gloo['sent'] / own['model']:.2f}"
        of_link = [models, f"{own['sent'] / link.bytes_per_s(workload.rate):.2f}"]
    return [
        f"{gloo['seconds']:.2f}",
        f"{own['seconds']:.2f}",
        "{:.2f} ({:.2f} to {:.2f})".format(*median_with_interval(ratios)),
        *of_link,
        f"{own['memory'] / gloo['memory']:.2f}",
        f"{own['faults']:,.0f}",
        f"{loss_error:.0e}",
    ]


if __name__ == "__main__":
    main()
