// A warp on one block of a wire format (hpcai/wire.hpp), with the bits of kernels/cpu/codecs/wire.cpp.
// A *block* of 256 elements travels as a *record*: a scale and W words. The warp finds the scale by
// shuffles, without shared memory. So CUDA's thread blocks need whole warps.
#pragma once
#include "hpcai/wire.hpp"
#include "warp.hpp"

namespace hpcai::wire {

constexpr int kPerLane = Warp::kPerLane;

template <class Format>
constexpr long kRecordBytes = 4 * (1 + kWords<Format>);

// Lane l has the elements l, l + 32, ..., so that the warp's loads and stores coalesce.
HPCAI_TILE int element_of(int j) { return 32 * j + int(Warp::lane()); }

// The last of `count` rows whose `first(row)` is not above `wanted`.
// One launch serves all rows of a table, and a warp knows only its block's number.
template <class First>
HPCAI_TILE long find_row(long count, long wanted, First first) {
    long low = 0;
    for (long high = count; high - low > 1;) {
        const long middle = (low + high) / 2;
        if (first(middle) <= wanted)
            low = middle;
        else
            high = middle;
    }
    return low;
}

// values += weight * the record's. Padding is skipped: it need not decode to zero, as in the 1-bit
// format, and must not set the scale.
template <class Format>
HPCAI_TILE void add_record(float* values, const std::uint8_t* bytes, long length, float weight) {
    constexpr int W = kWords<Format>;
    const auto* record = reinterpret_cast<const std::uint32_t*>(bytes);
    const float scale = weight * stored_scale<Format>(record[0]);
    for (int j = 0; j < kPerLane; ++j) {
        const int e = element_of(j);
        if (e < length) values[j] += scale * field_value<Format>(record[1 + e % W], e / W);
    }
}

// Unlike +0, adding -0 changes no term, not even a negative zero.
HPCAI_TILE void begin_sum(float* values) {
    for (int j = 0; j < kPerLane; ++j) values[j] = -0.0f;
}

HPCAI_TILE void add_residual(float* values, const float* residual, long length) {
    for (int j = 0; j < kPerLane; ++j)
        if (residual && element_of(j) < length) values[j] += residual[element_of(j)];
}

// The scale of the 1-bit format, which every lane gets. The magnitudes are divided by 256, so that
// their sum cannot overflow. The CPU adds in this same order.
HPCAI_TILE float mean_magnitude(const float* values, long length) {
    float sum = 0.0f;
    for (int j = 0; j < kPerLane; ++j) sum += std::fabs(values[j]) * 0x1p-8f;
    for (int half = 16; half; half /= 2) sum += __shfl_xor_sync(kFullMask, sum, half);
    return sum / (float(length < kTileElements ? length : kTileElements) * 0x1p-8f);
}

// Write the record of `values`, and their error to `residual` unless that is null.
// random: by the block's position, as on the CPU, so that the cut into launches changes no bit.
template <class Format>
HPCAI_TILE void write_record(std::uint8_t* bytes, const float* values, long length, float* residual,
                             std::uint32_t random) {
    constexpr int W = kWords<Format>;
    constexpr int kLaneWords = (W + 31) / 32;
    // As integers, magnitudes keep their order, and a NaN is larger than all.
    std::uint32_t top = 0;
    for (int j = 0; j < kPerLane; ++j) {
        const std::uint32_t magnitude = bits_of(values[j]) & ~kSignBit;
        top = magnitude > top ? magnitude : top;
    }
    top = Warp::max(top);
    // Such a block decodes to NaN on all ranks. It keeps its residual, which a NaN would spoil for
    // all later steps.
    const bool overflows = top >= kOverflow;
    const float scale =
        scale_of<Format>(Format::kBits > 1 ? float_of(top) : mean_magnitude(values, length));
    const float inverse = inverse_of(scale);

    std::uint32_t words[kLaneWords] = {};
    for (int j = 0; j < kPerLane; ++j) {
        const int e = element_of(j);
        const Level level = Format::round(values[j] * inverse, random_of(random, e));
        words[j % kLaneWords] |= level.code << (Format::kBits * (e / W));
        if (residual && e < length && !overflows) residual[e] = values[j] - scale * level.value;
    }
    for (int other = W; other < 32; other *= 2)  // several lanes share a word
        words[0] |= __shfl_xor_sync(kFullMask, words[0], other);

    auto* const record = reinterpret_cast<std::uint32_t*>(bytes);
    if (Warp::lane() == 0) record[0] = overflows ? kNan : bits_of(scale);
    for (int j = 0; j < kLaneWords; ++j)
        if (element_of(j) < W) record[1 + element_of(j)] = overflows ? 0 : words[j];
}

}  // namespace hpcai::wire
