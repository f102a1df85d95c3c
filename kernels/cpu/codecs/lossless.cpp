#include "lossless.hpp"

#include "../base/simd.hpp"

namespace hpcai::cpu {

const Lossless kLosslessBaseline = kLossless;

const Lossless& lossless() {
#if defined(HPCAI_AVX2)
    if (simd() != Simd::BASELINE) return kLosslessAvx2;
#endif
    return kLosslessBaseline;
}

}  // namespace hpcai::cpu
