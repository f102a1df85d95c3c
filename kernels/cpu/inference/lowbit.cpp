// The baseline kernels of low-bit products, and the choice of the instruction set.
#define LAYERS lowbit_baseline
#define LAYERS_REGISTER 4
#include "lowbit.hpp"

#include "../base/simd.hpp"

namespace hpcai::cpu {

#if defined(HPCAI_AVX2)
namespace lowbit_avx2 {
extern const LowBit kTable;
}
namespace lowbit_vnni {
extern const LowBit kTable;
}

const LowBit& lowbit() {
    if (simd() == Simd::AVX512 && __builtin_cpu_supports("avx512vnni")) return lowbit_vnni::kTable;
    return simd() == Simd::BASELINE ? lowbit_baseline::kTable : lowbit_avx2::kTable;
}
#else
const LowBit& lowbit() { return lowbit_baseline::kTable; }
#endif

}  // namespace hpcai::cpu
