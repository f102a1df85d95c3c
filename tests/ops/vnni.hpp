// The instructions that kernels/cpu/inference/levels_vnni.cpp uses, in plain C++, as Intel's Intrinsics Guide defines them: so a processor
// without VNNI runs its text. test_levels.py compiles it.
#pragma once
#include <cstdint>
#include <cstring>

struct __m512i {
    std::int32_t lanes[16];
};

// An instruction on lanes of 16 bits.
template <class Step>
inline __m512i each16(__m512i x, Step step) {
    std::uint16_t halves[32];
    std::memcpy(halves, &x, sizeof x);
    for (std::uint16_t& half : halves) half = std::uint16_t(step(half));
    std::memcpy(&x, halves, sizeof x);
    return x;
}

inline __m512i _mm512_setzero_si512() { return {}; }
inline __m512i _mm512_loadu_si512(const void* from) {
    __m512i x;
    std::memcpy(&x, from, sizeof x);
    return x;
}
inline void _mm512_storeu_si512(void* to, const __m512i& x) { std::memcpy(to, &x, sizeof x); }
inline __m512i _mm512_set1_epi32(std::int32_t x) {
    __m512i all;
    for (std::int32_t& lane : all.lanes) lane = x;
    return all;
}
inline __m512i _mm512_dpbusd_epi32(__m512i sums, const __m512i& levels, const __m512i& weights) {
    const auto* a = reinterpret_cast<const std::uint8_t*>(&levels);
    const auto* b = reinterpret_cast<const std::int8_t*>(&weights);
    for (int i = 0; i < 64; ++i) sums.lanes[i / 4] += a[i] * b[i];
    return sums;
}
inline __m512i _mm512_srli_epi16(const __m512i& x, unsigned places) {
    return each16(x, [=](std::uint16_t half) { return half >> places; });
}
inline __m512i _mm512_set1_epi16(short x) {
    return each16({}, [=](std::uint16_t) { return x; });
}
inline __m512i _mm512_and_si512(__m512i x, const __m512i& y) {
    for (int i = 0; i < 16; ++i) x.lanes[i] &= y.lanes[i];
    return x;
}
inline __m512i _mm512_add_epi32(__m512i x, const __m512i& y) {
    for (int i = 0; i < 16; ++i) x.lanes[i] += y.lanes[i];
    return x;
}
inline __m512i _mm512_madd_epi16(const __m512i& x, const __m512i& y) {
    std::int16_t a[32], b[32];
    std::memcpy(a, &x, sizeof a);
    std::memcpy(b, &y, sizeof b);
    __m512i sums;
    for (int i = 0; i < 16; ++i) sums.lanes[i] = a[2 * i] * b[2 * i] + a[2 * i + 1] * b[2 * i + 1];
    return sums;
}
