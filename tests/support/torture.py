"""Ranks killed or frozen at random instants of real runs: `python -m tests.support.torture --kills 1000
--seed 0` (make torture).

Use `--freeze 200` or `--cut 20` instead of `--kills`. With --first, rank 0 is always a victim.
Needs Open MPI.

Each run is drawn at random: no shards, --zero 1 or a parameter server; with or without compression
and checkpoints; one node or several; shared memory or messages; continuing with fewer ranks, with
spare ranks (some of which are killed too), or with new ranks. A strike comes after the run has
recovered from the previous strike; with --upon SHARE some strikes do not wait. A strike spares a
process that is some seconds old, since younger processes may not be ranks yet.

A run must reach a loss within the spread of undisturbed runs on 2, 3 and 4 ranks, or end with a
message that names what was lost or, rarely, says that MPI did not recover. Nothing may hang. The
metrics must be complete and in order, and all ranks must end with bitwise equal parameters. The
exit code is non-zero if a run did anything else.

A freeze (SIGSTOP) may come while a run starts or handles the previous freeze. Some ranks are thawed
later; sometimes all ranks are frozen and thawed. Within --stall-timeout plus some seconds the run
must continue without the ranks that are still frozen, or end with code 85 and a message. No process
may be left.

A cut breaks the connections between a rank and the other ranks. Open MPI tells all ranks that
either end has failed, and a rank that is reported as failed aborts. The remaining ranks, if any,
must continue.
"""

import argparse
import contextlib
import os
import random
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections import Counter

from hpcai.comm import threads
from hpcai.comm.transport.mpi.ulfm import RECOVERABLE
from hpcai.train.loop import fit
from hpcai.train.options.parser import parse
from tests.support import marks, owned, strikes
from tests.support.command import children, end, start
from tests.support.verdicts import (
    FINE,
    LEDGERS,
    MARKS,
    RANKS,
    SPARES,
    STALL_FROZEN_S,
    STALL_S,
    Drawn,
    Outcome,
    all_agree,
    judged,
    log_tail,
)

FLAGS = [
    "--hidden",
    "48",
    "--activation",
    "gelu",
    "--batch",
    "64",
    "--lr",
    "3e-4",
    "--compress-smallest",
    "1",
]
"""With ReLU one unit hardly learns, and whether its residual revives it is a matter of rounding:
0.1 to 0.6 % of the loss.
"""

LIMIT_S = 300
STEPS = 2500
STEPS_FROZEN = 400


REPLICAS = [
    ("--strategy", "diloco:50"),
    ("--strategy", "diloco:50", "--fragments", "5"),
    ("--strategy", "local:10"),
]
SERVERS = [
    ("--servers", "2", "--strategy", name, *marks.FLAGS) for name in ("ps:async", "ps:ssp:4")
]
KINDS = [
    (),
    ("--zero", "1"),
    ("--compress", "int8"),
    ("--zero", "1", "--compress", "int8"),
    ("--strategy", "ps"),
]
"""Options of which each run has some."""
PER_NODE = [None, None, 1, 2, 2, 3]
"""The ranks of a simulated node; None: there is one node."""
REPLACEMENTS = ["shrink", "spares", "grow"]


def draw(rng, apart, upon):
    flags = rng.choice(KINDS)
    replacement = rng.choice(REPLACEMENTS)
    deaths = rng.choice([[1], [2], [1, 1]]) if replacement == "shrink" else rng.choices([1, 2], k=4)
    planned = [(rng.uniform(0, 1.5), count) for count in deaths]
    drawn = Drawn(
        flags, replacement, rng.random() < 0.5, rng.random() < apart, rng.random() < upon, planned
    )
    return drawn._replace(early=flags not in SERVERS, per_node=rng.choice(PER_NODE))


def draw_freezes(rng, apart, upon):
    drawn = draw(rng, apart, upon)
    lasting = [
        rng.uniform(0, 2.5 * STALL_FROZEN_S) if rng.random() < 0.25 else None for _ in drawn.strikes
    ]
    if rng.random() < 0.15:  # the whole job
        drawn.strikes[0], lasting[0] = (drawn.strikes[0][0], RANKS + SPARES), 1.5 * STALL_FROZEN_S
    if starting := rng.random() < 0.1:
        drawn.strikes[0] = (rng.uniform(0, 3), drawn.strikes[0][1])
    if drawn.upon:
        drawn.strikes[1:] = [
            (rng.uniform(0, 2 * STALL_FROZEN_S), count) for _, count in drawn.strikes[1:]
        ]
    return drawn._replace(starting=starting, early=rng.random() < 0.2, thaws=tuple(lasting))


def draw_cuts(rng, apart, upon):
    drawn = draw(rng, apart, 0)
    return drawn._replace(strikes=[(delay, 1) for delay, _ in drawn.strikes[:2]], cuts=True)


