// PowerSGD (reducers/power_sgd.py) for all matrices of a bucket in one launch. M is a matrix in
// `residual`, X the same place in x. P and Q have `rank` columns and are stacked vertically in p
// and q. A product with so few columns is bound by memory, not arithmetic.
//
// The first arguments are (const Matrix* matrices, const long* first, long count, long rank).
// Matrix i has the work items first[i] to first[i + 1], which ops/gpu/low_rank_launches.py counts.
// Blocks consist of whole warps.
//
//   left_factors(..., float* p, float* residual, const float* x, const float* q)
//       M += X; P = M Q. A warp takes 4 rows.
//   slab_products(..., float* slabs, const float* residual, const float* p)
//       M^T P of each 128 rows. A thread takes a column.
//   right_factors(..., float* q, const float* slabs)
//       Q = the sum of these. A thread takes an element.
//   approximate(..., float* x, float* residual, const float* p, const float* q)
//       X = P Q^T; M -= X. A thread takes 8 rows of a column.
//   keep_columns(..., float* kept, const float* q)
//       kept = Q, except where a column of Q is zero. A warp takes a column.
//
// The elements that are in no matrix; stretch i begins at starts[i] in x and at first[i] in `tail`:
//   take_unfactored(const long* starts, const long* first, long count, float* tail, const float* x,
//                   float* residual)
//       tail = residual + x; residual = 0
//   put_unfactored(const long* starts, const long* first, long count, const float* tail, float* x)
#include "warp.hpp"

namespace hpcai {

constexpr int kRanks = 8;
constexpr int kRowsOfWarp = 4;
constexpr int kSlabRows = 128;
constexpr int kRowsOfThread = 8;

// start, p, q, slabs: where it begins in x and in these arrays.
struct Matrix {
    long start, rows, columns, p, q, slabs;
};

// work(i, item of i) for all items, each by `threads` neighboring threads.
template <class Work>
HPCAI_TILE void each_item(const long* first, long count, int threads, Work work) {
    const long step = long(gridDim.x) * blockDim.x / threads;
    for (long item = (long(blockIdx.x) * blockDim.x + threadIdx.x) / threads; item < first[count];
         item += step) {
        long low = 0;
        long high = count;
        while (high - low > 1) {
            const long mid = (low + high) / 2;
            if (first[mid] <= item)
                low = mid;
            else
                high = mid;
        }
        work(low, item - first[low]);
    }
}

// Up to kRanks columns of a factor's row, from column `from` on; zeros after its last.
HPCAI_TILE void load_factors(float* local, const float* row, long from, long rank) {
    for (int c = 0; c < kRanks; ++c) local[c] = from + c < rank ? row[from + c] : 0.0f;
}

}  // namespace hpcai

using namespace hpcai;

extern "C" __global__ void left_factors(const Matrix* matrices, const long* first, long count,
                                        long rank, float* p, float* residual, const float* x,
                                        const float* q) {
    each_item(first, count, 32, [=](long number, long item) {
        const Matrix m = matrices[number];
        const long row = item * kRowsOfWarp;
        for (long from = 0; from < rank; from += kRanks) {
            float sums[kRowsOfWarp][kRanks] = {};
            for (long column = Warp::lane(); column < m.columns; column += 32) {
                const long at = m.start + row * m.columns + column;
                float factors[kRanks];
                float values[kRowsOfWarp] = {};
                load_factors(factors, q + m.q + column * rank, from, rank);
                for (int i = 0; i < kRowsOfWarp; ++i)
                    if (row + i < m.rows)
                        values[i] =
                            residual[at + i * m.columns] + (from ? 0.0f : x[at + i * m.columns]);
                for (int i = 0; i < kRowsOfWarp; ++i) {
                    if (row + i < m.rows && !from) residual[at + i * m.columns] = values[i];
                    for (int c = 0; c < kRanks; ++c) sums[i][c] += values[i] * factors[c];
                }
            }
#pragma unroll
            for (int i = 0; i < kRowsOfWarp; ++i)
#pragma unroll
                for (int c = 0; c < kRanks; ++c) {
                    if (row + i >= m.rows || from + c >= rank) continue;
                    float sum = sums[i][c];
                    for (int other = 16; other; other /= 2)
                        sum += __shfl_xor_sync(kFullMask, sum, other);
                    if (Warp::lane() == 0) p[m.p + (row + i) * rank + from + c] = sum;
                }
        }
    });
}

