// Prefix sums over the lanes of a warp and over the threads of a block, which consists of whole
// warps.
#pragma once
#include "hpcai/target.hpp"

namespace hpcai {

// The exclusive prefix sum over lanes or threads; `all` becomes the total.
template <class T>
HPCAI_TILE T warp_exclusive_sum(T lane_value, T& all) {
    T sum = lane_value;
    for (unsigned other = 1; other < 32; other *= 2) {
        const T more = __shfl_up_sync(0xffffffffu, sum, other);
        if (threadIdx.x % 32 >= other) sum += more;
    }
    all = __shfl_sync(0xffffffffu, sum, 31);
    return sum - lane_value;
}
template <class T>
HPCAI_TILE T block_exclusive_sum(T lane_value, T& all) {
    __shared__ T per_warp[32];
    T before = warp_exclusive_sum(lane_value, all);
    __syncthreads();
    if (threadIdx.x % 32 == 0) per_warp[threadIdx.x / 32] = all;
    __syncthreads();
    all = 0;
    for (unsigned warp = 0; warp < blockDim.x / 32; ++warp) {
        if (warp == threadIdx.x / 32) before += all;
        all += per_warp[warp];
    }
    return before;
}

}  // namespace hpcai