def undisturbed(folder, flags, steps):
    """Return the range of final test losses on 2, 3 and 4 ranks; None for runs whose parameters are
    marks.
    """
    if flags in SERVERS:
        return None
    losses = []
    for ranks in (2, 3, 4):
        chosen = parse(
            [
                *FLAGS,
                "--steps",
                str(steps),
                *flags,
                "--checkpoint-steps",
                "0",
                "--run-dir",
                str(folder / "plain"),
            ]
        )
        with (
            open(os.devnull, "w") as quiet,
            contextlib.redirect_stdout(quiet),
            contextlib.redirect_stderr(quiet),
        ):
            losses.append(threads.run(ranks, lambda comm: fit(chosen, comm))[0]["test_loss"])  # noqa: B023
    return min(losses), max(losses)


def attempt(drawn, folder, rng, spread, steps, first=False):
    """Make one run and return its outcome."""
    run = folder / "run"
    for old in (run, folder / LEDGERS, folder / MARKS):
        shutil.rmtree(old, ignore_errors=True)
    process = begun(drawn, folder, run, steps)
    began = time.monotonic()
    struck = []
    try:
        while (
            not drawn.starting
            and not in_flight(run / "metrics.jsonl", drawn.early)
            and process.poll() is None
        ):
            time.sleep(0.005)
        for number, (delay, count) in enumerate(drawn.strikes):
            time.sleep(delay)
            if process.poll() is not None or (run / "summary.json").exists():
                break
            recoveries = times_gone_on(folder / "stderr")
            struck.append(strike(process, rng, drawn, count, number, first))
            if not drawn.upon and not gone_on(
                folder / "stderr", recoveries + 1, process, struck[-1]
            ):
                # to its end, whatever that is: of those that are left perhaps only one is a rank
                # yet
                break
        process.wait(LIMIT_S - (time.monotonic() - began))
    except subprocess.TimeoutExpired:
        print("HUNG:", drawn, (folder / "stderr").read_text()[-2000:], flush=True)
        end(process)
        return Outcome("hung", sum(hit.struck for hit in struck), [])
    stderr = (folder / "stderr").read_text(errors="replace")
    if left := left_behind(struck):
        return Outcome(
            "a process was left",
            sum(hit.struck for hit in struck),
            [],
            f"{left}\n{log_tail(stderr)}",
        )
    return judged(drawn, process.returncode, struck, run, stderr, spread)


def in_flight(metrics, early):
    """Return whether a run has begun, or has made steps."""
    try:
        return metrics.stat().st_size > 0 or early
    except FileNotFoundError:  # a recovery may replace it at any time
        return False


def begun(drawn, folder, run, steps):
    """Return the launcher of one run."""
    spares = SPARES if drawn.replacement == "spares" else 0
    stall_s = STALL_S if drawn.thaws is None else STALL_FROZEN_S
    flags = [
        *FLAGS,
        "--steps",
        steps,
        "--stall-timeout",
        stall_s,
        *drawn.flags,
        "--spare-ranks",
        spares,
        "--run-dir",
        run,
    ]
    flags += ["--elastic", "grow" if drawn.replacement == "grow" else "shrink"]
    flags += ["--checkpoint-steps", "40" if drawn.checkpoints else "0"]
    variables = {"TMPDIR": str(folder), "HPCAI_TIMEOUT_S": str(STALL_S)} | (
        {"HPCAI_NODE": "0"} if drawn.apart else {}
    )
    variables |= {"HPCAI_RANKS_PER_NODE": str(drawn.per_node)} if drawn.per_node else {}
    variables |= {"LEDGERS": str(folder / LEDGERS)} if drawn.flags in REPLICAS else {}
    variables |= {"MARKS": str(folder / MARKS)} if drawn.flags in SERVERS else {}
    launcher = ["--with-ft", "ulfm", "--prtemca", RECOVERABLE, "1"]
    program = ("-m", "tests.support.witness", "hpcai.train")
    return start(
        RANKS + spares,
        *flags,
        program=program,
        launcher=launcher,
        errors=folder / "stderr",
        **variables,
    )


def strike(process, rng, drawn, count, number, first):
    """Kill or freeze so many ranks, or freeze all."""
    spares = drawn.replacement == "spares"
    if count > RANKS:
        every = children(process)
        return strikes.freeze(every, every[:RANKS], rng, drawn.thaws[number])
    victims, train = strikes.chosen(process, rng, count, RANKS, spares, first)
    if drawn.cuts:
        return strikes.cut(victims, train, children(process))
    return (
        strikes.kill(victims, train, rng)
        if drawn.thaws is None
        else strikes.freeze(victims, train, rng, drawn.thaws[number])
    )


def left_behind(struck):
    """Return the processes that were frozen and live when the launcher has ended."""
    end = time.monotonic() + 2
    victims = [victim for hit in struck for victim in hit.victims]
    while any(map(strikes.state, victims)) and time.monotonic() < end:
        time.sleep(0.05)
    return [
        (pid, strikes.state((pid, began))) for pid, began in victims if strikes.state((pid, began))
    ]


