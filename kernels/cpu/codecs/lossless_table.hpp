// The lossless codec, as a table of functions that is filled once for each instruction set.
// lossless.hpp has the kernels.
#pragma once
#include <cstddef>
#include <cstdint>

namespace hpcai::cpu {

// itemsize: 4 for f32, 2 for bf16.
struct Lossless {
    // Returns the bytes that it wrote: at most those of x, and one more for each block.
    std::size_t (*encode)(std::uint8_t* payload, const void* x, std::size_t n, int itemsize);
    // Returns whether the `bytes` bytes are a payload of n elements. It reads no others, whatever
    // they hold.
    bool (*decode)(void* out, const std::uint8_t* payload, std::size_t bytes, std::size_t n,
                   int itemsize);
};

extern const Lossless kLosslessBaseline, kLosslessAvx2;
const Lossless& lossless();

}  // namespace hpcai::cpu
