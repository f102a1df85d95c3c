// Quantization with a scale for each group of 16 elements, and a width in bits for each block of
// 256. hpcai/ops/groups.py describes the arrays.
#pragma once
#include <cstddef>
#include <cstdint>

namespace hpcai::cpu {

// With a memory: memory += x, and the scales are those of the sum.
void group_scales(float* absmaxes, std::uint8_t* group_scale_bytes, const float* x, float* memory,
                  std::size_t n);

// With `keep`, x becomes the quantization error.
void encode_groups(std::uint8_t* planes, const float* absmaxes,
                   const std::uint8_t* group_scale_bytes, const std::uint8_t* widths, float* x,
                   std::size_t n, bool keep);

// out = weight * decoded, or out += that if `add`.
void decode_groups(float* out, const std::uint8_t* planes, const float* absmaxes,
                   const std::uint8_t* group_scale_bytes, const std::uint8_t* widths, std::size_t n,
                   float weight, bool add);

}  // namespace hpcai::cpu
