// Coding in the wire formats, for the steps ENCODE and DECODE of a schedule.
#pragma once
#include <cstddef>
#include <cstdint>

namespace hpcai::cpu {

// As `encode` and `decode` in hpcai/ops/wire.py. `residual` may be null.
void encode_wire(int format, const std::int64_t* table, const unsigned char* scratch,
                 const float* x, float* residual, unsigned char* out, std::uint32_t key);
void decode_wire(int format, const std::int64_t* table, const unsigned char* scratch, float* x,
                 long divisor);

// As `decode` in hpcai/ops/records.py: x = weight * the n decoded elements, or x += that.
void decode_weighted(int format, const unsigned char* records, float* x, std::size_t n,
                     float weight, bool adds);

// The largest magnitude; NaN if there is one.
float absmax(const float* x, std::size_t n);

}  // namespace hpcai::cpu
