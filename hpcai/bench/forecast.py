"""`hpcai bench --forecast`: the time and the memory of a training step on nodes that are not there.

forecast_step.py      rehearses the trainer's step on forecast_rank.py, which only records calls
forecast_cost.py      counts the recorded calls in their schedules, and adds up the step
forecast_machine.py   measures or reads the link
forecast_memory.py    the memory of a node
forecast_report.py    text and JSON
"""

from __future__ import annotations

import argparse
import dataclasses
import sys
from collections.abc import Sequence
from pathlib import Path

from hpcai.bench import forecast_cost, forecast_machine, forecast_report
from hpcai.bench.forecast_machine import GivenLink, TargetMachine
from hpcai.bench.forecast_memory import JobMemory
from hpcai.bench.forecast_report import ForecastRow, StepForecast
from hpcai.bench.forecast_step import RankSpeed, StepRehearsal, require_modeled, with_coding
from hpcai.bench.results import write_json
from hpcai.comm import threads
from hpcai.comm.algorithms.table import WorldShape
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors import cost_model
from hpcai.comm.jobs.command import asks_help, run_main
from hpcai.comm.launch import placement
from hpcai.comm.launch.launcher import launch
from hpcai.common.arguments import (
    Parser,
    integer,
    local_file,
    number,
    require_file,
    split_at_dashes,
)
from hpcai.common.files import require_distinct
from hpcai.common.options import REQUIRED, option
from hpcai.common.text import counted, one_line
from hpcai.data import input_files, sources
from hpcai.data.dataset import Dataset
from hpcai.errors import HpcaiError, UsageError
from hpcai.ops import blas, wire
from hpcai.train.builders import parts
from hpcai.train.options.help import ParserBeforeTraining
from hpcai.train.options.options import Options
from hpcai.train.planning import resolve
from hpcai.train.planning.files import read_options
from hpcai.train.reporting.outputs import model_files
from hpcai.train.settings import TrainingSettings

PROGRAM = "hpcai.bench"
MAX_NODES = 16_384
MAX_RANKS = 1 << 20

DESCRIPTION = """\
Forecast a training step on many nodes: its time, its share of communication, and a node's memory.

  hpcai bench --forecast --nodes 16,64,256 --ranks-per-node 128 --batch-per-rank 4 \\
      --link-gbit 200 -- --model mlp

The options after -- are those of hpcai.train. No launcher is needed. Under one, its ranks measure
the link and the node."""


def main(arguments: list[str]) -> int:
    """Run the forecast with the arguments of `hpcai bench`, and return the exit code."""
    if launch().size > 1 or asks_help(arguments):
        return run_main(PROGRAM, arguments, _run, lambda words: _parser().print_help())
    try:
        _run(threads.alone(), arguments)  # MPI may be unable to start on a login node
    except (HpcaiError, OSError, MemoryError) as error:
        print(f"{PROGRAM}: error: {one_line(error)}", file=sys.stderr)
        return getattr(error, "exit_code", 1)
    return 0


def _run(comm: Communicator, arguments: Sequence[str]) -> None:
    request = comm.on_root(lambda: parse(arguments))
    forecast = make_forecast(request, comm)
    comm.on_root(lambda: _show(forecast, request.json))


def _show(forecast: StepForecast, json_file: Path | None) -> None:
    print(forecast_report.as_text(forecast), flush=True)
    if json_file is not None:
        write_json(json_file, forecast_report.as_json(forecast))


@dataclasses.dataclass(frozen=True)
class ForecastRequest:
    """The parsed command line. `jobs` has the training options for each shape of the job."""

    jobs: dict[WorldShape, Options]
    ranks_per_node: int
    speed: RankSpeed
    link: GivenLink
    json: Path | None


