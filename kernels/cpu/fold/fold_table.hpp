// The folds and casts of one instruction set: fold_simd.hpp has those for AVX2, AVX-512 and NEON,
// fold.cpp the baseline.
#pragma once
#include <cstddef>
#include <cstdint>

namespace hpcai::cpu {

using FoldRanks = void (*)(void* const*, int, const void* const*, int, long, std::size_t,
                           std::size_t);
using Fold = void (*)(void*, const void*, std::size_t);
using Select = std::size_t (*)(const float*, std::size_t, std::uint32_t, std::size_t,
                               std::uint32_t*, float*);

// Elements as they are stored; distinct types, so that overloads choose the loads and stores.
using F32Bits = float;
struct F16Bits {
    std::uint16_t bits;
};
struct BF16Bits {
    std::uint16_t bits;
};

struct Reductions {
    FoldRanks fold_ranks[4];  // [SUM, MAX, MIN, PROD]
    Fold fold[4];
};

struct Folds {
    Reductions reductions[3];  // [F16, BF16, F32]
    Fold widen[2], narrow[2];  // [F16, BF16]: to f32, from f32
    Select select;             // as select_above of compress.hpp, or null
};

namespace fold_avx2 {
extern const Folds kTable;
}
namespace fold_avx512 {
extern const Folds kTable;
}

// The table for this processor.
const Folds& folds();

}  // namespace hpcai::cpu
