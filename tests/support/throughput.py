"""What failures cost the throughput of DiLoCo: the same run with and without killed replicas, in
turn.

`python -m tests.support.throughput --steps 8000 --kills 3`. Spare ranks take the places of those that die,
so that four replicas train at any time. The samples are the same, so the share of the throughput
that is kept is the ratio of the times. Needs Open MPI and an idle machine.
"""

import argparse
import json
import random
import shutil
import time

from tests.support import owned, strikes, torture
from tests.support.verdicts import LEDGERS, RANKS, SPARES, Drawn

RUN = Drawn(("--strategy", "diloco:50"), "spares", False, False, False, [])


def seconds(folder, steps, kills, between_s, rng):
    """Return the wall time of one run, after whose first steps this many replicas are killed, one
    after the other.
    """
    for old in (folder / "run", folder / LEDGERS):
        shutil.rmtree(old, ignore_errors=True)
    process = torture.begun(RUN, folder, folder / "run", steps)
    while not torture.in_flight(folder / "run" / "metrics.jsonl", False) and process.poll() is None:
        time.sleep(0.01)
    for number in range(kills):
        time.sleep(between_s)
        victims, train = strikes.chosen(process, rng, 1, RANKS, SPARES - number)
        strikes.kill(victims[-1:], train, rng)
    assert process.wait() == 0, (folder / "stderr").read_text()[-2000:]
    summary = json.loads((folder / "run" / "summary.json").read_text())
    assert len(summary.get("recoveries", [])) == kills, summary
    return summary["wall_s"]


def main():
    parser = argparse.ArgumentParser(
        prog="tests.support.throughput", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--steps", type=int, default=8000)
    parser.add_argument("--kills", type=int, default=SPARES)
    parser.add_argument("--between", type=float, default=2.0, help="seconds before each")
    parser.add_argument("--rounds", type=int, default=2)
    chosen = parser.parse_args()
    rng = random.Random(0)
    folder = owned.folder("throughput")
    for _ in range(chosen.rounds):
        without, with_them = (
            seconds(folder, chosen.steps, kills, chosen.between, rng) for kills in (0, chosen.kills)
        )
        cost_s = (with_them - without) / chosen.kills
        print(
            f"{without:.2f} s without, {with_them:.2f} s with {chosen.kills} killed: {cost_s:.3f} "
            "s each",
            flush=True,
        )


if __name__ == "__main__":
    main()
