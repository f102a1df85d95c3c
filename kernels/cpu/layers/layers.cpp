// The baseline kernels of layers, and the choice of the instruction set.
#define LAYERS layers_baseline
#define LAYERS_REGISTER 4
#include "layers.hpp"

#include "../base/simd.hpp"

namespace hpcai::cpu {

#if defined(HPCAI_AVX2)
namespace layers_avx2 {
extern const Layers kTable;
}
namespace layers_avx512 {
extern const Layers kTable;
}

const Layers& layers() {
    if (simd() == Simd::AVX512) return layers_avx512::kTable;
    return simd() == Simd::AVX2 ? layers_avx2::kTable : layers_baseline::kTable;
}
#else
const Layers& layers() { return layers_baseline::kTable; }
#endif

}  // namespace hpcai::cpu
