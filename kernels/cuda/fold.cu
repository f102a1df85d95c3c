// Folds and casts; hpcai/fold.hpp has their arithmetic. n counts elements; blocks are of any number
// of threads in one dimension. TYPE is f16, bf16, f32, f64, i32 or i64, HALF is f16 or bf16, ACC is
// TYPE's accumulator: f32 for 16 bits. op: 0 sum, 1 max, 2 min, 3 prod.
//
//   fold_TYPE(ACC* acc, const TYPE* x, long n, int op)
//       acc = acc OP x
//   fold_ranks_TYPE(TYPE* const* outs, int n_outs, const TYPE* const* xs, int ranks, int op,
//                   long divisor, long offset, long nbytes)
//       each of outs = all of xs folded in their order, / divisor, in these bytes
//   divide_TYPE(TYPE* x, long divisor, long n)
//       not for 16 bits
//   narrow_HALF(HALF* out, const float* x, long n)
//   widen_HALF(float* out, const HALF* x, long n)
#include "hpcai/fold_ranks.hpp"
#include "pieces.hpp"

namespace hpcai {

// As many elements as 16 bytes hold of the wider type.
template <class A, class B = A>
constexpr int kPieceElements = 16 / int(sizeof(A) > sizeof(B) ? sizeof(A) : sizeof(B));

// A thread loads from so many ranks before it folds, since another GPU answers late.
constexpr int kRanksInFlight = 4;

template <int V, class Acc, class X>
HPCAI_TILE void fold_rank(Acc* acc, const X* x, int rank, RuntimeOp op) {
    if (rank > 0) return fold(acc, x, V, op);
    for (int j = 0; j < V; ++j) acc[j] = widen(x[j]);
}

// fold_ranks of hpcai/fold_ranks.hpp for V elements at a time. All ranks' elements are read before
// any is written.
template <class Acc, class X>
HPCAI_TILE void fold_pieces(X* const* outs, int n_outs, const X* const* xs, int ranks, RuntimeOp op,
                            Acc divisor, long from, long to) {
    constexpr int V = kPieceElements<X>;
    const unsigned first = phase<V>(xs[0] + from);
    bool aligned = true;
    for (int r = 1; r < ranks; ++r) aligned = aligned && phase<V>(xs[r] + from) == first;
    for (int o = 0; o < n_outs; ++o) aligned = aligned && phase<V>(outs[o] + from) == first;
    const long n = to - from;
    const long step = long(gridDim.x) * blockDim.x * V;
    for (long at = (long(blockIdx.x) * blockDim.x + threadIdx.x) * V - (aligned ? first : 0);
         at < n; at += step) {
        Acc acc[V] = {};
        X x[V];
        if (aligned && at >= 0 && at + V <= n) {
#pragma unroll 1
            for (int r = 0; r < ranks; r += kRanksInFlight) {
                const X* sources[kRanksInFlight];
                Vector<std::uint32_t, 4> words[kRanksInFlight] = {};
#pragma unroll
                for (int k = 0; k < kRanksInFlight; ++k)
                    sources[k] = global(xs[r + k < ranks ? r + k : r]) + from + at;
#pragma unroll
                for (int k = 0; k < kRanksInFlight; ++k)
                    if (r + k < ranks)
                        words[k] = *reinterpret_cast<const Vector<std::uint32_t, 4>*>(sources[k]);
#pragma unroll
                for (int k = 0; k < kRanksInFlight; ++k) {
                    memcpy(x, &words[k], sizeof x);
                    if (r + k < ranks) fold_rank<V>(acc, x, r + k, op);
                }
            }
        } else {
#pragma unroll 1
            for (int r = 0; r < ranks; ++r) {
                load<V>(x, global(xs[r]) + from, at, n, false);
                fold_rank<V>(acc, x, r, op);
            }
        }
        if (divisor != Acc(1)) divide(acc, divisor, V);
        for (int j = 0; j < V; ++j) narrow(acc[j], x[j]);
#pragma unroll 1
        for (int o = 0; o < n_outs; ++o) store<V>(global(outs[o]) + from, x, at, n, aligned);
    }
}

}  // namespace hpcai

using namespace hpcai;

#define FOLD(TYPE, ACC, X)                                                                       \
    extern "C" __global__ void fold_##TYPE(ACC* acc, const X* x, long n, int op) {               \
        constexpr int V = kPieceElements<ACC>;                                                   \
        each_piece<V>(                                                                           \
            n, [op](ACC* a, const X* b) { fold(a, b, V, RuntimeOp{op}); }, updates(acc),         \
            reads(x));                                                                           \
    }                                                                                            \
    extern "C" __global__ void fold_ranks_##TYPE(X* const* outs, int n_outs, const X* const* xs, \
                                                 int ranks, int op, long divisor, long offset,   \
                                                 long nbytes) {                                  \
        const long from = offset / long(sizeof(X)), to = from + nbytes / long(sizeof(X));        \
        fold_pieces<ACC>(outs, n_outs, xs, ranks, RuntimeOp{op}, ACC(divisor), from, to);        \
    }
FOLD(f16, float, fp16)
FOLD(bf16, float, bf16)
FOLD(f32, float, float)
FOLD(f64, double, double)
FOLD(i32, std::int32_t, std::int32_t)
FOLD(i64, std::int64_t, std::int64_t)

#define DIVIDE(TYPE, T)                                                                      \
    extern "C" __global__ void divide_##TYPE(T* x, long divisor, long n) {                   \
        constexpr int V = kPieceElements<T>;                                                 \
        each_piece<V>(n, [divisor](T* local) { divide(local, T(divisor), V); }, updates(x)); \
    }
DIVIDE(f32, float)
DIVIDE(f64, double)
DIVIDE(i32, std::int32_t)
DIVIDE(i64, std::int64_t)

#define HALF(TYPE, X)                                                                       \
    extern "C" __global__ void narrow_##TYPE(X* out, const float* x, long n) {              \
        each_piece<4>(                                                                      \
            n, [](X* to, const float* from) { cast(to, from, 4); }, writes(out), reads(x)); \
    }                                                                                       \
    extern "C" __global__ void widen_##TYPE(float* out, const X* x, long n) {               \
        each_piece<4>(                                                                      \
            n, [](float* to, const X* from) { cast(to, from, 4); }, writes(out), reads(x)); \
    }
HALF(f16, fp16)
HALF(bf16, bf16)
