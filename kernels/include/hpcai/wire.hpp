// The wire formats of compressed collectives, as hpcai/ops/wire.py describes them.
//
// A block of 256 elements travels as a record: an f32 scale, then W words of 32 bits. Element e is
// field e / W of word e % W. So neighboring elements lie in neighboring words, and packing takes
// only shifts, on vectors of any width.
#pragma once
#include "hpcai/context.hpp"
#include "hpcai/counter.hpp"
#include "hpcai/half.hpp"

namespace hpcai::wire {

// A block with a magnitude of 2^127 or more, or a NaN, gets the scale NaN and keeps its residual.
constexpr std::uint32_t kOverflow = 0x7f000000u;
constexpr std::uint32_t kNan = 0x7fc00000u;
constexpr std::uint32_t kSignBit = 0x80000000u;

// Consecutive elements of one array. Its blocks begin at its first element.
struct Piece {
    std::int64_t first_block, offset, position, length;
};

// The operands of a step, as `table` of hpcai/ops/wire.py lays them out.
struct Table {
    const std::int64_t* numbers;

    HPCAI_TILE std::int64_t piece_count() const { return numbers[0]; }
    HPCAI_TILE std::int64_t term_count() const { return numbers[1]; }
    HPCAI_TILE const std::int64_t* terms() const { return numbers + 2; }
    HPCAI_TILE Piece piece(std::int64_t i) const {
        const std::int64_t* row = terms() + term_count() + 4 * i;
        return {row[0], row[1], row[2], row[3]};
    }
};

// A format has `kBits`, and three functions:
//   scale(statistic)    of a block: from its largest magnitude, or its mean magnitude for 1 bit
//   round(x, random)    the Level nearest to x, which has been divided by the scale
//   value(field)        of the code in the highest bits of `field`; its other bits are arbitrary
struct Level {
    std::uint32_t code;
    float value;
};

template <int kWidth, bool kStochastic>
struct Integer {
    static constexpr int kBits = kWidth;
    static constexpr float kLargest = (1 << (kBits - 1)) - 1;

    HPCAI_TILE static float scale(float absmax) { return absmax / kLargest; }
    HPCAI_TILE static Level round(float x, std::uint32_t random) {
        // The noise stays just within +-1/2, so that the largest level needs no clamp.
        if (kStochastic) x += float(std::int32_t(random)) * 0x1.fff8p-33f;
        // The adder rounds, and leaves the integer in the lowest bits.
        const float shifted = x + 0x1.8p23f;
        return {bits_of(shifted) & ((1u << kBits) - 1), shifted - 0x1.8p23f};
    }
    HPCAI_TILE static float value(std::uint32_t field) {
        return float(std::int32_t(field) >> (32 - kBits));
    }
};

// IEEE's layout with subnormal numbers. The scale keeps values from overflowing.
template <int kExponent, int kMantissa>
struct SmallFloat {
    static constexpr int kBits = 1 + kExponent + kMantissa;
    static constexpr int kDropped = 23 - kMantissa;
    static constexpr std::uint32_t kRebias = (128u - (1u << (kExponent - 1))) << 23;
    static constexpr std::int32_t kSmallestNormal = kRebias + (1u << 23);

