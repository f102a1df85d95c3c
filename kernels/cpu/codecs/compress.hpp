// Entry points of the codecs: formats as small integers, memory as pointers.
#pragma once
#include <cstddef>
#include <cstdint>

#include "../base/tables.hpp"

namespace hpcai::cpu {

// With the types of blocks.hpp.
#define HPCAI_FORMATS(EACH) \
    EACH(INT8, Int8)        \
    EACH(INT4, Int4)        \
    EACH(FP8, Fp8)          \
    EACH(SIGN, Sign)
enum Format : int { HPCAI_FORMATS(HPCAI_MEMBER) };

// Encode x (n) as one scale and 256 levels a block; for the residual `memory` see blocks.hpp.
// Returns the number of non-finite blocks, or -1 if the format is unknown.
long encode_blocks(int format, const float* x, float* memory, std::size_t n, float* scales,
                   std::uint8_t* packed, bool stochastic, std::uint32_t key);
// out = weight * decoded, or out += that if `add`. Returns false for an unknown format.
bool decode_blocks(int format, bool add, float* out, std::size_t n, const float* scales,
                   const std::uint8_t* packed, float weight);

// Write the first `capacity` elements whose magnitude is at least `threshold` (as bits), in order,
// and return the number of all such elements. With a residual: memory += x, and elements of that
// sum are selected.
std::size_t select_above(const float* x, float* memory, std::size_t n, std::uint32_t threshold,
                         std::size_t capacity, std::uint32_t* index, float* value);

// out[index] = weight * value, or += that if `adding`. A null `value` stands for zeros.
void scatter(bool adding, float* out, const std::uint32_t* index, const float* value,
             std::size_t count, float weight);

}  // namespace hpcai::cpu
