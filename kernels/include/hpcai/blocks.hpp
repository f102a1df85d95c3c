// Codecs with one scale for each block of 256 elements: int8, int4, fp8 and sign. A block is a
// tile.
//
// With error feedback the block's values are x + memory, and the quantization error goes back into
// `memory`, the residual: x and memory are read once, levels and memory written once. Non-finite
// values decode to NaN: int8 and int4 reserve their lowest level for that, fp8 has a code; sign,
// which has no level to spare, makes the block's scale NaN.
#pragma once
#include "hpcai/context.hpp"
#include "hpcai/counter.hpp"
#include "hpcai/fp8.hpp"

namespace hpcai {

constexpr std::uint32_t kInfinity = 0x7f800000u;
// below it a block counts as zero, and stays in the residual
constexpr float kSmallestScale = 0x1p-126f;

struct Rounding {
    bool stochastic;
    std::uint32_t key;
};

// Integer levels from -kMaxLevel to kMaxLevel; kNone stands for NaN.
template <int kMaxLevel>
struct IntegerLevels {
    static constexpr int kNone = -kMaxLevel - 1;
    static constexpr float kLargest = kMaxLevel;

    template <class Context>
    HPCAI_TILE static void levels(Context context, std::int8_t* level, const float* values, int n,
                                  float inverse, Rounding rounding, std::uint32_t counter) {
        if (rounding.stochastic) {
            for (int j = 0; j < n; ++j) {
                const float y = std::floor(
                    values[j] * inverse + random_uniform(rounding.key, counter + context.place(j)));
                level[j] = std::int8_t(y > kMaxLevel ? kMaxLevel : y < -kMaxLevel ? -kMaxLevel : y);
            }
        } else {
            for (int j = 0; j < n; ++j) level[j] = std::int8_t(std::nearbyint(values[j] * inverse));
        }
    }
    HPCAI_TILE static float value(std::int8_t level) {
        return level == kNone ? float_of(0x7fc00000u) : float(level);
    }
};

struct Int8 : IntegerLevels<127> {
    static constexpr int kBits = 8;
    HPCAI_TILE static void pack(std::uint8_t* out, const std::int8_t* level, int n) {
        std::memcpy(out, level, std::size_t(n));
    }
    HPCAI_TILE static void unpack(std::int8_t* level, const std::uint8_t* in, int n) {
        std::memcpy(level, in, std::size_t(n));
    }
};

struct Int4 : IntegerLevels<7> {
    static constexpr int kBits = 4;
    HPCAI_TILE static void pack(std::uint8_t* out, const std::int8_t* level, int n) {
        for (int j = 0; j < n / 2; ++j)
            out[j] = std::uint8_t((level[2 * j] & 15) | (level[2 * j + 1] & 15) << 4);
        if (n % 2) out[n / 2] = std::uint8_t(level[n - 1] & 15);
    }
    HPCAI_TILE static void unpack(std::int8_t* level, const std::uint8_t* in, int n) {
        for (int j = 0; j < n / 2; ++j) {
            level[2 * j] = std::int8_t(std::int8_t(in[j] << 4) >> 4);
            level[2 * j + 1] = std::int8_t(std::int8_t(in[j]) >> 4);
        }
        if (n % 2) level[n - 1] = std::int8_t(std::int8_t(in[n / 2] << 4) >> 4);
    }
};

struct Fp8 {
    static constexpr int kBits = 8;
    static constexpr int kNone = 0x7f;
    static constexpr float kLargest = 448.0f;

