#include "integers.hpp"

#include "hpcai/integers.hpp"
#include "../base/parallel.hpp"
#include "../base/simd.hpp"

namespace hpcai::cpu {
namespace {

constexpr int kBlock = kTileElements;

// A whole block is spelled out with a constant length, so that its loops unroll.
template <class Lane>
HPCAI_TILE void encode(void* out, const float* scales, float* memory, std::size_t n, int limit) {
    auto* lanes = static_cast<Lane*>(out);
    std::size_t at = 0;
    for (; at + kBlock <= n; at += kBlock)
        encode_lanes_block<Lane>(OneLane{}, lanes + at, memory + at, kBlock, *scales++, limit);
    if (at < n)
        encode_lanes_block<Lane>(OneLane{}, lanes + at, memory + at, int(n - at), *scales, limit);
}

template <class Lane>
HPCAI_TILE void decode(float* out, const void* in, const float* scales, std::size_t n, int offset,
                       float factor) {
    const auto* lanes = static_cast<const Lane*>(in);
    std::size_t at = 0;
    for (; at + kBlock <= n; at += kBlock)
        decode_lanes_block<Lane>(OneLane{}, out + at, lanes + at, kBlock, *scales++, offset,
                                 factor);
    if (at < n)
        decode_lanes_block<Lane>(OneLane{}, out + at, lanes + at, int(n - at), *scales, offset,
                                 factor);
}

HPCAI_TILE void find_absmaxes(float* absmaxes, const float* x, float* memory, std::size_t n) {
    std::size_t at = 0;
    for (; at + kBlock <= n; at += kBlock)
        *absmaxes++ = block_absmax(OneLane{}, x + at, memory + at, kBlock);
    if (at < n) *absmaxes = block_absmax(OneLane{}, x + at, memory + at, int(n - at));
}

}  // namespace

void block_tops(float* absmaxes, const float* x, float* memory, std::size_t n) {
    parallel_for(n, 4, [&](std::size_t i, std::size_t count) {
        vectorized<find_absmaxes>(absmaxes + i / kBlock, x + i, memory + i, count);
    });
}

void encode_lanes(int lane_bytes, void* lanes, const float* scales, float* memory, std::size_t n,
                  int limit) {
    parallel_for(n, 4, [&](std::size_t i, std::size_t count) {
        void* const out = static_cast<char*>(lanes) + i * lane_bytes;
#define ENCODE(NAME, LANE)          \
    if (lane_bytes == sizeof(LANE)) \
        vectorized<encode<LANE>>(out, scales + i / kBlock, memory + i, count, limit);
        HPCAI_LANE_TYPES(ENCODE)
    });
}

void decode_lanes(int lane_bytes, float* out, const void* lanes, const float* scales, std::size_t n,
                  int offset, float factor) {
    parallel_for(n, 4, [&](std::size_t i, std::size_t count) {
        const void* const in = static_cast<const char*>(lanes) + i * lane_bytes;
#define DECODE(NAME, LANE)          \
    if (lane_bytes == sizeof(LANE)) \
        vectorized<decode<LANE>>(out + i, in, scales + i / kBlock, count, offset, factor);
        HPCAI_LANE_TYPES(DECODE)
    });
}

void add_fixed(std::int64_t* sums, const float* x, std::size_t n, double per_unit) {
    parallel_for(n, 8, [&](std::size_t i, std::size_t count) {
        vectorized<hpcai::add_fixed>(sums + i, x + i, count, per_unit);
    });
}

void from_fixed(float* out, const std::int64_t* sums, std::size_t n, double unit) {
    parallel_for(n, 8, [&](std::size_t i, std::size_t count) {
        vectorized<hpcai::from_fixed>(out + i, sums + i, count, unit);
    });
}

}  // namespace hpcai::cpu
