// Coding in the wire formats of hpcai/wire.hpp, with the bits of kernels/cpu/codecs/wire.cpp.
// A *block* of 256 elements travels as a *record*: a scale and W words. *Terms* are other nodes'
// records, which are added, and a *piece* is a stretch of one array. A warp takes a block, so that
// it finds the scale by shuffles, without shared memory. So CUDA's thread blocks need whole warps.
//
//   encode_wire_FORMAT(const long* table, long blocks, const unsigned char* scratch,
//                      const float* x, float* residual, unsigned char* out, unsigned key)
//   decode_wire_FORMAT(const long* table, long blocks, const unsigned char* scratch, float* x,
//                      long divisor)
//       as `encode` and `decode` in hpcai/ops/wire.py; residual may be null
#include "hpcai/wire.hpp"
#include "warp.hpp"

namespace hpcai::wire {

constexpr int kPerLane = Warp::kPerLane;

// Lane l has the elements l, l + 32, ..., so that the warp's loads and stores coalesce.
HPCAI_TILE int element_of(int j) { return 32 * j + int(Warp::lane()); }

// The rest of a piece from this block on.
// One launch serves all pieces, and a warp knows only its block's number. So it searches the table.
HPCAI_TILE Piece from_block(Table table, long block) {
    long low = 0;
    for (long high = table.piece_count(); high - low > 1;) {
        const long middle = (low + high) / 2;
        if (table.piece(middle).first_block <= block)
            low = middle;
        else
            high = middle;
    }
    const Piece piece = table.piece(low);
    const long skipped = (block - piece.first_block) * kTileElements;
    return {block, piece.offset + skipped, piece.position + skipped, piece.length - skipped};
}

// In the CPU's order, for the same bits. Padding is skipped: it need not decode to zero, as in the
// 1-bit format, and must not set the scale.
template <class Format>
HPCAI_TILE void add_terms(float* values, Table table, const std::uint8_t* scratch, Piece piece,
                          float weight) {
    constexpr int W = kWords<Format>;
    for (long t = 0; t < table.term_count(); ++t) {
        const auto* term = reinterpret_cast<const std::uint32_t*>(scratch + table.terms()[t]);
        const std::uint32_t* record = term + piece.first_block * (1 + W);
        const float scale = weight * float_of(record[0]);
        for (int j = 0; j < kPerLane; ++j) {
            const int e = element_of(j);
            if (e < piece.length)
                values[j] += scale * field_value<Format>(record[1 + e % W], e / W);
        }
    }
}

// The scale of the 1-bit format, which every lane gets. The magnitudes are divided by 256, so that
// their sum cannot overflow. The CPU adds in this same order.
HPCAI_TILE float mean_magnitude(const float* values, long length) {
    float sum = 0.0f;
    for (int j = 0; j < kPerLane; ++j) sum += std::fabs(values[j]) * 0x1p-8f;
    for (int half = 16; half; half /= 2) sum += __shfl_xor_sync(kFullMask, sum, half);
    return sum / (float(length < kTileElements ? length : kTileElements) * 0x1p-8f);
}

template <class Format>
HPCAI_TILE void encode(Table table, Piece piece, const std::uint8_t* scratch, const float* x,
                       float* residual, std::uint8_t* out, std::uint32_t key) {
    constexpr int W = kWords<Format>;
    constexpr int kLaneWords = (W + 31) / 32;
    float values[kPerLane];
    for (int j = 0; j < kPerLane; ++j) {
        const int e = element_of(j);
        values[j] = e < piece.length ? x[piece.offset + e] : 0.0f;
        if (residual && e < piece.length) values[j] += residual[piece.position + e];
    }
    add_terms<Format>(values, table, scratch, piece, 1.0f);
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
        scale_of<Format>(Format::kBits > 1 ? float_of(top) : mean_magnitude(values, piece.length));
    const float inverse = inverse_of(scale);
    // By position, as on the CPU, so that the cut into messages and launches changes no bit.
    const std::uint32_t random = random_bits(key, std::uint32_t(piece.position));

    std::uint32_t words[kLaneWords] = {};
    for (int j = 0; j < kPerLane; ++j) {
        const int e = element_of(j);
        const Level level = Format::round(values[j] * inverse, random_of(random, e));
        words[j % kLaneWords] |= level.code << (Format::kBits * (e / W));
        if (residual && e < piece.length && !overflows)
            residual[piece.position + e] = values[j] - scale * level.value;
    }
    for (int other = W; other < 32; other *= 2)  // several lanes share a word
        words[0] |= __shfl_xor_sync(kFullMask, words[0], other);

    std::uint32_t* const record =
        reinterpret_cast<std::uint32_t*>(out) + piece.first_block * (1 + W);
    if (Warp::lane() == 0) record[0] = overflows ? kNan : bits_of(scale);
    for (int j = 0; j < kLaneWords; ++j)
        if (element_of(j) < W) record[1 + element_of(j)] = overflows ? 0 : words[j];
}

template <class Format>
HPCAI_TILE void decode(Table table, Piece piece, const std::uint8_t* scratch, float* x,
                       long divisor) {
    float values[kPerLane];
    // Unlike +0, adding -0 changes no term, not even a negative zero.
    for (int j = 0; j < kPerLane; ++j) values[j] = -0.0f;
    add_terms<Format>(values, table, scratch, piece, 1.0f / float(divisor));
    for (int j = 0; j < kPerLane; ++j)
        if (element_of(j) < piece.length) x[piece.offset + element_of(j)] = values[j];
}

}  // namespace hpcai::wire

using namespace hpcai;

// A pair of kernels for each format, with plain names by which Python finds them.
#define KERNELS(NAME, FORMAT)                                                                  \
    extern "C" __global__ void encode_wire_##NAME(                                             \
        const long* table, long blocks, const std::uint8_t* scratch, const float* x,           \
        float* residual, std::uint8_t* out, unsigned key) {                                    \
        each_tile(blocks * kTileElements, [&](long tile, int) {                                \
            const wire::Piece piece = wire::from_block({table}, tile / kTileElements);         \
            wire::encode<wire::FORMAT>({table}, piece, scratch, x, residual, out, key);        \
        });                                                                                    \
    }                                                                                          \
    extern "C" __global__ void decode_wire_##NAME(                                             \
        const long* table, long blocks, const std::uint8_t* scratch, float* x, long divisor) { \
        each_tile(blocks * kTileElements, [&](long tile, int) {                                \
            const wire::Piece piece = wire::from_block({table}, tile / kTileElements);         \
            wire::decode<wire::FORMAT>({table}, piece, scratch, x, divisor);                   \
        });                                                                                    \
    }
HPCAI_WIRE_FORMATS(KERNELS)
