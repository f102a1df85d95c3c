// Optimizers' fused passes, each with the bits of hpcai/ops/fused.py: every element is read and
// written once. Then sums of squares, and the decision of a step.
//
// TYPE is the gradient's type G: f32, f64, f16 or bf16. Parameters and state have the type T: f64
// for f64, else f32. With 16 bits a pass also writes the rounded parameters to `rounded`. SCALE is
// (T scale, const double* on_device): if on_device is not null, it replaces `scale`, and a NaN
// there means that the pass changes nothing.
//
//   sgd_TYPE(p, g, rounded, n, SCALE, lr, decay)
//   momentum_TYPE(p, g, rounded, m, n, SCALE, lr, mu, decay)
//   nesterov_TYPE(...)
//   adam_TYPE(p, g, rounded, m, v, n, SCALE, lr, beta1, beta2, rest1, rest2, eps, fix1, fix2,
//             coupled, decoupled)
//   lamb_direction_TYPE(u, p, g, m, v, n, SCALE, beta1, beta2, rest1, rest2, eps, fix1, fix2,
//                       decay)
//       f32 and f64
//   lamb_step_TYPE(p, u, n, SCALE)
//       f32 and f64
//   sum_of_squares_TYPE(double* parts, const G* x, long n)
//       a part for each 16,384 elements; blocks of 256 threads
//   narrow_and_square_TYPE(double* parts, G* out, const float* x, long n)
//       the same of out = x, rounded to 16 bits
//   total(double* sum, const double* parts, long count)
//       one block of 256
//   decide(double* decision, const double* sums, double targets, bool by_weight, bool is_mean,
//          double loss_scale, double limit)
#include "hpcai/half.hpp"
#include "rows.hpp"

using namespace hpcai;

#define EACH_OF_FOUR for (int j = 0; j < 4; ++j)

namespace hpcai {

template <class G>
HPCAI_TILE auto full_precision(G x) {
    if constexpr (sizeof(G) == 2)
        return widen(x);
    else
        return x;
}

// Takes the scale from the device if it is there. Returns false if the step is skipped.
template <class T>
HPCAI_TILE bool read_scale(T& scale, const double* on_device) {
    if (on_device == nullptr) return true;
    scale = T(*on_device);
    return scale == scale;
}

// rule(parameter, scaled gradient, element of each state) for all n elements.
template <class T, class G, class Rule, class... State>
HPCAI_TILE void update_all(T* p, const G* g, G* rounded, long n, T scale, const double* on_device,
                           Rule rule, State*... state) {
    if (!read_scale(scale, on_device)) return;
    const auto piece = [=](T* p, const G* g, State*... state) {
        EACH_OF_FOUR rule(p[j], scale * full_precision(g[j]), state[j]...);
    };
    if constexpr (sizeof(G) == 2) {
        const auto rounding = [=](G* rounded, T* p, const G* g, State*... state) {
            piece(p, g, state...);
            EACH_OF_FOUR narrow(p[j], rounded[j]);
        };
        each_piece<4>(n, rounding, writes(rounded), updates(p), reads(g), updates(state)...);
    } else {
        each_piece<4>(n, piece, updates(p), reads(g), updates(state)...);
    }
}

constexpr long kPartSize = 16384;

// Sums the squares of the four values that get(own, at) gives. The order of additions depends only
// on n.
template <class G, class Get>
HPCAI_TILE void squares(double* parts, long n, Get get) {
    for (long part = blockIdx.x; part * kPartSize < n; part += gridDim.x) {
        double sum = 0.0;
        for (long at = part * kPartSize + threadIdx.x * 4; at < n && at < (part + 1) * kPartSize;
             at += 4 * blockDim.x) {
            G local[4];
            get(local, at);
            EACH_OF_FOUR {
                const double value = full_precision(local[j]);
                sum += value * value;
            }
        }
        sum = block_reduce<Add>(sum);
        if (threadIdx.x == 0) parts[part] = sum;
    }
}

}  // namespace hpcai

