// Replays a call on GPU arrays: a list of actions that hpcai/comm/gpu/actions.py has prepared.
// It knows no route. CUDA's and NCCL's functions come by address, so the build needs neither.
#pragma once
#include <nanobind/nanobind.h>

#include "../base/tables.hpp"

namespace hpcai::cpu::gpu {

// Each action with its operands.
#define HPCAI_GPU_ACTIONS(EACH)                                                                \
    EACH(LAUNCH)         /* kernel, blocks, threads of a block, the kernel's arguments */      \
    EACH(COPY)           /* target, source, bytes, stream */                                   \
    EACH(FILL)           /* target, byte, bytes, stream */                                     \
    EACH(RECORD)         /* event, stream */                                                   \
    EACH(STREAM_WAIT)    /* event, stream */                                                   \
    EACH(HOST_WAIT)      /* event */                                                           \
    EACH(MEET)           /* none: a barrier of the node's hosts */                             \
    EACH(SEND)           /* slot, peer, address, bytes */                                      \
    EACH(RECEIVE)        /* likewise */                                                        \
    EACH(MESSAGE_WAIT)   /* slot */                                                            \
    EACH(NCCL_REDUCE)    /* function, communicator, source, target, count, type, op */         \
    EACH(NCCL_ALLGATHER) /* function, communicator, source, target, bytes */                   \
    EACH(NCCL_GROUP)     /* start, end, comm, stream; each (function, address, bytes, peer) */ \
    EACH(CALLBACK)       /* its index, its arguments */
enum ActionKind : int { HPCAI_GPU_ACTIONS(HPCAI_MEMBER) };

// What differs between two replays of a list. Each of the call's arrays adds kArrayValues more.
#define HPCAI_GPU_VALUES(EACH) \
    EACH(ZERO)                 \
    EACH(STREAM)               \
    EACH(WORK_NUMBER)          \
    EACH(RANDOM_KEY)           \
    EACH(SOURCE)               \
    EACH(RESULT)               \
    EACH(FACTOR)               \
    EACH(SCRATCH)              \
    EACH(WORKSPACE)            \
    EACH(WORKSPACE_BASES)      \
    EACH(STAGING)              \
    EACH(STAGING_EVENT)        \
    EACH(ARRAY_TABLE) /* where the arrays' values lie in host memory; the replay adds it */
enum Value : int { HPCAI_GPU_VALUES(HPCAI_MEMBER) kValues };

// An array's values: its address; and if it is symmetric, its block's bases and its offset there.
constexpr int kArrayValues = 3;
// A placement has each address modulo this, plus this if the array is symmetric.
constexpr int kAlignment = 16;

void add_replay(nanobind::module_& module);

}  // namespace hpcai::cpu::gpu