    template <class Context>
    HPCAI_TILE static void levels(Context context, std::int8_t* level, const float* values, int n,
                                  float inverse, Rounding rounding, std::uint32_t counter) {
        if (rounding.stochastic) {
            for (int j = 0; j < n; ++j)
                level[j] = std::int8_t(narrow_fp8_stochastic(
                    values[j] * inverse, random_bits(rounding.key, counter + context.place(j))));
        } else {
            for (int j = 0; j < n; ++j) level[j] = std::int8_t(narrow_fp8(values[j] * inverse));
        }
    }
    HPCAI_TILE static float value(std::int8_t level) { return widen_fp8(std::uint8_t(level)); }
    HPCAI_TILE static void pack(std::uint8_t* out, const std::int8_t* level, int n) {
        std::memcpy(out, level, std::size_t(n));
    }
    HPCAI_TILE static void unpack(std::int8_t* level, const std::uint8_t* in, int n) {
        std::memcpy(level, in, std::size_t(n));
    }
};

// +1 and -1 in a bit each, with the mean magnitude as scale. Source: Seide et al., Interspeech
// 2014; Bernstein et al., arXiv:1802.04434.
struct Sign {
    static constexpr int kBits = 1;
    template <class Context>
    HPCAI_TILE static void levels(Context, std::int8_t* level, const float* values, int n, float,
                                  Rounding, std::uint32_t) {
        for (int j = 0; j < n; ++j) level[j] = std::int8_t(1 - 2 * int(bits_of(values[j]) >> 31));
    }
    HPCAI_TILE static float value(std::int8_t level) { return float(level); }
    HPCAI_TILE static void pack(std::uint8_t* out, const std::int8_t* level, int n) {
        for (int k = 0; 8 * k < n; ++k) {
            std::uint64_t word = 0;
            std::memcpy(&word, level + 8 * k, std::size_t(n - 8 * k < 8 ? n - 8 * k : 8));
            // gathers the sign bits
            out[k] = std::uint8_t(((word >> 7 & 0x0101010101010101u) * 0x0102040810204080u) >> 56);
        }
    }
    HPCAI_TILE static void unpack(std::int8_t* level, const std::uint8_t* in, int n) {
        constexpr std::uint64_t ones = 0x0101010101010101u;
        // Spread bit b of a byte to byte b of a word, and then map 0 and 1 to +1 and -1.
        for (int k = 0; 8 * k < n; ++k) {
            const std::uint64_t spread = (in[k] * ones) & 0x8040201008040201u;
            const std::uint64_t is_negative = (spread + 0x7f * ones) >> 7 & ones;
            const std::uint64_t word = is_negative * 0xfe + ones;
            std::memcpy(level + 8 * k, &word, std::size_t(n - 8 * k < 8 ? n - 8 * k : 8));
        }
    }
};

template <class Format, class Context>
HPCAI_TILE float scale_of(Context context, std::uint32_t absmax_bits, const float* values, int n) {
    if constexpr (Format::kBits > 1) return float_of(absmax_bits) / Format::kLargest;
    // The mean magnitude; its terms are divided by 256, so that the sum cannot overflow.
    return context.sum(values, n, [](float x) { return std::fabs(x) * 0x1p-8f; }) /
           (float(n) * 0x1p-8f);
}

// Encode one block of n <= 256 elements, whose first element has the index `counter`. Returns false
// if a value is not finite. All lanes write the same scale.
template <class Format, class Context>
HPCAI_TILE bool encode_block(Context context, const float* x, float* memory, int n, float* scale,
                             std::uint8_t* packed, Rounding rounding, std::uint32_t counter) {
    constexpr int m = Context::kPerLane;
    float values[m];
    std::int8_t level[m];
    const int lane_count = context.held(n);
    std::uint32_t absmax_bits = 0;
    if (memory)
        for (int j = 0; j < lane_count; ++j) values[j] = x[j] + memory[j];
    else
        for (int j = 0; j < lane_count; ++j) values[j] = x[j];
    for (int j = 0; j < lane_count; ++j) {
        const std::uint32_t magnitude = bits_of(values[j]) & 0x7fffffffu;
        absmax_bits = magnitude > absmax_bits ? magnitude : absmax_bits;
    }
    absmax_bits = context.max(absmax_bits);
    const bool finite = absmax_bits < kInfinity;
    if (__builtin_expect(!finite, 0)) {  // scale by the finite values
        absmax_bits = 0;
        for (int j = 0; j < lane_count; ++j) {
            const std::uint32_t magnitude = bits_of(values[j]) & 0x7fffffffu;
            if (magnitude < kInfinity && magnitude > absmax_bits) absmax_bits = magnitude;
        }
        absmax_bits = context.max(absmax_bits);
    }
    float block_scale = scale_of<Format>(context, absmax_bits, values, n);
    if (block_scale < kSmallestScale) block_scale = 0.0f;
    const float inverse = block_scale > 0.0f ? 1.0f / block_scale : 0.0f;
    Format::levels(context, level, values, lane_count, inverse, rounding, counter);
    if constexpr (Format::kBits > 1) {
        if (__builtin_expect(!finite, 0))
            for (int j = 0; j < lane_count; ++j)
                if ((bits_of(values[j]) & 0x7fffffffu) >= kInfinity)
                    level[j] = std::int8_t(Format::kNone);
    } else if (!finite) {
        block_scale = float_of(0x7fc00000u);
    }
    if (memory)
        for (int j = 0; j < lane_count; ++j)
            memory[j] = values[j] - block_scale * Format::value(level[j]);
    Format::pack(packed, level, lane_count);
    *scale = block_scale;
    return finite;
}

// out = weight * decoded, or out += that if kAdd.
template <class Format, bool kAdd, class Context>
HPCAI_TILE void decode_block(Context context, float* out, int n, float scale,
                             const std::uint8_t* packed, float weight) {
    constexpr int m = Context::kPerLane;
    std::int8_t level[m];
    const int lane_count = context.held(n);
    Format::unpack(level, packed, lane_count);
    for (int j = 0; j < lane_count; ++j) {
        const float value = weight * (scale * Format::value(level[j]));
        out[j] = kAdd ? out[j] + value : value;
    }
}

}  // namespace hpcai