#define ELEMENTWISE(TYPE, T, G)                                                                    \
    extern "C" __global__ void sgd_##TYPE(T* p, const G* g, G* rounded, long n, T scale,           \
                                          const double* on_device, T lr, T decay) {                \
        update_all(p, g, rounded, n, scale, on_device,                                             \
                   [=](T& p, T g) { p -= lr * (g + decay * p); });                                 \
    }                                                                                              \
    extern "C" __global__ void momentum_##TYPE(T* p, const G* g, G* rounded, T* m, long n,         \
                                               T scale, const double* on_device, T lr, T mu,       \
                                               T decay) {                                          \
        const auto rule = [=](T& p, T g, T& m) {                                                   \
            m = mu * m + (g + decay * p);                                                          \
            p -= lr * m;                                                                           \
        };                                                                                         \
        update_all(p, g, rounded, n, scale, on_device, rule, m);                                   \
    }                                                                                              \
    extern "C" __global__ void nesterov_##TYPE(T* p, const G* g, G* rounded, T* m, long n,         \
                                               T scale, const double* on_device, T lr, T mu,       \
                                               T decay) {                                          \
        const auto rule = [=](T& p, T g, T& m) {                                                   \
            const T gradient = g + decay * p;                                                      \
            m = mu * m + gradient;                                                                 \
            p -= lr * (gradient + mu * m);                                                         \
        };                                                                                         \
        update_all(p, g, rounded, n, scale, on_device, rule, m);                                   \
    }                                                                                              \
    extern "C" __global__ void adam_##TYPE(T* p, const G* g, G* rounded, T* m, T* v, long n,       \
                                           T scale, const double* on_device, T lr, T beta1,        \
                                           T beta2, T one_minus_beta1, T one_minus_beta2, T eps,   \
                                           T correction1, T correction2, T coupled, T decoupled) { \
        const auto rule = [=](T& p, T g, T& m, T& v) {                                             \
            const T gradient = g + coupled * p;                                                    \
            m = beta1 * m + one_minus_beta1 * gradient;                                            \
            v = beta2 * v + one_minus_beta2 * gradient * gradient;                                 \
            p -= lr * ((m / correction1) / (std::sqrt(v / correction2) + eps) + decoupled * p);    \
        };                                                                                         \
        update_all(p, g, rounded, n, scale, on_device, rule, m, v);                                \
    }                                                                                              \
    extern "C" __global__ void sum_of_squares_##TYPE(double* parts, const G* x, long n) {          \
        const bool aligned = phase<4>(x) == 0;                                                     \
        squares<G>(parts, n, [=](G* local, long at) { load<4>(local, x, at, n, aligned); });       \
    }
ELEMENTWISE(f32, float, float)
ELEMENTWISE(f64, double, double)
ELEMENTWISE(f16, float, fp16)
ELEMENTWISE(bf16, float, bf16)

#define LAMB(TYPE, T)                                                                       \
    extern "C" __global__ void lamb_direction_##TYPE(                                       \
        T* u, const T* p, const T* g, T* m, T* v, long n, T scale, const double* on_device, \
        T beta1, T beta2, T one_minus_beta1, T one_minus_beta2, T eps, T correction1,       \
        T correction2, T decay) {                                                           \
        if (!read_scale(scale, on_device)) return;                                          \
        each_piece<4>(                                                                      \
            n,                                                                              \
            [=](T* u, const T* p, const T* g, T* m, T* v) {                                 \
                EACH_OF_FOUR {                                                              \
                    const T gradient = scale * g[j];                                        \
                    m[j] = beta1 * m[j] + one_minus_beta1 * gradient;                       \
                    v[j] = beta2 * v[j] + one_minus_beta2 * gradient * gradient;            \
                    u[j] = (m[j] / correction1) / (std::sqrt(v[j] / correction2) + eps) +   \
                           decay * p[j];                                                    \
                }                                                                           \
            },                                                                              \
            writes(u), reads(p), reads(g), updates(m), updates(v));                         \
    }                                                                                       \
    extern "C" __global__ void lamb_step_##TYPE(T* p, const T* u, long n, T scale,          \
                                                const double* on_device) {                  \
        if (!read_scale(scale, on_device)) return;                                          \
        each_piece<4>(                                                                      \
            n, [=](T* p, const T* u) { EACH_OF_FOUR p[j] -= scale * u[j]; }, updates(p),    \
            reads(u));                                                                      \
    }
LAMB(f32, float)
LAMB(f64, double)

#define NARROWING(TYPE, G)                                                                     \
    extern "C" __global__ void narrow_and_square_##TYPE(double* parts, G* out, const float* x, \
                                                        long n) {                              \
        const bool aligned = phase<4>(x) == 0 && phase<4>(out) == 0;                           \
        squares<G>(parts, n, [=](G* local, long at) {                                          \
            float wide[4];                                                                     \
            load<4>(wide, x, at, n, aligned);                                                  \
            EACH_OF_FOUR narrow(wide[j], local[j]);                                            \
            store<4>(out, local, at, n, aligned);                                              \
        });                                                                                    \
    }
NARROWING(f16, fp16)
NARROWING(bf16, bf16)

extern "C" __global__ void total(double* sum, const double* parts, long count) {
    double local = 0.0;
    for (long i = threadIdx.x; i < count; i += blockDim.x) local += parts[i];
    local = block_reduce<Add>(local);
    if (threadIdx.x == 0) *sum = local;
}

// sums: over all ranks, of the loss, the targets' weights and the gradient's squares. decision: the
// loss, the gradient's norm, and the scale of the update. The arithmetic is that of
// hpcai/train/step.py and hpcai/strategies/sharded.py, in their order.
extern "C" __global__ void decide(double* decision, const double* sums, double targets,
                                  bool by_weight, bool is_mean, double loss_scale, double limit) {
    if (blockIdx.x != 0 || threadIdx.x != 0) return;
    double loss = sums[0];
    double factor = 1.0;
    if (by_weight) {
        const double per_weight = sums[1] != 0.0 ? targets / sums[1] : 0.0;
        loss *= per_weight;
        if (is_mean) factor = per_weight;
    }
    const double norm = factor * std::sqrt(sums[2]) / loss_scale;
    const double clipping = limit != 0.0 && norm > limit ? limit / norm : 1.0;
    const double zero_if_finite = (loss - loss) + (norm - norm);  // else NaN
    decision[0] = loss;
    decision[1] = norm;
    decision[2] = clipping * (1.0 / loss_scale) * factor + zero_if_finite;
}
