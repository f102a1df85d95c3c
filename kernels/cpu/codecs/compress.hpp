// The selection and the scattered writes of top-k.
#pragma once
#include <cstddef>
#include <cstdint>

namespace hpcai::cpu {

// Write the first `capacity` elements whose magnitude is at least `threshold` (as bits), in order,
// and return the number of all such elements. With a residual: memory += x, and elements of that
// sum are selected.
std::size_t select_above(const float* x, float* memory, std::size_t n, std::uint32_t threshold,
                         std::size_t capacity, std::uint32_t* index, float* value);

// out[index] = weight * value, or += that if `adding`. A null `value` stands for zeros.
void scatter(bool adding, float* out, const std::uint32_t* index, const float* value,
             std::size_t count, float weight);

}  // namespace hpcai::cpu
