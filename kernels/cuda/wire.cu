// Codes one f32 array in a wire format, for the objects of hpcai.compress. Collectives take the
// kernels of wire_stages.cu. *Terms* are records that are added, and a *piece* is a stretch of x.
//
//   encode_wire_FORMAT(const long* table, long blocks, const unsigned char* scratch,
//                      const float* x, float* residual, unsigned char* out, unsigned key)
//   decode_wire_FORMAT(const long* table, long blocks, const unsigned char* scratch, float* x,
//                      long divisor)
//       as `encode` and `decode` in hpcai/ops/wire.py; residual may be null
#include "wire_warp.hpp"

namespace hpcai::wire {

// The rest of a piece from this block on.
HPCAI_TILE Piece from_block(Table table, long block) {
    const auto first_block = [table](long row) { return table.piece(row).first_block; };
    const Piece piece = table.piece(find_row(table.piece_count(), block, first_block));
    const long skipped = (block - piece.first_block) * kTileElements;
    return {block, piece.offset + skipped, piece.position + skipped, piece.length - skipped};
}

template <class Format>
HPCAI_TILE void add_terms(float* values, Table table, const std::uint8_t* scratch, Piece piece,
                          float weight) {
    const std::uint8_t* const records = scratch + piece.first_block * kRecordBytes<Format>;
    for (long t = 0; t < table.term_count(); ++t)
        add_record<Format>(values, records + table.terms()[t], piece.length, weight);
}

template <class Format>
HPCAI_TILE void encode(Table table, Piece piece, const std::uint8_t* scratch, const float* x,
                       float* residuals, std::uint8_t* out, std::uint32_t key) {
    float* const residual = residuals ? residuals + piece.position : nullptr;
    float values[kPerLane];
    for (int j = 0; j < kPerLane; ++j)
        values[j] = element_of(j) < piece.length ? x[piece.offset + element_of(j)] : 0.0f;
    add_residual(values, residual, piece.length);
    add_terms<Format>(values, table, scratch, piece, 1.0f);
    write_record<Format>(out + piece.first_block * kRecordBytes<Format>, values, piece.length,
                         residual, random_bits(key, std::uint32_t(piece.position)));
}

template <class Format>
HPCAI_TILE void decode(Table table, Piece piece, const std::uint8_t* scratch, float* x,
                       long divisor) {
    float values[kPerLane];
    begin_sum(values);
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
