// Row-wise work on a GPU: a block takes a row, a thread four neighboring columns at a time. A
// second pass over a row reads from the cache. Blocks consist of whole warps.
#pragma once
#include "pieces.hpp"

namespace hpcai {

constexpr int kColumns = 4;

// A row of a matrix of float, bf16 or fp16, which is read and written as f32.
template <class T>
struct Row {
    T* x;
    long columns;
    bool aligned;
    HPCAI_TILE Row(T* matrix, long row, long columns, long stride)
        : x(matrix + row * stride),
          columns(columns),
          aligned(stride % kColumns == 0 && phase<kColumns>(matrix) == 0) {}
    HPCAI_TILE Row(T* matrix, long row, long columns) : Row(matrix, row, columns, columns) {}
    HPCAI_TILE void get(float* local, long at) const {
        load_f32<kColumns>(local, x, at, columns, aligned);
    }
    HPCAI_TILE void put(const float* local, long at) const {
        store_f32<kColumns>(x, local, at, columns, aligned);
    }
};

// work(row) for all rows; all threads of a block take the same rows.
template <class Work>
HPCAI_TILE void each_row(long rows, Work work) {
    for (long row = blockIdx.x; row < rows; row += gridDim.x) work(row);
}

// work(first column) for pieces of four, shared by the threads of a block.
template <class Work>
HPCAI_TILE void each_column(long columns, Work work) {
    for (long at = long(threadIdx.x) * kColumns; at < columns; at += long(blockDim.x) * kColumns)
        work(at);
}

struct Add {
    template <class T>
    HPCAI_TILE T operator()(T a, T b) const {
        return a + b;
    }
};
struct Larger {
    template <class T>
    HPCAI_TILE T operator()(T a, T b) const {
        return a > b ? a : b;
    }
};

// Combines one value from each thread of a block, always in the same order, and gives the result to
// all threads.
template <class Fold, class T>
HPCAI_TILE T block_reduce(T lane_value) {
    __shared__ T per_warp[32];
    const Fold fold;
    for (int other = 16; other; other /= 2)
        lane_value = fold(lane_value, __shfl_xor_sync(0xffffffffu, lane_value, other));
    __syncthreads();  // a thread may still be reading the last call's result
    if (threadIdx.x % 32 == 0) per_warp[threadIdx.x / 32] = lane_value;
    __syncthreads();
    T all = per_warp[0];
    for (unsigned warp = 1; warp < blockDim.x / 32; ++warp) all = fold(all, per_warp[warp]);
    return all;
}

}  // namespace hpcai
