// AVX2: levels have 16 bits, and the products of two neighbors are added in 32.
#include <immintrin.h>

#define LEVELS levels_avx2
#include <cstddef>
#include <cstdint>
#include <cstring>

namespace hpcai::cpu::LEVELS {
namespace {

using Level = std::int16_t;
constexpr std::size_t kStepInputs = 2;
constexpr std::size_t kRows = 4;
constexpr std::size_t kPanels = 1;
struct Sums {
    __m256i low, high;
};

inline Sums zeros() { return {_mm256_setzero_si256(), _mm256_setzero_si256()}; }
inline Sums load(const std::uint8_t* weights) {
    const __m128i* halves = reinterpret_cast<const __m128i*>(weights);
    return {_mm256_cvtepi8_epi16(_mm_loadu_si128(halves)),
            _mm256_cvtepi8_epi16(_mm_loadu_si128(halves + 1))};
}
inline void store(std::int32_t* to, const Sums& sums) { std::memcpy(to, &sums, sizeof sums); }
inline void add(Sums& sums, const Level* left, const Sums& right) {
    std::int32_t both;
    std::memcpy(&both, left, sizeof both);
    const __m256i x = _mm256_set1_epi32(both);
    sums.low = _mm256_add_epi32(sums.low, _mm256_madd_epi16(x, right.low));
    sums.high = _mm256_add_epi32(sums.high, _mm256_madd_epi16(x, right.high));
}

using Pairs = Sums;
inline Pairs load_pairs(const std::uint8_t* from) {
    const __m256i* halves = reinterpret_cast<const __m256i*>(from);
    return {_mm256_loadu_si256(halves), _mm256_loadu_si256(halves + 1)};
}
inline Pairs low_nibbles(const Pairs& pairs) {
    const __m256i bits = _mm256_set1_epi16(15);
    return {_mm256_and_si256(pairs.low, bits), _mm256_and_si256(pairs.high, bits)};
}
inline Pairs shifted(const Pairs& pairs) {
    return {_mm256_srli_epi16(pairs.low, 4), _mm256_srli_epi16(pairs.high, 4)};
}

}  // namespace
}  // namespace hpcai::cpu::LEVELS

#include "quantized.hpp"
