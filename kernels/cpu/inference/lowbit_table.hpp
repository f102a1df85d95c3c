// Products with weights of 16, 8 or 4 bits, which each instruction set has (lowbit.hpp), and the
// choice among them.
#pragma once
#include <cstddef>
#include <cstdint>

namespace hpcai::cpu {

struct LowBit {
    // packed = the matrix (k, n) whose element (i, j) is weight[i * row + j * column], rounded to
    // `bits`: 16 (bf16), 8 or 4.
    void (*pack)(std::uint8_t* packed, const float* weight, std::ptrdiff_t row,
                 std::ptrdiff_t column, std::size_t n, std::size_t k, int bits);
    // out (m, n) = x (m, k) times the packed matrix, + bias (a row, or null).
    void (*product)(float* out, const float* x, const std::uint8_t* packed, const float* bias,
                    std::size_t m, std::size_t n, std::size_t k, int bits);
};

// The kernels for the newest instruction set that this processor has and HPCAI_LANES allows.
const LowBit& lowbit();

}  // namespace hpcai::cpu