def parse(arguments: Sequence[str]) -> ForecastRequest:
    """Read and check the command line. Raises: UsageError."""
    forecast_arguments, training_arguments = split_at_dashes(arguments)
    options = _parser().parse(forecast_arguments)
    per_node = options.ranks_per_node
    shapes = [WorldShape(nodes, per_node, nodes * per_node) for nodes in options.nodes]
    ranks = max(shape.ranks for shape in shapes)
    if ranks > MAX_RANKS:
        raise UsageError(f"expected at most {MAX_RANKS:,} ranks, got {ranks:,}; give fewer --nodes")
    jobs = {
        shape: _training_options(training_arguments, shape.ranks, options.batch_per_rank)
        for shape in shapes
    }
    if options.json is not None:
        require_file(options.json)
        job = jobs[shapes[0]]
        # The words are compared, since the options do not record the files of --config.
        inputs = [("the training", word.rpartition("=")[2]) for word in training_arguments]
        written = [("--json", options.json)]
        require_distinct(written, [("--link-file", options.link_file), *inputs, *model_files(job)])
        if sources.find(job.data):
            input_files.require_outside(written, job.data, job.data_dir)
    compute_s = _scaled(options.compute_ms, 1e-3)
    coding_s = _scaled(options.coding_ms, 1e-3)
    bytes_per_s = _scaled(options.link_gbit, 1e9 / 8)
    latency_s = _scaled(options.latency_us, 1e-6)
    return ForecastRequest(
        jobs=jobs,
        ranks_per_node=per_node,
        speed=RankSpeed(options.cores_per_rank, compute_s, coding_s),
        link=GivenLink(bytes_per_s, latency_s, options.link_file),
        json=options.json,
    )


def _scaled(value: float | None, unit: float) -> float | None:
    """Return value * unit, or None for an option that was not given."""
    return None if value is None else value * unit


def _training_options(arguments: Sequence[str], ranks: int, batch_per_rank: int | None) -> Options:
    """Return the options of a fresh run on so many ranks. Raises: UsageError."""
    if batch_per_rank is not None:
        if any(word.partition("=")[0] == "--batch" for word in arguments):
            raise UsageError("expected --batch-per-rank or --batch, got both; leave one out")
        arguments = [*arguments, "--batch", str(batch_per_rank * ranks)]
    options = dataclasses.replace(read_options(arguments), resume="never", plot=False)
    require_modeled(options, ranks)
    if options.batch < ranks:
        raise UsageError(
            f"expected a batch of at least {ranks:,}, a sample for each rank, got "
            f"{options.batch:,}; give --batch-per-rank N"
        )
    return options


def _node_counts(text: str) -> list[int]:
    """integers from 1 to 16,384, as in 16,64,256"""
    return sorted({integer(1, MAX_NODES)(word) for word in text.split(",")})


_positive = number(min=1e-6, max=1e9)
_from_zero = number(min=0, max=1e9)


@dataclasses.dataclass(frozen=True, kw_only=True)
class ForecastOptions:
    """The options of `hpcai bench --forecast`, which stand before the --."""

    forecast: bool = option(False, argparse.SUPPRESS)
    nodes: Sequence[int] = option(
        REQUIRED, "nodes of the job; several give a table", _node_counts, metavar="N,N,..."
    )
    ranks_per_node: int = option(1, "ranks on each node", integer(1, 4096), metavar="N")
    cores_per_rank: int = option(1, "cores of each rank", integer(1, 4096), metavar="N")
    batch_per_rank: int | None = option(
        None, "let --batch grow with the ranks (weak scaling)", integer(1, 1 << 24), metavar="N"
    )
    link_gbit: float | None = option(
        None, "Gbit/s that a node sends while it receives as much", _positive, metavar="X"
    )
    latency_us: float | None = option(
        None, "microseconds of a short message between two nodes", _from_zero, metavar="X"
    )
    link_file: Path | None = option(
        None,
        "take both from the --json of hpcai.bench on several nodes",
        local_file,
        metavar="FILE",
    )
    compute_ms: float | None = option(
        None,
        "a rank's forward, backward and update in a step (default: measured)",
        _positive,
        metavar="X",
    )
    coding_ms: float | None = option(
        None,
        "a rank's encoding and decoding in a step (default: measured)",
        _from_zero,
        metavar="X",
    )
    json: Path | None = option(
        None, "also write the forecast to this file", local_file, metavar="FILE"
    )


def _parser() -> Parser[ForecastOptions]:
    return ParserBeforeTraining(f"{PROGRAM} --forecast", DESCRIPTION, ForecastOptions)


