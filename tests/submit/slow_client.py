"""slow_client.py CLIENT [--exit-code N] [--task NAME]: trains slowly while a file `slow` exists.

Rank 0 leaves a line for each step in NAME.steps, and the result in NAME.result.
"""

import argparse
import json
import os
import sys
import time
from pathlib import Path

from hpcai.comm.launch.launcher import launch
from tests.run import queue_client

STEPS = 200
FRAMEWORKS = ("lightning", "transformers")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("client")
    parser.add_argument("--exit-code", type=int, default=0)
    parser.add_argument("--task", default="run")
    args = parser.parse_args()
    is_root = launch().rank == 0
    allocation = f"{os.environ.get('SLURM_JOB_ID')}.{os.environ.get('SLURM_RESTART_COUNT', 0)}"

    def on_step():
        if is_root:
            with open(f"{args.task}.steps", "a") as file:
                print(allocation, file=file)
        if os.path.exists("slow"):
            time.sleep(1)

    if args.client in FRAMEWORKS:
        import torch

        torch.manual_seed(0)
    queue_client.STEPS = STEPS
    weights = getattr(queue_client, args.client)(args.task, on_step)
    if is_root:
        if weights is None:
            summary = json.loads(Path(args.task, "summary.json").read_text())
            result = [summary["weight_norm"], summary["test_loss"]]
        else:
            result = weights.tolist()
        Path(f"{args.task}.result").write_text(json.dumps(result))
    sys.exit(args.exit_code)


if __name__ == "__main__":
    main()