extern "C" __global__ void slab_products(const Matrix* matrices, const long* first, long count,
                                         long rank, float* slabs, const float* residual,
                                         const float* p) {
    each_item(first, count, 1, [=](long number, long item) {
        const Matrix m = matrices[number];
        const long begin = item / m.columns * kSlabRows;
        const long column = item % m.columns;
        const long end = begin + kSlabRows < m.rows ? begin + kSlabRows : m.rows;
        for (long from = 0; from < rank; from += kRanks) {
            float sums[kRanks] = {};
            float factors[kRanks];
#pragma unroll 4
            for (long row = begin; row < end; ++row) {
                const float value = residual[m.start + row * m.columns + column];
                load_factors(factors, p + m.p + row * rank, from, rank);
                for (int c = 0; c < kRanks; ++c) sums[c] += value * factors[c];
            }
            for (int c = 0; c < kRanks; ++c)
                if (from + c < rank) slabs[m.slabs + item * rank + from + c] = sums[c];
        }
    });
}

extern "C" __global__ void right_factors(const Matrix* matrices, const long* first, long count,
                                         long rank, float* q, const float* slabs) {
    each_item(first, count, 1, [=](long number, long item) {
        const Matrix m = matrices[number];
        float sum = 0.0f;
        for (long slab = 0; slab * kSlabRows < m.rows; ++slab)
            sum += slabs[m.slabs + slab * m.columns * rank + item];
        q[m.q + item] = sum;
    });
}

extern "C" __global__ void approximate(const Matrix* matrices, const long* first, long count,
                                       long rank, float* x, float* residual, const float* p,
                                       const float* q) {
    each_item(first, count, 1, [=](long number, long item) {
        const Matrix m = matrices[number];
        const long row = item / m.columns * kRowsOfThread;
        const long column = item % m.columns;
        const long at = m.start + row * m.columns + column;
        float kept[kRowsOfThread] = {};
        float sums[kRowsOfThread] = {};
        for (int i = 0; i < kRowsOfThread; ++i)
            if (row + i < m.rows) kept[i] = residual[at + i * m.columns];
        for (long c = 0; c < rank; ++c) {
            const float factor = q[m.q + column * rank + c];
            for (int i = 0; i < kRowsOfThread; ++i)
                if (row + i < m.rows) sums[i] += p[m.p + (row + i) * rank + c] * factor;
        }
        for (int i = 0; i < kRowsOfThread; ++i) {
            if (row + i >= m.rows) continue;
            x[at + i * m.columns] = sums[i];
            residual[at + i * m.columns] = kept[i] - sums[i];
        }
    });
}

extern "C" __global__ void keep_columns(const Matrix* matrices, const long* first, long count,
                                        long rank, float* kept, const float* q) {
    each_item(first, count, 32, [=](long number, long column) {
        const Matrix m = matrices[number];
        std::uint32_t is_used = 0;
        for (long row = Warp::lane(); row < m.columns && !is_used; row += 32)
            is_used = q[m.q + row * rank + column] != 0.0f;
        if (!Warp::max(is_used)) return;
        for (long row = Warp::lane(); row < m.columns; row += 32)
            kept[m.q + row * rank + column] = q[m.q + row * rank + column];
    });
}

extern "C" __global__ void take_unfactored(const long* starts, const long* first, long count,
                                           float* tail, const float* x, float* residual) {
    each_item(first, count, 1, [=](long number, long item) {
        const long at = starts[number] + item;
        tail[first[number] + item] = residual[at] + x[at];
        residual[at] = 0.0f;
    });
}

extern "C" __global__ void put_unfactored(const long* starts, const long* first, long count,
                                          const float* tail, float* x) {
    each_item(first, count, 1, [=](long number, long item) {
        x[starts[number] + item] = tail[first[number] + item];
    });
}
