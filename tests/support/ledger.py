"""Logs of what each replica did in a run with diverging replicas, and a check that the logs are
consistent.

Every process writes a line at once for each step that it has made (`made STEP SAMPLES`), for each
outer step (`outer STEP START DIGEST` of the outer parameters from START on), and for each step
whose samples all count (`counted STEP SAMPLES`).
"""

import hashlib
import itertools
import os

from hpcai.strategies.decentralized import local_sgd, replicas
from hpcai.train.training import Training

LEDGER = "ledger-"


def keep(folder):
    """Make this process write its ledger into this folder."""
    folder.mkdir(parents=True, exist_ok=True)
    file = os.open(folder / f"{LEDGER}{os.getpid()}", os.O_CREAT | os.O_APPEND | os.O_WRONLY)
    local_step = replicas._local_step
    apply = local_sgd._outer_step
    completed = Training.complete_step

    def note(*words):
        os.write(file, (" ".join(map(str, words)) + "\n").encode())

    def step(state, trainer, at):
        compute = trainer.compute_and_update

        def noted(batch):
            report = compute(batch)
            note("made", at, len(batch.x))
            return report

        trainer.compute_and_update = noted
        try:
            local_step(state, trainer, at)
        finally:
            del trainer.compute_and_update

    def applied(state, plan, i, *arguments):
        apply(state, plan, i, *arguments)
        where = plan.fragments[i]
        note(
            "outer",
            state.replicas.step,
            where.start,
            hashlib.sha256(state.anchor[where].tobytes()).hexdigest()[:16],
        )

    def counted(run, outcome):
        note("counted", run.progress.step, outcome.targets)
        completed(run, outcome)

    replicas._local_step = step
    local_sgd._outer_step = applied
    Training.complete_step = counted


def wrong(folder, steps):
    """Describe the inconsistencies after `steps` steps; return "" if there are none.

    A replica makes each step once, from its first to its last. After an outer step all replicas
    have the same parameters. The samples of a step count once for each replica that lives when they
    are counted, and for no other.
    """
    ledgers = [_read(path) for path in sorted(folder.glob(f"{LEDGER}*"))]
    whole = [ledger for ledger in ledgers if steps - 1 in ledger["counted"]]
    problems = [] if whole else ["no replica counted the last step"]
    for ledger in ledgers:
        computed = [at for at, _ in ledger["order"]]
        if computed != list(range(computed[0], computed[0] + len(computed))) if computed else False:
            problems.append(f"a replica made the steps {computed[:9]}...")
    for place in set().union(*(ledger["outer"] for ledger in ledgers)):
        if len({ledger["outer"][place] for ledger in ledgers if place in ledger["outer"]}) > 1:
            problems.append(f"outer parameters differ after step {place}")
    for at in range(steps):
        lived = [ledger for ledger in ledgers if at in ledger["counted"]]
        known = {ledger["counted"][at] for ledger in lived}
        sure = sum(ledger["made"].get(at, 0) for ledger in lived)
        ended = [
            ledger["made"][at] for ledger in ledgers if ledger not in lived and at in ledger["made"]
        ]  # some as it was counted
        may = {
            sure + sum(some)
            for n in range(len(ended) + 1)
            for some in itertools.combinations(ended, n)
        }
        if len(known) != 1 or not known <= may:
            problems.append(
                f"step {at} counts {known} samples, of which replicas that lived made {sure}, "
                f"others {ended}"
            )
    return "\n".join(problems[:9])


def _read(path):
    ledger = {"made": {}, "outer": {}, "counted": {}, "order": []}
    for line in path.read_text().splitlines():
        kind, at, *rest = line.split()
        if kind == "outer":
            ledger["outer"][int(at), int(rest[0])] = rest[1]
        else:
            ledger[kind][int(at)] = int(rest[0])
        if kind == "made":
            ledger["order"].append((int(at), int(rest[0])))
    return ledger
