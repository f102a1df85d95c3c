# The names of this package. common/front.py imports each at its first use.

from hpcai.comm.algorithms import schedule as schedule
from hpcai.comm.algorithms.table import ALGORITHM_NAMES as ALGORITHM_NAMES
from hpcai.comm.algorithms.table import ALGORITHMS as ALGORITHMS
from hpcai.comm.base import descriptors as descriptors
from hpcai.comm.base import same_values as same_values
from hpcai.comm.base import votes as votes
from hpcai.comm.base.layout import NodeLayout as NodeLayout
from hpcai.comm.base.levels import has_two_levels as has_two_levels
from hpcai.comm.base.levels import is_level as is_level
from hpcai.comm.base.protocols import Collectives as Collectives
from hpcai.comm.base.protocols import Pending as Pending
from hpcai.comm.base.protocols import Transport as Transport
from hpcai.comm.base.tuning_cache import machine as machine
from hpcai.comm.base.votes import any_true as any_true
from hpcai.comm.base.votes import first as first
from hpcai.comm.calls import message as message
from hpcai.comm.calls.in_place import taking_out as taking_out
from hpcai.comm.calls.message import MESSAGE_BYTES as MESSAGE_BYTES
from hpcai.comm.calls.message import Inbox as Inbox
from hpcai.comm.calls.message import send_bare as send_bare
from hpcai.comm.checking import checks as checks
from hpcai.comm.checking.checks import name_ranks as name_ranks
from hpcai.comm.communicator import Communicator as Communicator
from hpcai.comm.executors import route as route
from hpcai.comm.executors.cost_model import Constants as Constants
from hpcai.comm.executors.cost_model import efficient_bytes as efficient_bytes
from hpcai.comm.gpu import memory as _gpu_memory
from hpcai.comm.gpu import pinned as pinned
from hpcai.comm.gpu.device import device_of as device_of
from hpcai.comm.jobs import ase_world as ase_world
from hpcai.comm.jobs import elastic as elastic
from hpcai.comm.jobs import ending as ending
from hpcai.comm.jobs import job as job
from hpcai.comm.jobs import rank_exit as rank_exit
from hpcai.comm.jobs import rank_failure as rank_failure
from hpcai.comm.jobs.command import asks_help as asks_help
from hpcai.comm.jobs.command import run_command as run_command
from hpcai.comm.jobs.command import run_main as run_main
from hpcai.comm.jobs.rank_failure import Membership as Membership
from hpcai.comm.jobs.rank_failure import all_or_none as all_or_none
from hpcai.comm.jobs.rank_failure import run_and_agree as run_and_agree
from hpcai.comm.jobs.rank_failure import training_ranks as training_ranks
from hpcai.comm.launch.programs import Program as Program
from hpcai.comm.threads import alone as alone
from hpcai.comm.transport.mpi import deadlines as deadlines
from hpcai.comm.transport.mpi import handles as handles
from hpcai.comm.transport.mpi import library as library
from hpcai.comm.transport.mpi import tagged as tagged
from hpcai.comm.transport.mpi import ulfm as ulfm
from hpcai.comm.transport.mpi.requests import NAP_S as NAP_S
from hpcai.comm.transport.shared_memory import mapping as mapping
from hpcai.comm.watchdog import background as background
from hpcai.comm.watchdog import computing as computing
from hpcai.comm.watchdog import ended_peers as ended_peers
from hpcai.comm.watchdog import foreign_waits as foreign_waits
from hpcai.comm.watchdog import heartbeat as heartbeat
from hpcai.comm.watchdog import liveness as liveness
from hpcai.comm.watchdog import signal_log as signal_log
from hpcai.comm.watchdog import stacks as stacks
from hpcai.comm.watchdog import stragglers as stragglers
from hpcai.comm.watchdog import streams as _gpu_streams
from hpcai.comm.watchdog import timeouts as timeouts
from hpcai.comm.watchdog import watch as watch
from hpcai.comm.watchdog.background import Background as Background
from hpcai.comm.watchdog.background import Deferred as Deferred
from hpcai.comm.watchdog.background import Request as Request
from hpcai.comm.watchdog.background import outstanding as outstanding
from hpcai.comm.watchdog.background import queued as queued
from hpcai.comm.watchdog.timeouts import ENDLESS_S as ENDLESS_S
from hpcai.comm.work_group import ALIGNMENT as ALIGNMENT
from hpcai.comm.work_group import READING as READING
from hpcai.comm.work_group import SHARED_BYTES as SHARED_BYTES
from hpcai.comm.work_group import NodeBuffer as NodeBuffer
from hpcai.comm.work_group import WorkGroup as WorkGroup
from hpcai.comm.work_group import broadcast_to_nodes as broadcast_to_nodes

gpu_memory = _gpu_memory

gpu_streams = _gpu_streams

__all__ = [
    "Background",
    "Communicator",
    "Program",
    "Request",
    "alone",
]
