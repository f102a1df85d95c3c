"""Horovod's API over MPI: a Horovod program changes one import.

    import hpcai.torch.horovod as hvd

Ranks may make calls in different orders, as they may with Horovod; see `negotiation`.
"""

from __future__ import annotations

import sys

from hpcai.torch.horovod import elastic as elastic
from hpcai.torch.horovod.calls import Adasum as Adasum
from hpcai.torch.horovod.calls import Average as Average
from hpcai.torch.horovod.calls import Max as Max
from hpcai.torch.horovod.calls import Min as Min
from hpcai.torch.horovod.calls import Product as Product
from hpcai.torch.horovod.calls import Sum as Sum
from hpcai.torch.horovod.calls import allgather_async as allgather_async
from hpcai.torch.horovod.calls import allreduce_ as allreduce_
from hpcai.torch.horovod.calls import allreduce_async as allreduce_async
from hpcai.torch.horovod.calls import allreduce_async_ as allreduce_async_
from hpcai.torch.horovod.calls import alltoall_async as alltoall_async
from hpcai.torch.horovod.calls import barrier as barrier
from hpcai.torch.horovod.calls import broadcast_ as broadcast_
from hpcai.torch.horovod.calls import broadcast_async as broadcast_async
from hpcai.torch.horovod.calls import broadcast_async_ as broadcast_async_
from hpcai.torch.horovod.calls import grouped_allgather_async as grouped_allgather_async
from hpcai.torch.horovod.calls import grouped_allreduce_ as grouped_allreduce_
from hpcai.torch.horovod.calls import grouped_allreduce_async as grouped_allreduce_async
from hpcai.torch.horovod.calls import grouped_allreduce_async_ as grouped_allreduce_async_
from hpcai.torch.horovod.calls import grouped_reducescatter_async as grouped_reducescatter_async
from hpcai.torch.horovod.calls import join as join
from hpcai.torch.horovod.calls import poll as poll
from hpcai.torch.horovod.calls import reducescatter_async as reducescatter_async
from hpcai.torch.horovod.calls import sparse_allreduce_async as sparse_allreduce_async
from hpcai.torch.horovod.calls import synchronize as synchronize
from hpcai.torch.horovod.compression import Compression as Compression
from hpcai.torch.horovod.elastic import HostsUpdatedInterrupt as HostsUpdatedInterrupt
from hpcai.torch.horovod.gradients import allgather as allgather
from hpcai.torch.horovod.gradients import allreduce as allreduce
from hpcai.torch.horovod.gradients import alltoall as alltoall
from hpcai.torch.horovod.gradients import broadcast as broadcast
from hpcai.torch.horovod.gradients import grouped_allgather as grouped_allgather
from hpcai.torch.horovod.gradients import grouped_allreduce as grouped_allreduce
from hpcai.torch.horovod.gradients import grouped_reducescatter as grouped_reducescatter
from hpcai.torch.horovod.gradients import reducescatter as reducescatter
from hpcai.torch.horovod.negotiation import HorovodInternalError as HorovodInternalError
from hpcai.torch.horovod.normalization import SyncBatchNorm as SyncBatchNorm
from hpcai.torch.horovod.optimizer import DistributedOptimizer as DistributedOptimizer
from hpcai.torch.horovod.process_sets import ProcessSet as ProcessSet
from hpcai.torch.horovod.process_sets import add_process_set as add_process_set
from hpcai.torch.horovod.process_sets import cross_rank as cross_rank
from hpcai.torch.horovod.process_sets import cross_size as cross_size
from hpcai.torch.horovod.process_sets import global_process_set as global_process_set
from hpcai.torch.horovod.process_sets import init as init
from hpcai.torch.horovod.process_sets import is_homogeneous as is_homogeneous
from hpcai.torch.horovod.process_sets import is_initialized as is_initialized
from hpcai.torch.horovod.process_sets import local_rank as local_rank
from hpcai.torch.horovod.process_sets import local_size as local_size
from hpcai.torch.horovod.process_sets import rank as rank
from hpcai.torch.horovod.process_sets import remove_process_set as remove_process_set
from hpcai.torch.horovod.process_sets import shutdown as shutdown
from hpcai.torch.horovod.process_sets import size as size
from hpcai.torch.horovod.process_sets import start_timeline as start_timeline
from hpcai.torch.horovod.process_sets import stop_timeline as stop_timeline
from hpcai.torch.horovod.states import allgather_object as allgather_object
from hpcai.torch.horovod.states import broadcast_object as broadcast_object
from hpcai.torch.horovod.states import broadcast_object_fn as broadcast_object_fn
from hpcai.torch.horovod.states import broadcast_optimizer_state as broadcast_optimizer_state
from hpcai.torch.horovod.states import broadcast_parameters as broadcast_parameters

mpi_ops = functions = sync_batch_norm = sys.modules[__name__]
"""Horovod's submodules, which programs use too, as in `hvd.mpi_ops.Sum`."""
sys.modules |= {
    f"{__name__}.{name}": mpi_ops for name in ("mpi_ops", "functions", "sync_batch_norm")
}


def mpi_built() -> bool:
    """Return True: all communication uses MPI."""
    return True


def mpi_enabled() -> bool:
    """Return True: all communication uses MPI."""
    return True


def mpi_threads_supported() -> bool:
    """Return True: programs may use their own threads."""
    return True


def _not_built() -> bool:
    """Return False: tensors lie in host memory, and MPI sends them."""
    return False


gloo_built = _not_built
gloo_enabled = _not_built
nccl_built = _not_built
ddl_built = _not_built
ccl_built = _not_built
cuda_built = _not_built
rocm_built = _not_built
