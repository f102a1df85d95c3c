// AVX-512 with VNNI: one instruction multiplies 64 levels of 8 bits, and adds each four products to
// a sum of 32.
#include <immintrin.h>

#define LEVELS levels_vnni
#include <cstddef>
#include <cstdint>
#include <cstring>

namespace hpcai::cpu::LEVELS {
namespace {

using Level = std::uint8_t;
constexpr std::size_t kStepInputs = 4;
constexpr std::size_t kRows = 4;
constexpr std::size_t kPanels = 2;
using Sums = __m512i;

inline Sums zeros() { return _mm512_setzero_si512(); }
inline __m512i load(const std::uint8_t* weights) { return _mm512_loadu_si512(weights); }
inline void store(std::int32_t* to, const Sums& sums) { _mm512_storeu_si512(to, sums); }
inline void add(Sums& sums, const Level* left, const __m512i& right) {
    std::int32_t four;
    std::memcpy(&four, left, sizeof four);
    sums = _mm512_dpbusd_epi32(sums, _mm512_set1_epi32(four), right);
}

struct Pairs {
    __m512i weights;
};
inline Pairs load_pairs(const std::uint8_t* from) { return {_mm512_loadu_si512(from)}; }
inline Pairs low_nibbles(const Pairs& pairs) {
    return {_mm512_and_si512(pairs.weights, _mm512_set1_epi16(15))};
}
inline Pairs shifted(const Pairs& pairs) { return {_mm512_srli_epi16(pairs.weights, 4)}; }
// Not VNNI's instruction for 16 bits: its latency would delay the next addition to the same sum.
inline void add(Sums& sums, const std::int16_t* left, const Pairs& right) {
    std::int32_t two;
    std::memcpy(&two, left, sizeof two);
    sums = _mm512_add_epi32(sums, _mm512_madd_epi16(_mm512_set1_epi32(two), right.weights));
}

}  // namespace
}  // namespace hpcai::cpu::LEVELS

#include "quantized.hpp"
