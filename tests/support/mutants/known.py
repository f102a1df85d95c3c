"""Faults that were looked at and change nothing that a test could see, each with the reason."""

from __future__ import annotations

from tests.support.mutants.operators import Fault

_KEY_SPACE = "space for keys of 8 numbers and their negatives"
_SEED = "another seed by default is as good"
CHANGES_NOTHING: dict[tuple[str, str, str], str] = {
    (
        "hpcai/optim/clip.py",
        "return sqrt(square) if square >= 0 else square",
        "return sqrt(square) if square > 0 else square",
    ): "the root of 0 is 0",
    (
        "hpcai/compress/quantize.py",
        "def int4(stochastic: bool = False, seed: int = 0) -> Codec:",
        "def int4(stochastic: bool = False, seed: int = 1) -> Codec:",
    ): _SEED,
    (
        "hpcai/compress/quantize.py",
        "def fp8(stochastic: bool = False, seed: int = 0) -> Codec:",
        "def fp8(stochastic: bool = False, seed: int = 1) -> Codec:",
    ): _SEED,
    (
        "hpcai/compress/random_k_codec.py",
        "def random_k(ratio: float, seed: int = 0) -> Codec:",
        "def random_k(ratio: float, seed: int = 1) -> Codec:",
    ): _SEED,
    (
        "hpcai/comm/launch/host.py",
        'request = struct.pack("256s", interface.encode()[:15])',
        'request = struct.pack("256s", interface.encode()[:16])',
    ): ("an interface's name has 15 characters at most"),
    (
        "hpcai/reduce/reducers/reproducible.py",
        "BITS = 46",
        "BITS = 47",
    ): "one bit more than is promised; sums stay below 2**63",
    (
        "hpcai/data/encoding/preprocessing.py",
        "_GROUP = 1 << 20",
        "_GROUP = 1 << 21",
    ): "how much is done at a time",
    (
        "hpcai/compress/top_k_codec.py",
        "kth = sample.size - 1 - int(target_fraction * sample.size)",
        "kth = sample.size + 1 - int(target_fraction * sample.size)",
    ): "another threshold to begin with: what is chosen is the same",
    (
        "hpcai/compress/top_k_codec.py",
        "while target_fraction < 0.5:",
        "while target_fraction <= 0.5:",
    ): "one more try before all elements are taken: what is chosen is the same",
    (
        "hpcai/compress/top_k_codec.py",
        "return lines[:: max(1, len(lines) * CACHE_LINE_ELEMENTS // SAMPLE_SIZE)].reshape(-1)",
        "return lines[:: max(1, len(lines) / CACHE_LINE_ELEMENTS // SAMPLE_SIZE)].reshape(-1)",
    ): "a sample of another size",
    (
        "hpcai/compress/codec.py",
        "for part, (dtype, shape) in zip(payload, form, strict=True):",
        "for part, (dtype, shape) in zip(payload, form, strict=False):",
    ): "their numbers were compared before",
    (
        "hpcai/reduce/reducers/combine.py",
        "for row, payload in zip(rows, payloads, strict=True):",
        "for row, payload in zip(rows, payloads, strict=False):",
    ): "one is made of the other",
    (
        "hpcai/data/safe_files.py",
        "while part := content.read(1 << 20):",
        "while part := content.read(2 << 20):",
    ): "how much is done at a time",
    (
        "hpcai/reduce/reducers/codec_table.py",
        "name: str, ranks: int, places: Sequence[ArraySpec] = (), seed: int = 0, "
        "feedback: bool = True",
        "name: str, ranks: int, places: Sequence[ArraySpec] = (), seed: int = 1, "
        "feedback: bool = True",
    ): _SEED,
    (
        "hpcai/comm/launch/relay.py",
        "line = os.read(fd, 1 << 16)",
        "line = os.read(fd, 1 << 17)",
    ): "how much is read at a time",
    (
        "hpcai/comm/transport/shared_memory/pool.py",
        "POOL_BYTES = 256 << 20",
        "POOL_BYTES = 257 << 20",
    ): "how much freed memory is kept at most, whole huge pages",
    (
        "hpcai/comm/transport/mpi/requests.py",
        "elif waited < YIELD_S:",
        "elif waited <= YIELD_S:",
    ): "at that very instant a wait may yield as well as sleep",
    (
        "hpcai/comm/transport/mpi/requests.py",
        "POLLS = 200",
        "POLLS = 201",
    ): "how often it polls before it yields, give or take one",
    (
        "hpcai/comm/transport/mpi/requests.py",
        "if waited > self.transport.timeout_s:",
        "if waited >= self.transport.timeout_s:",
    ): "at that very instant a wait may end as well as go on",
    **{
        (
            "hpcai/comm/transport/shared_memory/mapping.py",
            before,
            before.replace("-1", "-2"),
        ): "any negative number is no descriptor"
        for before in (
            "handle = _try_open(create) if rank == 0 else -1",
            "handle = -1",
            "return -1",
        )
    },
    (
        "hpcai/comm/transport/mpi/transport.py",
        "IDLE_REQUESTS = 1024",
        "IDLE_REQUESTS = 1025",
    ): "how many are kept at most",
    (
        "hpcai/comm/transport/mpi/transport.py",
        "ALARM_TAG = 32000",
        "ALARM_TAG = 32001",
    ): "another number that is no other message's, and that every MPI has",
    (
        "hpcai/comm/transport/mpi/transport.py",
        "self._key = np.empty(16, np.int64)",
        "self._key = np.empty(17, np.int64)",
    ): _KEY_SPACE,
    (
        "hpcai/comm/transport/mpi/transport.py",
        "self._maxima = np.empty(16, np.int64)",
        "self._maxima = np.empty(17, np.int64)",
    ): _KEY_SPACE,
    (
        "hpcai/comm/transport/mpi/transport.py",
        "while len(waiting) < self.size and time.monotonic() < deadline:",
        "while len(waiting) < self.size and time.monotonic() <= deadline:",
    ): "at that very instant it may listen once more",
    (
        "hpcai/comm/transport/mpi/transport.py",
        "time.sleep(0.01)",
        "time.sleep(0.02)",
    ): "how often it looks for another word",
    (
        "hpcai/comm/watchdog/watch.py",
        "self.look: Callable[[], float] = lambda: 0.2",
        "self.look: Callable[[], float] = lambda: 0.4",
    ): "how often it looks whether it is told what to look at, in the first instants",
    (
        "hpcai/data/encoding/preprocessing.py",
        "MAX_DEVIATIONS = 1e15",
        "MAX_DEVIATIONS = 2000000000000000.0",
    ): "a bound between what is odd and what is not, of which no digit is promised",
    (
        "hpcai/checkpoint/shards.py",
        "MAX_RUN_BYTES = 1 << 26",
        "MAX_RUN_BYTES = 1 << 27",
    ): "how much is done at a time",
    (
        "hpcai/parallel/stages.py",
        "return min(times[1:]), y.shape",
        "return min(times[2:]), y.shape",
    ): "the least of fewer times",
}
"""(file, line's text, what it becomes) -> why nothing differs."""


def reason(fault: Fault) -> str | None:
    """Why this fault changes nothing; None if it is not known to."""
    if fault.after.replace("reshape(-2)", "reshape(-1)") == fault.before:
        return "numpy takes any negative length for the one that is to be found"
    return CHANGES_NOTHING.get((fault.file, fault.before, fault.after))
