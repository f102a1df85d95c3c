#include "groups.hpp"

#include "hpcai/context.hpp"
#include "hpcai/half.hpp"
#include "../base/simd.hpp"

namespace hpcai::cpu {
namespace {

using Byte = std::uint8_t;
constexpr int kBlock = kTileElements;
constexpr int kGroup = 16;
constexpr int kGroups = kBlock / kGroup;
constexpr int kPlaneBytes = kBlock / 8;

// The kernels work on whole blocks. The last block, if it is shorter, goes through a copy that ends
// with zeros.
struct Padded {
    alignas(64) float values[kBlock] = {};
    Padded(const float* x, std::size_t n) { std::memcpy(values, x, n * sizeof(float)); }
    void copy_to(float* x, std::size_t n) const { std::memcpy(x, values, n * sizeof(float)); }
};

HPCAI_TILE void block_scales(float* __restrict absmax, Byte* __restrict group_scale_bytes,
                             const float* __restrict x) {
    // Halving three times, since a compiler vectorizes maxima of neighbors better than the maximum
    // of a short loop.
    std::int32_t halves[kBlock / 2];
    std::int32_t quarters[kBlock / 4];
    std::int32_t eighths[kBlock / 8];
    std::int32_t group_absmax_bits[kGroups];
    std::int32_t absmax_bits = 0;
    const auto larger = [](std::int32_t a, std::int32_t b) { return a > b ? a : b; };
    const auto magnitude = [](float value) { return std::int32_t(bits_of(value) & 0x7fffffffu); };
    for (int i = 0; i < kBlock / 2; ++i)
        halves[i] = larger(magnitude(x[2 * i]), magnitude(x[2 * i + 1]));
    for (int i = 0; i < kBlock / 4; ++i) quarters[i] = larger(halves[2 * i], halves[2 * i + 1]);
    for (int i = 0; i < kBlock / 8; ++i) eighths[i] = larger(quarters[2 * i], quarters[2 * i + 1]);
    for (int g = 0; g < kGroups; ++g)
        group_absmax_bits[g] = larger(eighths[2 * g], eighths[2 * g + 1]);
    for (int g = 0; g < kGroups; ++g) absmax_bits = larger(absmax_bits, group_absmax_bits[g]);
    const float value = float_of(std::uint32_t(absmax_bits));
    if (std::uint32_t(absmax_bits) >= kInfinity || value < kSmallestScale) {
        *absmax = std::uint32_t(absmax_bits) >= kInfinity ? float_of(0x7fc00000u) : 0.0f;
        std::memset(group_scale_bytes, 0, kGroups);
        return;
    }
    *absmax = value;
    for (int g = 0; g < kGroups; ++g)
        group_scale_bytes[g] =
            Byte(int(std::ceil(float_of(std::uint32_t(group_absmax_bits[g])) / value * 255.0f)));
}

HPCAI_TILE void scales(float* absmaxes, Byte* group_scale_bytes, const float* __restrict x,
                       float* __restrict memory, std::size_t blocks) {
    for (std::size_t b = 0; b < blocks; ++b, x += kBlock) {
        if (memory)
            for (int i = 0; i < kBlock; ++i) memory[b * kBlock + i] += x[i];
        block_scales(absmaxes + b, group_scale_bytes + b * kGroups,
                     memory ? memory + b * kBlock : x);
    }
}

HPCAI_TILE int largest_level(int width) { return width ? (1 << (width - 1)) - 1 : 0; }

// The distance between the levels of each group; NaN if the block's absmax is NaN.
HPCAI_TILE void steps_of(float* __restrict steps, float absmax,
                         const Byte* __restrict group_scale_bytes, int width) {
    const float unit = absmax / float(width ? largest_level(width) : 1);
    for (int g = 0; g < kGroups; ++g) {
        const float step = unit * (float(group_scale_bytes[g]) / 255.0f);
        steps[g] = step < kSmallestScale ? 0.0f : step;
    }
}

template <bool kKeep>
HPCAI_TILE void encode(Byte* __restrict planes, const float* absmaxes,
                       const Byte* group_scale_bytes, const Byte* widths, float* __restrict x,
                       std::size_t blocks) {
    for (std::size_t b = 0; b < blocks; ++b, x += kBlock) {
        const int width = widths[b];
        const int offset = largest_level(width);
        const float limit = float(offset);
        float steps[kGroups], inverses[kGroups];
        alignas(64) std::int32_t levels[kBlock];
        alignas(64) Byte stored[kBlock];
        steps_of(steps, absmaxes[b], group_scale_bytes + b * kGroups, width);
        for (int g = 0; g < kGroups; ++g) inverses[g] = steps[g] > 0.0f ? 1.0f / steps[g] : 0.0f;
        for (int g = 0; g < kGroups; ++g) {
#pragma GCC unroll 1  // unrolled, it is not vectorized
            for (int j = 0; j < kGroup; ++j) {
                const int i = g * kGroup + j;
                float y = x[i] * inverses[g];
                y = y > -limit ? y : -limit;  // also for NaN
                y = y < limit ? y : limit;
                levels[i] = std::int32_t(std::nearbyint(y));
                if (kKeep) x[i] -= steps[g] * float(levels[i]);
            }
        }
        for (int i = 0; i < kBlock; ++i) stored[i] = Byte(levels[i] + offset);
        for (int bit = 0; bit < width; ++bit, planes += kPlaneBytes) {
            std::uint64_t plane[kPlaneBytes / 8] = {};
            std::uint64_t row[kPlaneBytes / 8];
            for (int k = 0; k < 8; ++k) {
                std::memcpy(row, stored + k * kPlaneBytes, kPlaneBytes);
#pragma GCC unroll 1
                for (int j = 0; j < kPlaneBytes / 8; ++j)
                    plane[j] |= (row[j] >> bit & 0x0101010101010101u) << k;
            }
            std::memcpy(planes, plane, kPlaneBytes);
        }
    }
}

template <bool kAdd>
HPCAI_TILE void decode(float* __restrict out, const Byte* __restrict planes, const float* absmaxes,
                       const Byte* group_scale_bytes, const Byte* widths, std::size_t blocks,
                       float weight) {
    for (std::size_t b = 0; b < blocks; ++b, out += kBlock) {
        const int width = widths[b];
        const int offset = largest_level(width);
        float steps[kGroups];
        alignas(64) std::uint64_t rows[kBlock / 8] = {};
        alignas(64) float levels[kBlock];
        steps_of(steps, absmaxes[b], group_scale_bytes + b * kGroups, width);
        for (int bit = 0; bit < width; ++bit, planes += kPlaneBytes) {
            std::uint64_t plane[kPlaneBytes / 8];
            std::memcpy(plane, planes, kPlaneBytes);
            for (int k = 0; k < 8; ++k) {
#pragma GCC unroll 1
                for (int j = 0; j < kPlaneBytes / 8; ++j)
                    rows[k * kPlaneBytes / 8 + j] |= (plane[j] >> k & 0x0101010101010101u) << bit;
            }
        }
        const Byte* stored = reinterpret_cast<const Byte*>(rows);
        for (int i = 0; i < kBlock; ++i) levels[i] = float(stored[i] - offset);
        for (int g = 0; g < kGroups; ++g) {
#pragma GCC unroll 1
            for (int j = 0; j < kGroup; ++j) {
                const int i = g * kGroup + j;
                const float value = weight * (steps[g] * levels[i]);
                out[i] = kAdd ? out[i] + value : value;
            }
        }
    }
}

std::size_t plane_bytes(const Byte* widths, std::size_t blocks) {
    std::size_t planes = 0;
    for (std::size_t b = 0; b < blocks; ++b) planes += widths[b];
    return planes * kPlaneBytes;
}

}  // namespace

void group_scales(float* absmaxes, Byte* group_scale_bytes, const float* x, float* memory,
                  std::size_t n) {
    const std::size_t full_blocks = n / kBlock;
    const std::size_t at = full_blocks * kBlock;
    vectorized<scales>(absmaxes, group_scale_bytes, x, memory, full_blocks);
    if (at == n) return;
    if (memory)
        for (std::size_t i = at; i < n; ++i) memory[i] += x[i];
    const float* source = memory ? memory : x;
    const Padded last(source + at, n - at);
    vectorized<scales>(absmaxes + full_blocks, group_scale_bytes + full_blocks * kGroups,
                       last.values, nullptr, 1);
}

void encode_groups(Byte* planes, const float* absmaxes, const Byte* group_scale_bytes,
                   const Byte* widths, float* x, std::size_t n, bool keep) {
    const auto run = keep ? vectorized<encode<true>> : vectorized<encode<false>>;
    const std::size_t full_blocks = n / kBlock;
    const std::size_t at = full_blocks * kBlock;
    run(planes, absmaxes, group_scale_bytes, widths, x, full_blocks);
    if (at == n) return;
    Padded last(x + at, n - at);
    run(planes + plane_bytes(widths, full_blocks), absmaxes + full_blocks,
        group_scale_bytes + full_blocks * kGroups, widths + full_blocks, last.values, 1);
    if (keep) last.copy_to(x + at, n - at);
}

void decode_groups(float* out, const Byte* planes, const float* absmaxes,
                   const Byte* group_scale_bytes, const Byte* widths, std::size_t n, float weight,
                   bool add) {
    const auto run = add ? vectorized<decode<true>> : vectorized<decode<false>>;
    const std::size_t full_blocks = n / kBlock;
    const std::size_t at = full_blocks * kBlock;
    run(out, planes, absmaxes, group_scale_bytes, widths, full_blocks, weight);
    if (at == n) return;
    Padded last(out + at, n - at);
    run(last.values, planes + plane_bytes(widths, full_blocks), absmaxes + full_blocks,
        group_scale_bytes + full_blocks * kGroups, widths + full_blocks, 1, weight);
    last.copy_to(out + at, n - at);
}

}  // namespace hpcai::cpu
