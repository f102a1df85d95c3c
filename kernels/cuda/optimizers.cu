// Optimizers' fused passes on f32, each with the bits of hpcai/ops/fused.py: every element is read and written once. Then sums of squares.
//
//   sgd(p, g, n, lr, scale, decay), momentum(p, g, m, n, lr, mu, scale, decay), nesterov(...)
//   adam(p, g, m, v, n, lr, beta1, beta2, rest1, rest2, eps, fix1, fix2, scale, coupled, decoupled)
//   lamb_direction(u, p, g, m, v, n, beta1, beta2, rest1, rest2, eps, fix1, fix2, scale, decay), lamb_step(p, u, n, const float* step)
//   sum_of_squares_TYPE(double* parts, const TYPE* x, long n)     a part for each 16,384 elements; TYPE: f32, f64. Blocks of 256 threads,
//   total(double* sum, const double* parts, long count)           one block of 256
#include "rows.hpp"

using namespace hpcai;

#define EACH for (int j = 0; j < 4; ++j)

extern "C" __global__ void sgd(float* p, const float* g, long n, float lr, float scale, float decay) {
    each_piece<4>(n, [=](float* p, const float* g) { EACH p[j] -= lr * (scale * g[j] + decay * p[j]); }, updates(p), reads(g));
}

extern "C" __global__ void momentum(float* p, const float* g, float* m, long n, float lr, float mu, float scale, float decay) {
    each_piece<4>(n, [=](float* p, const float* g, float* m) {
        EACH {
            m[j] = mu * m[j] + (scale * g[j] + decay * p[j]);
            p[j] -= lr * m[j];
        }
    }, updates(p), reads(g), updates(m));
}

extern "C" __global__ void nesterov(float* p, const float* g, float* m, long n, float lr, float mu, float scale, float decay) {
    each_piece<4>(n, [=](float* p, const float* g, float* m) {
        EACH {
            const float gradient = scale * g[j] + decay * p[j];
            m[j] = mu * m[j] + gradient;
            p[j] -= lr * (gradient + mu * m[j]);
        }
    }, updates(p), reads(g), updates(m));
}

extern "C" __global__ void adam(float* p, const float* g, float* m, float* v, long n, float lr, float beta1, float beta2, float rest1,
                                float rest2, float eps, float fix1, float fix2, float scale, float coupled, float decoupled) {
    each_piece<4>(n, [=](float* p, const float* g, float* m, float* v) {
        EACH {
            const float gradient = scale * g[j] + coupled * p[j];
            m[j] = beta1 * m[j] + rest1 * gradient;
            v[j] = beta2 * v[j] + rest2 * gradient * gradient;
            p[j] -= lr * ((m[j] / fix1) / (std::sqrt(v[j] / fix2) + eps) + decoupled * p[j]);
        }
    }, updates(p), reads(g), updates(m), updates(v));
}

extern "C" __global__ void lamb_direction(float* u, const float* p, const float* g, float* m, float* v, long n, float beta1, float beta2,
                                          float rest1, float rest2, float eps, float fix1, float fix2, float scale, float decay) {
    each_piece<4>(n, [=](float* u, const float* p, const float* g, float* m, float* v) {
        EACH {
            const float gradient = scale * g[j];
            m[j] = beta1 * m[j] + rest1 * gradient;
            v[j] = beta2 * v[j] + rest2 * gradient * gradient;
            u[j] = (m[j] / fix1) / (std::sqrt(v[j] / fix2) + eps) + decay * p[j];
        }
    }, writes(u), reads(p), reads(g), updates(m), updates(v));
}

extern "C" __global__ void lamb_step(float* p, const float* u, long n, const float* step) {
    const float rate = *step;
    each_piece<4>(n, [=](float* p, const float* u) { EACH p[j] -= rate * u[j]; }, updates(p), reads(u));
}

namespace hpcai {

constexpr long kOfPart = 16384;

// The order of additions depends only on n.
template <class T>
HPCAI_TILE void squares(double* parts, const T* x, long n) {
    const bool aligned = phase<4>(x) == 0;
    for (long part = blockIdx.x; part * kOfPart < n; part += gridDim.x) {
        double sum = 0.0;
        for (long at = part * kOfPart + threadIdx.x * 4; at < n && at < (part + 1) * kOfPart; at += 4 * blockDim.x) {
            T own[4];
            load<4>(own, x, at, n, aligned);
            EACH sum += double(own[j]) * double(own[j]);
        }
        sum = over_block<Add>(sum);
        if (threadIdx.x == 0) parts[part] = sum;
    }
}

}  // namespace hpcai

extern "C" __global__ void sum_of_squares_f32(double* parts, const float* x, long n) { squares(parts, x, n); }
extern "C" __global__ void sum_of_squares_f64(double* parts, const double* x, long n) { squares(parts, x, n); }

extern "C" __global__ void total(double* sum, const double* parts, long count) {
    double own = 0.0;
    for (long i = threadIdx.x; i < count; i += blockDim.x) own += parts[i];
    own = over_block<Add>(own);
    if (threadIdx.x == 0) *sum = own;
}
