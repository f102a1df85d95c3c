// The baseline kernels of quantized products, and the choice of the instruction set.
#define LEVELS levels_baseline
#include <cstddef>
#include <cstdint>
#include <cstring>

namespace hpcai::cpu::LEVELS {
namespace {

using Level = std::int16_t;
constexpr std::size_t kStepInputs = 2;
// with more, GCC 12 makes vector loads that read past the last row
constexpr std::size_t kRows = 1;
constexpr std::size_t kPanels = 1;
struct Sums {
    std::int32_t columns[16];
};

inline Sums zeros() { return {}; }
inline const std::int8_t* load(const std::uint8_t* weights) {
    return reinterpret_cast<const std::int8_t*>(weights);
}
inline void store(std::int32_t* to, const Sums& sums) {
    std::memcpy(to, sums.columns, sizeof sums.columns);
}
inline void add(Sums& sums, const Level* left, const std::int8_t* right) {
    for (int j = 0; j < 16; ++j)
        sums.columns[j] += left[0] * right[2 * j] + left[1] * right[2 * j + 1];
}

struct Pairs {
    std::uint16_t weights[32];
};
inline Pairs load_pairs(const std::uint8_t* from) {
    Pairs pairs;
    std::memcpy(&pairs, from, sizeof pairs);
    return pairs;
}
inline Pairs low_nibbles(Pairs pairs) {
    for (std::uint16_t& one : pairs.weights) one &= 15;
    return pairs;
}
inline Pairs shifted(Pairs pairs) {
    for (std::uint16_t& one : pairs.weights) one >>= 4;
    return pairs;
}
inline void add(Sums& sums, const std::int16_t* left, const Pairs& right) {
    for (int j = 0; j < 16; ++j)
        sums.columns[j] += left[0] * right.weights[2 * j] + left[1] * right.weights[2 * j + 1];
}

}  // namespace
}  // namespace hpcai::cpu::LEVELS

#include "quantized.hpp"

#include "../base/simd.hpp"

namespace hpcai::cpu {

#if defined(HPCAI_AVX2)
namespace levels_avx2 {
extern const Levels kTable;
}
namespace levels_vnni {
extern const Levels kTable;
}

const Levels& levels() {
    if (simd() == Simd::AVX512 && __builtin_cpu_supports("avx512vnni")) return levels_vnni::kTable;
    return simd() == Simd::BASELINE ? levels_baseline::kTable : levels_avx2::kTable;
}
const char* levels_name() {
    if (&levels() == &levels_vnni::kTable) return "VNNI";
    return &levels() == &levels_avx2::kTable ? "AVX2" : "none";
}
#else
const Levels& levels() { return levels_baseline::kTable; }
const char* levels_name() { return "none"; }
#endif

}  // namespace hpcai::cpu
