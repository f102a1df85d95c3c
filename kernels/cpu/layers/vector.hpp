// Vectors of 16 floats for one instruction set: a register of AVX-512, else a pair of halves, which
// are registers of AVX2, or are pairs themselves. The compiler has vectors of any length too, but
// one that is longer than a register lies in memory, and is compared element by element: attention
// on AVX2 took 15 times as long.
//
// The file that includes this one names the namespace LAYERS and says how many floats a register
// holds (see layers.hpp).
#pragma once
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <utility>

#include "hpcai/exponential.hpp"

#define INLINED __attribute__((always_inline))
#define INLINE INLINED inline

namespace hpcai::cpu::LAYERS {
namespace {

constexpr std::size_t kLane = 16;
constexpr std::size_t kRegister = LAYERS_REGISTER;

typedef float R __attribute__((vector_size(4 * kRegister)));
typedef R InMemory __attribute__((aligned(4), may_alias));
typedef std::int32_t I __attribute__((vector_size(4 * kRegister)));
typedef std::uint32_t U __attribute__((vector_size(4 * kRegister)));

template <class Half>
struct Pair {
    Half low, high;
};

#if LAYERS_REGISTER == 16
using V = R;
constexpr I kNumbers = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
#elif LAYERS_REGISTER == 8
using V = Pair<R>;
constexpr I kNumbers = {0, 1, 2, 3, 4, 5, 6, 7};
#else
using V = Pair<Pair<R> >;
constexpr I kNumbers = {0, 1, 2, 3};
#endif

#define EACH_HALF(OP)                                  \
    template <class H>                                 \
    INLINE Pair<H> operator OP(Pair<H> a, Pair<H> b) { \
        return {a.low OP b.low, a.high OP b.high};     \
    }                                                  \
    template <class H>                                 \
    INLINE Pair<H> operator OP(Pair<H> a, float b) {   \
        return {a.low OP b, a.high OP b};              \
    }                                                  \
    template <class H>                                 \
    INLINE Pair<H> operator OP(float a, Pair<H> b) {   \
        return {a OP b.low, a OP b.high};              \
    }
EACH_HALF(+)
EACH_HALF(-)
EACH_HALF(*)
EACH_HALF(/)
#undef EACH_HALF
template <class H>
INLINE Pair<H> operator-(Pair<H> a) {
    return {-a.low, -a.high};
}
template <class H>
INLINE Pair<H>& operator+=(Pair<H>& a, Pair<H> b) {
    return a = a + b;
}

template <class T>
INLINE T larger(T a, T b) {
    return a > b ? a : b;
}
template <class H>
INLINE Pair<H> larger(Pair<H> a, Pair<H> b) {
    return {larger(a.low, b.low), larger(a.high, b.high)};
}

// `then` in the lanes from 0 to `last`, in the other lanes `otherwise`.
INLINE R select_through(int last, R then, R otherwise) {
    return kNumbers <= last ? then : otherwise;
}
template <class H>
INLINE Pair<H> select_through(int last, Pair<H> then, Pair<H> otherwise) {
    return {select_through(last, then.low, otherwise.low),
            select_through(last - int(sizeof(H) / sizeof(float)), then.high, otherwise.high)};
}

INLINE void load_into(R& v, const float* x) { v = *reinterpret_cast<const InMemory*>(x); }
template <class H>
INLINE void load_into(Pair<H>& v, const float* x) {
    load_into(v.low, x);
    load_into(v.high, x + sizeof(H) / sizeof(float));
}
template <class T = V>
INLINE T load(const float* x) {
    T v;
    load_into(v, x);
    return v;
}
INLINE void store(float* x, R v) { *reinterpret_cast<InMemory*>(x) = v; }
template <class H>
INLINE void store(float* x, Pair<H> v) {
    store(x, v.low);
    store(x + sizeof(H) / sizeof(float), v.high);
}
INLINE V broadcast(float x) { return x - V{}; }
// One number in all lanes, for several multiplications: else each of them loads it anew, and loads
// are then the limit.
INLINE R in_register(float x) {
    R v = x - R{};
#if defined(__x86_64__) && defined(__GNUC__)
    asm("" : "+v"(v));
#endif
    return v;
}
// Lane j comes from lane j / 2 of `a` (even j) or `b` (odd j), half a register further on if
// `upper`.
template <bool upper, std::size_t... J>
INLINE R interleaved(R a, R b, std::index_sequence<J...>) {
#if defined(__clang__)
    return __builtin_shufflevector(a, b, (J / 2 + J % 2 * kRegister + upper * kRegister / 2)...);
#else
    return __builtin_shuffle(a, b, I{(J / 2 + J % 2 * kRegister + upper * kRegister / 2)...});
#endif
}
constexpr int log2_of(std::size_t n) { return n == 1 ? 0 : 1 + log2_of(n / 2); }

// Transpose rows as long as a register: each round moves one bit of a float's index from the front
// to the end.
template <std::size_t ROWS, int ROUNDS = log2_of(ROWS)>
INLINE void transpose(R* rows) {
    constexpr std::make_index_sequence<kRegister> lanes;
    R interleaved_rows[ROWS];
    for (std::size_t i = 0; i < ROWS / 2; ++i) {
        interleaved_rows[2 * i] = interleaved<false>(rows[i], rows[i + ROWS / 2], lanes);
        interleaved_rows[2 * i + 1] = interleaved<true>(rows[i], rows[i + ROWS / 2], lanes);
    }
    for (std::size_t i = 0; i < ROWS; ++i) rows[i] = interleaved_rows[i];
    if constexpr (ROUNDS > 1) transpose<ROWS, ROUNDS - 1>(rows);
}
INLINE std::size_t round_up(std::size_t n, std::size_t to) { return (n + to - 1) / to * to; }

// The last columns of a row, where there are fewer than a vector: the rest is zero, and is not
// written.
INLINE V load_part(const float* x, std::size_t n) {
    float part[kLane] = {};
    std::memcpy(part, x, n * sizeof(float));
    return load(part);
}
INLINE void store_part(float* x, V v, std::size_t n) {
    float part[kLane];
    store(part, v);
    std::memcpy(x, part, n * sizeof(float));
}

// Call each(offset, get, put) for each vector of a row of n floats. get and put load and store a
// vector, or the row's shorter rest.
template <typename Each>
INLINE void for_each_vector(std::size_t n, Each each) {
    std::size_t j = 0;
    for (; j + kLane <= n; j += kLane)
        each(
            j, [](const float* x) INLINED { return load(x); },
            [](float* x, V v) INLINED { store(x, v); });
    if (const std::size_t rest = n - j)
        each(
            j, [rest](const float* x) INLINED { return load_part(x, rest); },
            [rest](float* x, V v) INLINED { store_part(x, v, rest); });
}

// The code that GPUs run too, on each register.
INLINE R exponential(R x) { return hpcai::exponential<U>(x); }
template <class H>
INLINE Pair<H> exponential(Pair<H> x) {
    return {exponential(x.low), exponential(x.high)};
}
template <bool kByTanh>
INLINE void gelu(R x, R& y, R& slope) {
    if constexpr (kByTanh)
        hpcai::gelu_by_tanh<U>(x, y, slope);
    else
        hpcai::gelu<U>(x, y, slope);
}
template <bool kByTanh, class H>
INLINE void gelu(Pair<H> x, Pair<H>& y, Pair<H>& slope) {
    gelu<kByTanh>(x.low, y.low, slope.low);
    gelu<kByTanh>(x.high, y.high, slope.high);
}

// A vector folded to a float by halves.
typedef float Eight __attribute__((vector_size(32), aligned(4), may_alias));
typedef float Four __attribute__((vector_size(16), aligned(4), may_alias));

template <class T, typename Fold>
INLINE float fold_lanes(T v, Fold fold) {
    const float* x = reinterpret_cast<const float*>(&v);
    if constexpr (sizeof(T) == 64)
        return fold_lanes(
            fold(*reinterpret_cast<const Eight*>(x), *reinterpret_cast<const Eight*>(x + 8)), fold);
    if constexpr (sizeof(T) == 32)
        return fold_lanes(
            fold(*reinterpret_cast<const Four*>(x), *reinterpret_cast<const Four*>(x + 4)), fold);
    return fold(fold(x[0], x[1]), fold(x[2], x[3]));
}
template <class H, typename Fold>
INLINE float fold_lanes(Pair<H> v, Fold fold) {
    return fold_lanes(fold(v.low, v.high), fold);
}
INLINE float sum_of(V v) {
    return fold_lanes(v, [](auto a, auto b) INLINED { return a + b; });
}
INLINE float max_of(V v) {
    return fold_lanes(v, [](auto a, auto b) INLINED { return larger(a, b); });
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