def make_forecast(request: ForecastRequest, comm: Communicator) -> StepForecast:
    """Return the forecast for each job of the request. Collective.

    Raises: UsageError, DataError.
    """
    machine = forecast_machine.find(comm, request.ranks_per_node, request.link)
    machine = machine._replace(
        constants=cost_model.with_cores(machine.constants, request.speed.cores)
    )
    rows = []
    draft: TrainingSettings | None = None
    for shape, options in request.jobs.items():
        if draft is None or options.weights:  # the defaults of fine-tuning depend on the ranks
            draft, dataset = resolve.draft(TrainingSettings.of(options, shape.ranks), comm)
            # only now, since a user's model may have loaded a library
            comm.on_all(lambda: _use_cores(request.speed))
        settings = draft
        if not options.weights:
            settings = draft.for_ranks(shape.ranks).replace(batch=options.batch)
        with_domains = shape._replace(domains=machine.domains)
        rows.append(_row(settings, dataset, with_domains, request.speed, machine, comm))
    model = parts.build_model(settings, dataset)
    return StepForecast(
        model=model.name,
        parameters=sum(slot.stop - slot.start for slot in model.layout.slots),
        ranks_per_node=request.ranks_per_node,
        speed=request.speed,
        timed_on="one rank alone" if comm.size == 1 else f"{comm.layout} at once",
        train_samples=dataset.train_samples,
        machine=machine,
        rows=rows,
    )


def _use_cores(speed: RankSpeed) -> None:
    """Compute on as many cores as a rank of the job has.

    Raises: UsageError if there are fewer, and the time is measured.
    """
    available = placement.cores_per_rank()
    if speed.cores > available and speed.computing_s is None:
        raise UsageError(
            f"--cores-per-rank {speed.cores}: expected as many cores here to time the computing, "
            f"got {counted(available, 'core')}; run the forecast on a larger node, or give "
            "--compute-ms"
        )
    blas.limit_threads(min(speed.cores, available))


def _row(
    settings: TrainingSettings,
    dataset: Dataset,
    shape: WorldShape,
    speed: RankSpeed,
    machine: TargetMachine,
    comm: Communicator,
) -> ForecastRow:
    """Forecast one job. Collective."""
    memory = JobMemory(settings, dataset, shape)
    # Check twice: estimating the activations builds the model, which must fit first.
    memory.require_room(comm)
    activation_bytes = comm.on_root(memory.activation_bytes)
    if speed.computing_s is None:
        memory.require_room(comm, activation_bytes)

    rehearsal = StepRehearsal(settings, dataset, shape, machine.chosen_by, speed)
    trace = rehearsal.trace(comm)
    more_cores = min(speed.cores, cost_model.MAX_SHARING_CORES) / placement.cores_per_rank()
    if more_cores > 1 and speed.coding_s is None and settings.compress in wire.BITS:
        trace = with_coding(trace, trace.all_coding_s / more_cores)  # it was timed on fewer
    calls = trace.all_calls
    counts = {call: forecast_cost.count(call, machine.chosen_by) for call in set(calls)}
    step_time = forecast_cost.step_time(
        trace,
        lambda call: forecast_cost.call_time(counts[call], machine.constants),
        spare_core=speed.cores > 1,
    )

    scratch_bytes = max((count.scratch_bytes for count in counts.values()), default=0)
    memory_by_use = memory.by_use(rehearsal.replica, activation_bytes, scratch_bytes)
    return ForecastRow(
        nodes=shape.nodes,
        ranks=shape.ranks,
        batch=settings.batch,
        samples=rehearsal.samples,
        step_s=step_time.step_s,
        computing_s=trace.computing_s,
        coding_s=trace.all_coding_s,
        communication_s=step_time.communication_s,
        communication_share=step_time.exposed_s / step_time.step_s,
        calls=len(calls),
        link_bytes=round(sum(counts[call].link_bytes for call in calls)),
        buckets=len(rehearsal.replica.buckets),
        overlap=rehearsal.overlaps,
        algorithms=sorted({forecast_cost.algorithm_of(call, machine.chosen_by) for call in counts}),
        memory_bytes=sum(memory_by_use.values()),
        memory_by_use=memory_by_use,
    )
