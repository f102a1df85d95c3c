// Folds and casts in SIMD registers, for one instruction set: fold_avx2.cpp, fold_avx512.cpp and on
// Arm fold.cpp name the namespace FOLDS, and include this file. It includes nothing of the project
// that has code, so that no function compiled for a newer processor is linked into the code for
// older ones.
//
// fold_ranks keeps a block of the result in registers while it goes through the ranks, so each
// element is read and written once. The processor converts fp16; bf16 is a shift one way and
// integer rounding the other, as in half.hpp. Where the order within a block does not matter, the
// bf16 at even indices are one vector and those at odd indices the next: a shift and a mask split
// and join them, and nothing has to cross from lane to lane.
#if defined(__aarch64__)
#include <arm_neon.h>
#else
#include <immintrin.h>
#endif

#include <cstdint>
#include <cstring>

#include "fold_table.hpp"

namespace hpcai::cpu::FOLDS {

#if defined(__aarch64__)
using V = float32x4_t;
constexpr std::size_t kWidth = 4;
inline V add(V a, V b) { return vaddq_f32(a, b); }
inline V mul(V a, V b) { return vmulq_f32(a, b); }
inline V divide(V a, float b) { return vdivq_f32(a, vdupq_n_f32(b)); }
// Arm's own maximum and minimum would order -0 and +0, which x86 does not.
inline V greater(V a, V b) { return vbslq_f32(vornq_u32(vcgtq_f32(a, b), vceqq_f32(a, a)), a, b); }
inline V less(V a, V b) { return vbslq_f32(vornq_u32(vcltq_f32(a, b), vceqq_f32(a, a)), a, b); }

using I = uint32x4_t;
inline I bits_of(V v) { return vreinterpretq_u32_f32(v); }
inline V of_bits(I v) { return vreinterpretq_f32_u32(v); }
inline I load_int(const BF16Bits* x) { return vreinterpretq_u32_u16(vld1q_u16(&x->bits)); }
inline void store_int(BF16Bits* x, I v) { vst1q_u16(&x->bits, vreinterpretq_u16_u32(v)); }
inline I broadcast(int x) { return vdupq_n_u32(std::uint32_t(x)); }
inline I add(I a, I b) { return vaddq_u32(a, b); }
inline I bit_and(I a, I b) { return vandq_u32(a, b); }
inline I bit_or(I a, I b) { return vorrq_u32(a, b); }
inline I shift_left(I a) { return vshlq_n_u32(a, 16); }  // by a bf16's bits
inline I shift_right(I a) { return vshrq_n_u32(a, 16); }
inline I where_nan(V v, I then, I otherwise) { return vbslq_u32(vceqq_f32(v, v), otherwise, then); }
inline bool any_nan(V a, V b, V c, V d) {
    return __builtin_isnan(vmaxvq_f32(vmaxq_f32(vmaxq_f32(a, b), vmaxq_f32(c, d))));
}

inline V load(const F32Bits* x) { return vld1q_f32(x); }
inline void store(F32Bits* x, V v) { vst1q_f32(x, v); }
inline V load(const F16Bits* x) { return vcvt_f32_f16(vreinterpret_f16_u16(vld1_u16(&x->bits))); }
using H = uint16x4_t;  // as many 16-bit elements as V has lanes
inline void store_half(void* x, H h) { vst1_u16(static_cast<std::uint16_t*>(x), h); }
inline H to_f16(V v) { return vreinterpret_u16_f16(vcvt_f16_f32(v)); }
inline H low_halves(I v) { return vmovn_u32(v); }
inline V load(const BF16Bits* x) { return of_bits(vshll_n_u16(vld1_u16(&x->bits), 16)); }
#elif defined(FOLDS_512)
using V = __m512;
constexpr std::size_t kWidth = 16;
inline V add(V a, V b) { return _mm512_add_ps(a, b); }
inline V mul(V a, V b) { return _mm512_mul_ps(a, b); }
inline V divide(V a, float b) { return _mm512_div_ps(a, _mm512_set1_ps(b)); }
inline V greater(V a, V b) {
    return _mm512_mask_blend_ps(
        _mm512_cmp_ps_mask(a, b, _CMP_GT_OQ) | _mm512_cmp_ps_mask(a, a, _CMP_UNORD_Q), b, a);
}
inline V less(V a, V b) {
    return _mm512_mask_blend_ps(
        _mm512_cmp_ps_mask(a, b, _CMP_LT_OQ) | _mm512_cmp_ps_mask(a, a, _CMP_UNORD_Q), b, a);
}

using I = __m512i;
inline I bits_of(V v) { return _mm512_castps_si512(v); }
inline V of_bits(I v) { return _mm512_castsi512_ps(v); }
inline I load_int(const void* x) { return _mm512_loadu_si512(x); }
inline void store_int(void* x, I v) { _mm512_storeu_si512(x, v); }
inline I broadcast(int x) { return _mm512_set1_epi32(x); }
inline I add(I a, I b) { return _mm512_add_epi32(a, b); }
inline I bit_and(I a, I b) { return _mm512_and_si512(a, b); }
inline I bit_or(I a, I b) { return _mm512_or_si512(a, b); }
inline I shift_left(I a) { return _mm512_slli_epi32(a, 16); }  // by a bf16's bits
inline I shift_right(I a) { return _mm512_srli_epi32(a, 16); }
inline I where_nan(V v, I then, I otherwise) {
    return _mm512_mask_blend_epi32(_mm512_cmp_ps_mask(v, v, _CMP_UNORD_Q), otherwise, then);
}
inline bool any_nan(V a, V b, V c, V d) {
    return (_mm512_cmp_ps_mask(a, b, _CMP_UNORD_Q) | _mm512_cmp_ps_mask(c, d, _CMP_UNORD_Q)) != 0;
}

inline V load(const F32Bits* x) { return _mm512_loadu_ps(x); }
inline void store(F32Bits* x, V v) { _mm512_storeu_ps(x, v); }
inline V load(const F16Bits* x) {
    return _mm512_cvtph_ps(_mm256_loadu_si256(reinterpret_cast<const __m256i*>(x)));
}
using H = __m256i;  // as many 16-bit elements as V has lanes
inline void store_half(void* x, H h) { _mm256_storeu_si256(static_cast<H*>(x), h); }
inline H to_f16(V v) { return _mm512_cvtps_ph(v, _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC); }
inline H low_halves(I v) { return _mm512_cvtepi32_epi16(v); }
inline V load(const BF16Bits* x) {
    return _mm512_castsi512_ps(_mm512_slli_epi32(
        _mm512_cvtepu16_epi32(_mm256_loadu_si256(reinterpret_cast<const __m256i*>(x))), 16));
}
#else
using V = __m256;
constexpr std::size_t kWidth = 8;
inline V add(V a, V b) { return _mm256_add_ps(a, b); }
inline V mul(V a, V b) { return _mm256_mul_ps(a, b); }
inline V divide(V a, float b) { return _mm256_div_ps(a, _mm256_set1_ps(b)); }
inline V greater(V a, V b) {
    return _mm256_blendv_ps(
        b, a, _mm256_or_ps(_mm256_cmp_ps(a, b, _CMP_GT_OQ), _mm256_cmp_ps(a, a, _CMP_UNORD_Q)));
}
inline V less(V a, V b) {
    return _mm256_blendv_ps(
        b, a, _mm256_or_ps(_mm256_cmp_ps(a, b, _CMP_LT_OQ), _mm256_cmp_ps(a, a, _CMP_UNORD_Q)));
}

using I = __m256i;
inline I bits_of(V v) { return _mm256_castps_si256(v); }
inline V of_bits(I v) { return _mm256_castsi256_ps(v); }
inline I load_int(const void* x) { return _mm256_loadu_si256(static_cast<const I*>(x)); }
inline void store_int(void* x, I v) { _mm256_storeu_si256(static_cast<I*>(x), v); }
inline I broadcast(int x) { return _mm256_set1_epi32(x); }
inline I add(I a, I b) { return _mm256_add_epi32(a, b); }
inline I bit_and(I a, I b) { return _mm256_and_si256(a, b); }
inline I bit_or(I a, I b) { return _mm256_or_si256(a, b); }
inline I shift_left(I a) { return _mm256_slli_epi32(a, 16); }  // by a bf16's bits
inline I shift_right(I a) { return _mm256_srli_epi32(a, 16); }
inline I where_nan(V v, I then, I otherwise) {
    return _mm256_blendv_epi8(otherwise, then,
                              _mm256_castps_si256(_mm256_cmp_ps(v, v, _CMP_UNORD_Q)));
}
inline bool any_nan(V a, V b, V c, V d) {
    return _mm256_movemask_ps(_mm256_or_ps(_mm256_cmp_ps(a, b, _CMP_UNORD_Q),
                                           _mm256_cmp_ps(c, d, _CMP_UNORD_Q))) != 0;
}

inline V load(const F32Bits* x) { return _mm256_loadu_ps(x); }
inline void store(F32Bits* x, V v) { _mm256_storeu_ps(x, v); }
inline V load(const F16Bits* x) {
    return _mm256_cvtph_ps(_mm_loadu_si128(reinterpret_cast<const __m128i*>(x)));
}
using H = __m128i;  // as many 16-bit elements as V has lanes
inline void store_half(void* x, H h) { _mm_storeu_si128(static_cast<H*>(x), h); }
inline H to_f16(V v) { return _mm256_cvtps_ph(v, _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC); }
inline H low_halves(I v) {
    return _mm256_castsi256_si128(_mm256_permute4x64_epi64(_mm256_packus_epi32(v, v), 0x08));
}
inline V load(const BF16Bits* x) {
    return _mm256_castsi256_ps(_mm256_slli_epi32(
        _mm256_cvtepu16_epi32(_mm_loadu_si128(reinterpret_cast<const __m128i*>(x))), 16));
}
#endif

// bf16 in the upper half of each lane: to nearest even, and a NaN stays one.
inline I round_to_upper(V v) {
    return add(bits_of(v), add(bit_and(shift_right(bits_of(v)), broadcast(1)), broadcast(0x7fff)));
}
inline I quiet_upper(V v) { return bit_or(bits_of(v), broadcast(0x400000)); }

inline void store(F16Bits* x, V v) { store_half(x, to_f16(v)); }
inline void store(BF16Bits* x, V v) {
    store_half(x, low_halves(shift_right(where_nan(v, quiet_upper(v), round_to_upper(v)))));
}

struct Sum {
    static V apply(V a, V b) { return add(a, b); }
};
struct Max {
    static V apply(V a, V b) { return greater(a, b); }
};  // a NaN on either side wins
struct Min {
    static V apply(V a, V b) { return less(a, b); }
};
struct Prod {
    static V apply(V a, V b) { return mul(a, b); }
};

struct Block {
    V a, b, c, d;
};
constexpr std::size_t kBlock = 4 * kWidth;

template <class Op>
inline Block apply(const Block& x, const Block& y) {
    return {Op::apply(x.a, y.a), Op::apply(x.b, y.b), Op::apply(x.c, y.c), Op::apply(x.d, y.d)};
}

// Every NaN becomes the positive quiet one: processors and compilers differ in which NaN a sum
// gives.
inline V canonical(V v) { return of_bits(where_nan(v, broadcast(0x7fc00000), bits_of(v))); }
inline Block canonical(const Block& x) {
    if (__builtin_expect(!any_nan(x.a, x.b, x.c, x.d), 1)) return x;
    return {canonical(x.a), canonical(x.b), canonical(x.c), canonical(x.d)};
}

inline Block divide(const Block& x, float by) {
    return {divide(x.a, by), divide(x.b, by), divide(x.c, by), divide(x.d, by)};
}

template <class T>
inline Block load_block(const T* x) {
    return {load(x), load(x + kWidth), load(x + 2 * kWidth), load(x + 3 * kWidth)};
}
inline V even(I pair) { return of_bits(shift_left(pair)); }
inline V odd(I pair) { return of_bits(bit_and(pair, broadcast(int(0xffff0000u)))); }
inline Block load_block(const BF16Bits* x) {
    const I front = load_int(x);
    const I back = load_int(x + 2 * kWidth);
    return {even(front), odd(front), even(back), odd(back)};
}

inline void store_block(float* const* outs, int n_outs, std::size_t at, const Block& x) {
    for (int o = 0; o < n_outs; ++o) {
        float* out = outs[o] + at;
        store(out, x.a);
        store(out + kWidth, x.b);
        store(out + 2 * kWidth, x.c);
        store(out + 3 * kWidth, x.d);
    }
}
inline void store_block(F16Bits* const* outs, int n_outs, std::size_t at, const Block& x) {
    const H a = to_f16(x.a);
    const H b = to_f16(x.b);
    const H c = to_f16(x.c);
    const H d = to_f16(x.d);
    for (int o = 0; o < n_outs; ++o) {
        F16Bits* out = outs[o] + at;
        store_half(out, a);
        store_half(out + kWidth, b);
        store_half(out + 2 * kWidth, c);
        store_half(out + 3 * kWidth, d);
    }
}
// NaNs are canonical here, and rounding leaves them so.
inline I join(V even, V odd) {
    return bit_or(shift_right(round_to_upper(even)),
                  bit_and(round_to_upper(odd), broadcast(int(0xffff0000u))));
}
inline void store_block(BF16Bits* const* outs, int n_outs, std::size_t at, const Block& x) {
    const I front = join(x.a, x.b);
    const I back = join(x.c, x.d);
    for (int o = 0; o < n_outs; ++o) {
        store_int(outs[o] + at, front);
        store_int(outs[o] + at + 2 * kWidth, back);
    }
}

template <class Op, class T>
__attribute__((always_inline)) inline void fold_block(T* const* outs, int n_outs,
                                                      const T* const* xs, int ranks, float divisor,
                                                      std::size_t at) {
    Block acc = load_block(xs[0] + at);
    for (int r = 1; r < ranks; ++r) acc = apply<Op>(acc, load_block(xs[r] + at));
    if (divisor != 1.0f) acc = divide(acc, divisor);
    store_block(outs, n_outs, at, canonical(acc));
}

// The last elements, fewer than a block, in copies that are padded to a block.
template <class Op, class T>
__attribute__((noinline)) void fold_rest(T* const* outs, int n_outs, const T* const* xs, int ranks,
                                         float divisor, std::size_t at, std::size_t n) {
    for (std::size_t i = 0; i < n; i += kWidth) {
        const std::size_t count = n - i < kWidth ? n - i : kWidth;
        T copy[kWidth] = {};
        std::memcpy(copy, xs[0] + at + i, count * sizeof(T));
        V acc = load(copy);
        for (int r = 1; r < ranks; ++r) {
            std::memcpy(copy, xs[r] + at + i, count * sizeof(T));
            acc = Op::apply(acc, load(copy));
        }
        if (divisor != 1.0f) acc = divide(acc, divisor);
        store(copy, canonical(acc));
        for (int o = 0; o < n_outs; ++o) std::memcpy(outs[o] + at + i, copy, count * sizeof(T));
    }
}

// Hardware prefetching stops at each page; prefetch one page ahead, but not memory that another
// rank is writing.
template <class T>
inline void prefetch_block(const T* const* xs, int ranks, std::size_t at, std::size_t to) {
    constexpr std::size_t ahead = 4096 / sizeof(T);
    if (at + ahead + kBlock > to) return;
    for (int r = 0; r < ranks; ++r)
        for (std::size_t i = 0; i < kBlock; i += 64 / sizeof(T))
            __builtin_prefetch(xs[r] + at + ahead + i);
}

// The whole blocks of two ranks, with the pointers in registers. Returns where the rest begins.
template <class Op, int kOuts, class T>
inline std::size_t fold_two(T* const* outs, const T* const* xs, float divisor, std::size_t at,
                            std::size_t to) {
    T* const out[] = {outs[0], outs[kOuts - 1]};
    const T* const x[] = {xs[0], xs[1]};
    for (; at + kBlock <= to; at += kBlock) {
        prefetch_block(x, 2, at, to);
        fold_block<Op>(out, kOuts, x, 2, divisor, at);
    }
    return at;
}

template <class Op, class T>
void fold_ranks(void* const* outs, int n_outs, const void* const* xs, int ranks, long divisor,
                std::size_t from, std::size_t to) {
    auto* const* out = reinterpret_cast<T* const*>(outs);
    auto* const* x = reinterpret_cast<const T* const*>(xs);
    std::size_t at = from;
    if (ranks == 2 && n_outs == 2) {
        at = fold_two<Op, 2>(out, x, float(divisor), at, to);
    } else if (ranks == 2 && n_outs == 1) {
        at = fold_two<Op, 1>(out, x, float(divisor), at, to);
    } else {
        for (; at + kBlock <= to; at += kBlock) {
            prefetch_block(x, ranks, at, to);
            fold_block<Op>(out, n_outs, x, ranks, float(divisor), at);
        }
    }
    if (at < to) fold_rest<Op>(out, n_outs, x, ranks, float(divisor), at, to - at);
}

// acc = acc OP x, acc in f32.
template <class Op, class T>
void fold(void* acc_, const void* x_, std::size_t n) {
    auto* acc = static_cast<F32Bits*>(acc_);
    auto* x = static_cast<const T*>(x_);
    std::size_t at = 0;
    for (; at + kWidth <= n; at += kWidth)
        store(acc + at, canonical(Op::apply(load(acc + at), load(x + at))));
    if (at == n) return;
    F32Bits wide[kWidth] = {};
    T narrow[kWidth] = {};
    std::memcpy(wide, acc + at, (n - at) * sizeof(F32Bits));
    std::memcpy(narrow, x + at, (n - at) * sizeof(T));
    store(wide, canonical(Op::apply(load(wide), load(narrow))));
    std::memcpy(acc + at, wide, (n - at) * sizeof(F32Bits));
}

template <class Out, class X>
void cast(void* out_, const void* x_, std::size_t n) {
    auto* out = static_cast<Out*>(out_);
    auto* x = static_cast<const X*>(x_);
    std::size_t at = 0;
    for (; at + kWidth <= n; at += kWidth) {
        __builtin_prefetch(out + at + 1024);
        store(out + at, load(x + at));
    }
    if (at == n) return;
    Out to[kWidth] = {};
    X from[kWidth] = {};
    std::memcpy(from, x + at, (n - at) * sizeof(X));
    store(to, load(from));
    std::memcpy(out + at, to, (n - at) * sizeof(Out));
}

#if defined(FOLDS_512)
// A bit for each of 64 elements, which is set if its magnitude reaches the threshold.
inline std::uint64_t selection_mask(const float* x, I thresholds, I magnitude_mask) {
    std::uint64_t selected = 0;
    for (std::size_t k = 0; k < 4 * kWidth; k += kWidth) {
        __builtin_prefetch(x + k + 1024);
        selected |= std::uint64_t(_mm512_cmpge_epu32_mask(
                        bit_and(_mm512_loadu_si512(x + k), magnitude_mask), thresholds))
                    << k;
    }
    return selected;
}

// If the processor can, it compresses up to sixteen indices of a word without a branch. Values are
// fetched after some thousand elements, while these are in the cache. Stops when `capacity` runs
// short; returns `at`.
__attribute__((target("avx512vbmi2,popcnt"))) std::size_t select_stretches(
    const float* x, std::size_t n, I thresholds, I magnitude_mask, std::size_t capacity,
    std::uint32_t* index, float* value, std::size_t& found) {
    constexpr std::size_t kStretch = 2048;
    constexpr std::size_t kWord = 4 * kWidth;
    std::uint8_t first[64];
    for (int i = 0; i < 64; ++i) first[i] = std::uint8_t(i);
    const I bytes = _mm512_loadu_si512(first);
    std::size_t at = 0;
    while (at + kStretch <= n && found + kStretch <= capacity) {
        const std::size_t before = found;
        for (const std::size_t end = at + kStretch; at < end; at += kWord) {
            std::uint64_t selected = selection_mask(x + at, thresholds, magnitude_mask);
            const I places = _mm512_cvtepu8_epi32(
                _mm512_castsi512_si128(_mm512_maskz_compress_epi8(selected, bytes)));
            store_int(index + found, add(places, broadcast(int(at))));
            const auto count = std::size_t(__builtin_popcountll(selected));
            if (__builtin_expect(count > kWidth, 0))
                for (std::size_t to = found; selected; selected &= selected - 1)
                    index[to++] = std::uint32_t(at) + std::uint32_t(__builtin_ctzll(selected));
            found += count;
        }
        for (std::size_t i = before; i < found; ++i) value[i] = x[index[i]];
    }
    return at;
}

std::size_t select(const float* x, std::size_t n, std::uint32_t threshold, std::size_t capacity,
                   std::uint32_t* index, float* value) {
    const I thresholds = broadcast(int(threshold));
    const I magnitude_mask = broadcast(0x7fffffff);
    static const bool has_vbmi2 =
        __builtin_cpu_supports("avx512vbmi2") && __builtin_cpu_supports("popcnt");
    std::size_t found = 0;
    std::size_t at = has_vbmi2 ? select_stretches(x, n, thresholds, magnitude_mask, capacity, index,
                                                  value, found)
                               : 0;
    const auto keep = [&](std::size_t i) {
        if (found < capacity) {
            index[found] = std::uint32_t(i);
            value[found] = x[i];
        }
        ++found;
    };
    for (; at + 4 * kWidth <= n; at += 4 * kWidth) {
        for (std::uint64_t selected = selection_mask(x + at, thresholds, magnitude_mask); selected;
             selected &= selected - 1)
            keep(at + std::size_t(__builtin_ctzll(selected)));
    }
    for (; at < n; ++at) {
        std::uint32_t bits;
        std::memcpy(&bits, x + at, sizeof bits);
        if ((bits & 0x7fffffffu) >= threshold) keep(at);
    }
    return found;
}
constexpr Select kSelect = select;
#else
constexpr Select kSelect = nullptr;
#endif

template <class T>
constexpr Reductions kReductions = {
    {fold_ranks<Sum, T>, fold_ranks<Max, T>, fold_ranks<Min, T>, fold_ranks<Prod, T>},
    {fold<Sum, T>, fold<Max, T>, fold<Min, T>, fold<Prod, T>}};

const Folds kTable = {
    {kReductions<F16Bits>, kReductions<BF16Bits>, kReductions<F32Bits>},
    {cast<F32Bits, F16Bits>, cast<F32Bits, BF16Bits>},
    {cast<F16Bits, F32Bits>, cast<BF16Bits, F32Bits>},
    kSelect,
};

}  // namespace hpcai::cpu::FOLDS
