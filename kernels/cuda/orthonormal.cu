// Orthonormal columns for PowerSGD's thin matrices, all layers in one launch, by Cholesky QR in
// f64, twice for accuracy. See reducers/power_sgd.py. A block of 256 threads takes a matrix; a
// thread holds whole rows.
//
//   orthonormalise_RANK(float* p, const long* begin, long count, int columns)
//       columns <= RANK, which is 4 or 8
//       the matrices are stacked vertically in p; the i-th has rows begin[i] to begin[i + 1]
#include "pieces.hpp"

namespace hpcai {

constexpr int kWarps = 8;

template <int R>
// A symmetric matrix, or a lower triangular one. In the latter of[0][R - 1] is 0, or NaN if the
// matrix is not finite.
struct Triangle {
    double of[R][R];
    // y = this x. y may be x.
    HPCAI_TILE void apply(double* y, const double* x) const {
        for (int i = R - 1; i >= 0; --i) {
            double sum = 0.0;
            for (int j = 0; j <= i; ++j) sum += of[i][j] * x[j];
            y[i] = sum + of[0][R - 1];
        }
    }
};

// One warp replaces a Gram matrix by the inverse of its Cholesky factor. Lane i has row i, then
// column i. A small term on the diagonal handles linearly dependent columns.
template <int R>
HPCAI_TILE void invert_factor(Triangle<R>& inverse, Triangle<R>& gram) {
    const int lane = int(threadIdx.x);
    double trace = 0.0;
    for (int i = 0; i < R; ++i) trace += gram.of[i][i];
    // with a tiny term, the two inverses for a matrix of zeros would overflow
    const double ridge = trace > 0.0 ? 1e-12 * trace : 1.0;
    const double zero_or_nan = trace - trace;  // 0, or NaN if something is not finite
    __syncwarp();
    if (lane < R) gram.of[lane][lane] += ridge;
    for (int k = 0; k < R; ++k) {
        __syncwarp();
        const double pivot = std::sqrt(gram.of[k][k]);
        __syncwarp();
        if (k <= lane && lane < R) gram.of[lane][k] = lane == k ? pivot : gram.of[lane][k] / pivot;
        __syncwarp();
        if (k < lane && lane < R)
            for (int j = k + 1; j <= lane; ++j)
                gram.of[lane][j] -= gram.of[lane][k] * gram.of[j][k];
    }
    if (lane >= R) return;  // the last iteration wrote nothing after the last barrier
    for (int i = 0; i < R; ++i) {
        double sum = i == lane ? 1.0 : 0.0;
        for (int k = lane; k < i; ++k) sum -= gram.of[i][k] * inverse.of[k][lane];
        inverse.of[i][lane] = i < lane ? zero_or_nan : sum / gram.of[i][i] + zero_or_nan;
    }
}

template <int R>
HPCAI_TILE void orthonormalize(float* p, long rows, int columns) {
    // rows times the transpose of `transform` are orthonormal
    __shared__ Triangle<R> gram, inverse, transform;
    __shared__ double per_warp[kWarps][R][R];
    const int lane = int(threadIdx.x % 32);
    const int warp = int(threadIdx.x / 32);
    const auto get = [&](double (&row)[R], long i) {
        for (int j = 0; j < R; ++j) row[j] = j < columns ? double(p[i * columns + j]) : 0.0;
    };
    for (int pass = 0; pass < 2; ++pass) {
        double sums[R][R] = {};
        double row[R];
        for (long i = threadIdx.x; i < rows; i += blockDim.x) {
            get(row, i);
            if (pass) transform.apply(row, row);
            for (int a = 0; a < R; ++a)
                for (int b = 0; b <= a; ++b) sums[a][b] += row[a] * row[b];
        }
        for (int a = 0; a < R; ++a)
            for (int b = 0; b <= a; ++b) {
                double sum = sums[a][b];
                for (int other = 16; other; other /= 2)
                    sum += __shfl_xor_sync(0xffffffffu, sum, other);
                if (lane == 0) per_warp[warp][a][b] = sum;
            }
        __syncthreads();
        if (warp == 0) {
            for (int i = lane; i < R * R; i += 32) {
                double sum = 0.0;
                for (int w = 0; w < kWarps; ++w) sum += per_warp[w][i / R][i % R];
                gram.of[i / R][i % R] = sum;
            }
            __syncwarp();
            invert_factor(inverse, gram);
            __syncwarp();
            if (lane < R) {
                double column[R];
                for (int a = 0; a < R; ++a)
                    column[a] = pass ? transform.of[a][lane] : double(a == lane);
                inverse.apply(column, column);
                for (int a = 0; a < R; ++a) transform.of[a][lane] = column[a];
            }
        }
        __syncthreads();
    }
    // The next matrix writes `transform` after a barrier that all threads reach from here.
    for (long i = threadIdx.x; i < rows; i += blockDim.x) {
        double row[R];
        get(row, i);
        transform.apply(row, row);
        for (int j = 0; j < R; ++j)
            if (j < columns) p[i * columns + j] = float(row[j]);
    }
}

}  // namespace hpcai

#define ORTHONORMALIZE(RANK)                                                                       \
    extern "C" __global__ void __launch_bounds__(256)                                              \
        orthonormalise_##RANK(float* p, const long* begin, long count, int columns) {              \
        for (long i = blockIdx.x; i < count; i += gridDim.x)                                       \
            hpcai::orthonormalize<RANK>(p + begin[i] * columns, begin[i + 1] - begin[i], columns); \
    }
ORTHONORMALIZE(4)
ORTHONORMALIZE(8)