def times_gone_on(errors):
    return len(re.findall(" goe?s? on after step ", errors.read_text(errors="replace")))


def gone_on(errors, times, process, last):
    """Wait until the run has reported `times` recoveries, has ended, or all frozen ranks are
    thawed.

    Return False on timeout.
    """
    end = time.monotonic() + 20 + (4 * STALL_FROZEN_S if last.victims else 0)
    while process.poll() is None:
        thawed = last.thawed is not None and time.monotonic() > last.thawed
        if times_gone_on(errors) >= times or (thawed and all(map(strikes.state, last.victims))):
            break
        if time.monotonic() > end:
            return False
        time.sleep(0.01)
    return True


def main():
    parser = argparse.ArgumentParser(
        prog="tests.support.torture", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument(
        "--freeze", type=int, default=0, help="freeze so many ranks instead of killing some"
    )
    parser.add_argument(
        "--cut", type=int, default=0, help="cut so many ranks off instead; needs root"
    )
    parser.add_argument(
        "--nodes", action="store_true", help="every run has several simulated nodes"
    )
    parser.add_argument("--int8", action="store_true", help="every run compresses with int8")
    parser.add_argument("--first", action="store_true", help="rank 0 is always among them")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--minutes", type=float, default=600.0, help="end after so long, whatever was done"
    )
    parser.add_argument(
        "--apart",
        type=float,
        default=0.25,
        help="share of runs whose ranks share no memory, as on many nodes",
    )
    parser.add_argument(
        "--upon",
        type=float,
        default=0.0,
        help="share of runs in which strikes come upon recoveries too",
    )
    parser.add_argument(
        "--steps", type=int, help=f"of a run ({STEPS}, or {STEPS_FROZEN} with --freeze)"
    )
    parser.add_argument(
        "--servers",
        choices=("sync", "async"),
        help="only runs with parameter servers, which wait for all or for none",
    )
    parser.add_argument(
        "--replacement",
        choices=REPLACEMENTS,
        help="only runs in which these come, or nobody (shrink)",
    )
    parser.add_argument(
        "--replicas", action="store_true", help="only runs whose replicas differ: DiLoCo, local SGD"
    )
    arguments = parser.parse_args()
    if arguments.servers:
        KINDS[:] = SERVERS if arguments.servers == "async" else [("--strategy", "ps")]
    if arguments.replacement:
        REPLACEMENTS[:] = [arguments.replacement]
    if arguments.nodes:
        PER_NODE[:] = filter(None, PER_NODE)
    if arguments.int8:
        KINDS[:] = [flags for flags in KINDS if "int8" in flags]
    if arguments.replicas:
        KINDS[:] = REPLICAS
    rng = random.Random(arguments.seed)
    outcomes = Counter()
    spreads = {}
    took = {"shrink": [], "spares": [], "grow": []}
    target, drawing = (
        (arguments.freeze, draw_freezes) if arguments.freeze else (arguments.kills, draw)
    )
    if arguments.cut:
        target = arguments.cut
        drawing = draw_cuts
    steps = arguments.steps or (STEPS_FROZEN if arguments.freeze else STEPS)
    struck = 0
    until = time.monotonic() + 60 * arguments.minutes
    folder = owned.folder("torture")
    while struck < target and time.monotonic() < until:
        drawn = drawing(rng, arguments.apart, arguments.upon)
        if drawn.flags not in spreads:
            spreads[drawn.flags] = undisturbed(folder, drawn.flags, steps)
        # of which each takes longer
        few = min(steps, 3 * STEPS_FROZEN) if drawn.flags in SERVERS else steps
        done = attempt(drawn, folder, rng, spreads[drawn.flags], few, arguments.first)
        outcomes[done.how] += 1
        struck += done.struck
        took[drawn.replacement] += done.recovered_s
        if done.how not in FINE or done.details:
            print(f"{done.how}: {drawn}\n{done.details}", file=sys.stderr, flush=True)
        if sum(outcomes.values()) % 10 == 0:
            print(report(struck, outcomes, took), file=sys.stderr, flush=True)
    print(report(struck, outcomes, took))
    return not all_agree(outcomes)


def report(struck, outcomes, took):
    lines = [f"{struck} ranks struck in {sum(outcomes.values())} runs of {RANKS}: {dict(outcomes)}"]
    for name, values in [
        *took.items(),
        ("all", [seconds for recovered in took.values() for seconds in recovered]),
    ]:
        if values:
            late = sorted(values)[-1 - len(values) // 100]
            lines.append(
                f"  {name}: {len(values)} recoveries, median {statistics.median(values):.3f} s, "
                f"99 % within {late:.3f} s, worst {max(values):.3f} s"
            )
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main())
