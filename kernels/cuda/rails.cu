// Compression by node (hpcai/reduce/reducers/by_node.py).
//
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
