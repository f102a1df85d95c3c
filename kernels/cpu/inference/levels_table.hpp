// Products of quantized numbers, which each instruction set has (levels.hpp), and the choice among
// them. All give the same bits.
#pragma once
#include <cstddef>
#include <cstdint>

namespace hpcai::cpu {

// Real numbers as levels from 0 to 255: (level - zero) * scale, rounded to the nearest, ties to
// even, as ONNX's QuantizeLinear.
struct Scaled8 {
    float scale, zero;
};

struct Levels {
    // packed = the matrix (k, n) whose element (i, j) is weight[i * row + j * column], as `product`
    // reads it.
    void (*pack)(std::uint8_t* packed, const std::int8_t* weight, std::ptrdiff_t row,
                 std::ptrdiff_t column, std::size_t n, std::size_t k);
    // out (m, n) = x (m, k) as levels times the packed matrix, each column times its scale, + bias
    // (a row, or null). Sums are exact for k up to 2**16.
    void (*product)(float* out, const float* x, const std::uint8_t* packed, const float* scales,
                    const float* bias, std::size_t m, std::size_t n, std::size_t k, float scale,
                    float zero);
    // out (m, n) = x (m, k) times a packed matrix of 4 bits, + bias (a row, or null); see int4.hpp.
    // group: a multiple of 8 up to 4096.
    void (*int4_product)(float* out, const float* x, const std::uint8_t* packed, const float* bias,
                         std::size_t m, std::size_t n, std::size_t k, std::size_t group);
};

// The kernels for the newest instruction set that this processor has and HPCAI_LANES allows, and
// that set's name.
const Levels& levels();
const char* levels_name();

}  // namespace hpcai::cpu