    // The bits of the power of two from which x's steps are counted.
    HPCAI_TILE static std::uint32_t binade_of(float x) {
        const std::int32_t exponent = std::int32_t(bits_of(x) & kInfinity);
        return exponent > kSmallestNormal ? exponent : kSmallestNormal;
    }
    HPCAI_TILE static Level round(float x, std::uint32_t) {
        const std::uint32_t sign = bits_of(x) & kSignBit;
        const std::uint32_t binade = binade_of(x);
        // The last bit of `anchor` is worth one step of this binade, so the adder rounds. Its low
        // bits hold the code at which the count of steps begins.
        const std::uint32_t first_code = (binade - kSmallestNormal) >> kDropped;
        const float anchor = float_of((binade + (kDropped << 23) + first_code) | sign);
        const float shifted = x + anchor;
        const std::uint32_t code = bits_of(shifted) & ((1u << kBits) - 1);
        return {code | sign >> (32 - kBits), shifted - anchor};
    }
    HPCAI_TILE static float value(std::uint32_t field) {
        constexpr std::uint32_t kMagnitude = ((1u << (kBits - 1)) - 1) << kDropped;
        const float normal = float_of((field >> (8 - kExponent) & kMagnitude) + kRebias);
        const float subnormal = normal + normal - float_of(kSmallestNormal);
        const std::int32_t a = std::int32_t(bits_of(normal));
        const std::int32_t b = std::int32_t(bits_of(subnormal));
        return float_of(std::uint32_t(a < b ? a : b) | (field & kSignBit));
    }
};

struct E4m3 : SmallFloat<4, 3> {
    HPCAI_TILE static float scale(float absmax) { return absmax / 448.0f; }
};

// Within a binade the levels are equally far apart, so x is rounded as an integer of such steps.
struct StochasticE4m3 : E4m3 {
    HPCAI_TILE static Level round(float x, std::uint32_t random) {
        const float step = float_of(binade_of(x)) / 8;
        return E4m3::round(step * Integer<8, true>::round(x / step, random).value, 0);
    }
};

// The scale is a power of two, which changes no mantissa.
struct Half : SmallFloat<5, 10> {
    HPCAI_TILE static float scale(float absmax) {
        return float_of(bits_of(absmax) & kInfinity) * 0x1p-14f;
    }
};

struct Bfloat {
    static constexpr int kBits = 16;
    HPCAI_TILE static float scale(float) { return 1.0f; }
    HPCAI_TILE static Level round(float x, std::uint32_t) {
        const std::uint32_t rounded = bits_of(x) + 0x7fffu + (bits_of(x) >> 16 & 1u);
        return {rounded >> 16, value(rounded)};
    }
    HPCAI_TILE static float value(std::uint32_t field) { return float_of(field & 0xffff0000u); }
};

struct OneBit {
    static constexpr int kBits = 1;
    HPCAI_TILE static float scale(float mean_magnitude) { return mean_magnitude; }
    HPCAI_TILE static Level round(float x, std::uint32_t) {
        return {bits_of(x) >> 31, value(bits_of(x))};
    }
    HPCAI_TILE static float value(std::uint32_t field) {
        return float_of((field & kSignBit) | bits_of(1.0f));
    }
};

using Nearest8 = Integer<8, false>;
using Nearest4 = Integer<4, false>;
using Stochastic8 = Integer<8, true>;
using Stochastic4 = Integer<4, true>;

#define HPCAI_WIRE_FORMATS(EACH) \
    EACH(bf16, Bfloat)           \
    EACH(fp16, Half)             \
    EACH(fp8, E4m3)              \
    EACH(fp8sr, StochasticE4m3)  \
    EACH(int8, Nearest8)         \
    EACH(int8sr, Stochastic8)    \
    EACH(int4, Nearest4)         \
    EACH(int4sr, Stochastic4)    \
    EACH(sign, OneBit)

template <class Format>
constexpr int kWords = kTileElements * Format::kBits / 32;

template <class Format>
HPCAI_TILE float scale_of(float statistic) {
    const float scale = Format::scale(statistic);
    return scale < kSmallestScale ? 0.0f : scale;
}

// The scale in a record's first word.
template <class Format>
HPCAI_TILE float stored_scale(std::uint32_t word) {
    return float_of(word);
}
// That of bf16 only tells whether the block is NaN, and else counts as 1. So a sum of records, taken
// as arrays of bf16, decodes to the sum of their values.
template <>
HPCAI_TILE float stored_scale<Bfloat>(std::uint32_t word) {
    return float_of(word) * 0.0f + 1.0f;
}

HPCAI_TILE float inverse_of(float scale) { return scale > 0.0f ? 1.0f / scale : 0.0f; }

template <class Format>
HPCAI_TILE float field_value(std::uint32_t word, int field) {
    return Format::value(word << (32 - Format::kBits * (field + 1)));
}

// One hash for each block, and steps of the golden ratio from there: each element's number is
// uniform, and independent of its numbers on other ranks and in other steps.
HPCAI_TILE std::uint32_t random_of(std::uint32_t of_block, int element) {
    return of_block + std::uint32_t(element) * 0x9e3779b9u;
}

}  // namespace hpcai::wire
