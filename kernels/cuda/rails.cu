// Compression by node (hpcai/reduce/by_node.py). n elements are cut into `chunks` chunks of `width`
// elements, of which the last also takes the rest. width and columns are multiples of 4, and
// `rows`, a matrix of count x columns, begins at a multiple of 16 bytes.
//
//   pad_chunks(float* rows, long count, long columns, const float* x, long n, long chunks,
//              long width)
//       row r = chunk r, then zeros
//   unpad_chunks(const float* rows, long columns, float* x, long n, long chunks, long width)
//       chunk r = the start of row r
//   move_outside(float* source, float* target, long n, long begin, long end, float weight)
//       outside of elements begin to end: target += weight source, and source = 0. Where source is
//       0 already, nothing else is touched.
#include "hpcai/half.hpp"
#include "pieces.hpp"

namespace hpcai {

// work(first element) for pieces of four of n elements, in steps of the whole grid.
template <class Work>
HPCAI_TILE void each_four(long n, Work work) {
    for (long at = (long(blockIdx.x) * blockDim.x + threadIdx.x) * 4; at < n;
         at += long(gridDim.x) * blockDim.x * 4)
        work(at);
}

}  // namespace hpcai

using namespace hpcai;

extern "C" __global__ void pad_chunks(float* rows, long count, long columns, const float* x, long n,
                                      long chunks, long width) {
    each_four(count * columns, [=](long at) {
        const long row = at / columns;
        long end = 0;  // rows beyond the chunks are all zeros
        if (row < chunks - 1)
            end = (row + 1) * width;
        else if (row < chunks)
            end = n;
        float local[4];
        load<4>(local, x, row * width + (at - row * columns), end, phase<4>(x) == 0);
        store<4>(rows, local, at, count * columns, true);
    });
}

extern "C" __global__ void unpad_chunks(const float* rows, long columns, float* x, long n,
                                        long chunks, long width) {
    each_four(n, [=](long at) {
        const long row = at / width < chunks ? at / width : chunks - 1;
        float local[4];
        load<4>(local, rows + row * columns, at - row * width, columns, true);
        store<4>(x, local, at, n, phase<4>(x) == 0);
    });
}

extern "C" __global__ void move_outside(float* source, float* target, long n, long begin, long end,
                                        float weight) {
    each_four(n, [=](long at) {
        if (begin <= at && at + 4 <= end) return;
        float local[4];
        load<4>(local, source, at, n, phase<4>(source) == 0);
        for (int j = 0; j < 4; ++j) {
            if (bits_of(local[j]) == 0 || in_range(at + j - begin, end - begin)) continue;
            target[at + j] += weight * local[j];
            source[at + j] = 0.0f;
        }
    });
}
