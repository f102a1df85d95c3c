"""Loading conversations and text with a tokenizer: on 1 rank, on 2 ranks, and from stored tokens.

    python -m bench.training.tokenizing

Each rank is bound to one core. The texts are modules of Python's library, on which the tokenizer is
trained too.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
import sysconfig
import tempfile
from pathlib import Path
from time import perf_counter

import hpcai
from bench.harness.cli import new_parser
from bench.harness.jobs import Job, answer_lines
from bench.harness.output import print_header, print_row
from bench.harness.processes import launcher_of, python_module
from hpcai.comm import Communicator, WorkGroup
from hpcai.common import strict_json
from hpcai.train.options.parser import from_values
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import data

MESSAGE_CHARACTERS = 500
ROLES = ("user", "assistant") * 2


def write_inputs(folder: Path, conversations: int, text_mib: int) -> None:
    """Write chat.txt, text.txt and tokenizer.json."""
    from tokenizers import ByteLevelBPETokenizer

    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    corpus = "".join(module.read_text("ascii", "ignore") for module in modules)
    starts = range(0, len(corpus) - MESSAGE_CHARACTERS, MESSAGE_CHARACTERS)
    passages = [corpus[start : start + MESSAGE_CHARACTERS] for start in starts]
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(passages, 16384, show_progress=False)
    tokenizer.save(str(folder / "tokenizer.json"))
    endless = itertools.cycle(passages)
    with open(folder / "chat.txt", "w") as file:
        for _ in range(conversations):
            messages = [{"role": role, "content": next(endless)} for role in ROLES]
            print(strict_json.dumps({"messages": messages}), file=file)
    count = (text_mib << 20) // MESSAGE_CHARACTERS
    (folder / "text.txt").write_text("".join(itertools.islice(endless, count)))


def load(comm: Communicator, request: str) -> str:
    """Load data as a run with these options does; return the seconds and the fingerprint."""
    settings = TrainingSettings.of(from_values(json.loads(request)), comm.size)
    comm.barrier()
    begin = perf_counter()
    with data.storing_tokens(settings) as store:
        opened = data.load_text(settings, WorkGroup(comm), store)
        dataset = data.broadcast_dataset(comm, lambda: opened or data.load_local(settings))
    return strict_json.dumps([perf_counter() - begin, dataset.contents])


def start(ranks: int) -> Job:
    """Start ranks that answer with `load`."""
    launcher, environment = launcher_of(Path(sys.prefix), ranks, "", {})
    program = python_module("bench.training.tokenizing", "--socket")
    return Job([*launcher, *program], ranks, environment)


def measure(kind: str, folder: str, one: Job, two: Job, rounds: int) -> None:
    """Print the row of a kind of data."""
    path = f"{folder}/{kind}.txt"
    options = {"data": f"{kind}:{path}", "tokenizer": folder, "model": "llama", "context": 4096}
    times: list[list[float]] = [[], [], []]
    fingerprints = []
    for number in range(rounds):
        # The third job finds the tokens of the first.
        for column, job, run in zip(times, (one, two, two), "aba", strict=True):
            request = options | {"run_dir": f"{folder}/{kind}-{number}{run}"}
            answers = [json.loads(answer) for answer in job.ask(strict_json.dumps(request))]
            column.append(max(seconds for seconds, _ in answers))
            fingerprints += [fingerprint for _, fingerprint in answers]
    assert all(other == fingerprints[0] for other in fingerprints), "the tokens differ"
    one_s, two_s, stored_s = map(min, times)
    cells = f"{one_s:.2f} s", f"{two_s:.2f} s", f"{one_s / two_s:.2f}", f"{stored_s:.2f} s"
    print_row(f"`{kind}:`", f"{os.path.getsize(path) / 1e6:.1f}", *cells)


def main() -> None:
    """Print the table."""
    parser = new_parser("training.tokenizing", __doc__)
    parser.add_argument("--conversations", type=int, default=1600)
    parser.add_argument("--text-mib", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--socket", help="work as a rank")
    arguments = parser.parse_args()
    if arguments.socket:
        comm = hpcai.init()
        answer_lines(arguments.socket, lambda request: load(comm, request))
        return
    with tempfile.TemporaryDirectory() as folder, start(1) as one, start(2) as two:
        write_inputs(Path(folder), arguments.conversations, arguments.text_mib)
        print_header("data", "MB", "1 rank", "2 ranks", "speedup", "2 ranks, stored tokens")
        for kind in ("chat", "text"):
            measure(kind, folder, one, two, arguments.rounds)


if __name__ == "__main__":
    main()
