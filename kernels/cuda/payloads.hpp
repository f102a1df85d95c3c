// Payloads in the rows that a collective sends. A warp takes a tile; blocks consist of at most 8
// whole warps. Rows begin at multiples of 8 bytes. An array of n elements is cut into one chunk for
// each row, at whole tiles, as by `owned_chunk` of reduce/combine.py.
//
//   encode_rows_CODEC(unsigned char* rows, long count, long row_bytes, const float* x,
//                     float* residual, long n, bool feedback, float scale)
//       row r = the payload of chunk r of scale x, plus scale residual with `feedback`; residual =
//       what that leaves out, / scale
//   decode_rows_CODEC(const unsigned char* rows, long count, long row_bytes, float* out, long n,
//                     int bits)
//       chunk r = row r, decoded
//   average_rows_CODEC(..., float weight)
//       out = weight row 0 + weight row 1 + ..., in this order; each row encodes n elements
//
// A Coder reads one tile of a payload: `Coded fetch(row, tile, n)` loads it, and
// `add(local, coded, weight)` decodes it. `bits` is its argument, if it has one.
#pragma once
#include "warp.hpp"

namespace hpcai {

constexpr int kPayloadWarps = 8;

HPCAI_TILE long tile_count(long n) { return (n + kTileElements - 1) / kTileElements; }

struct Chunk {
    long row, begin, n;
};

HPCAI_TILE Chunk chunk_of_row(long row, long n, long rows) {
    const long tiles = tile_count(n);
    const long begin = tiles * row / rows * kTileElements;
    const long end = tiles * (row + 1) / rows * kTileElements;
    return {row, begin, (end < n ? end : n) - begin};
}

// The chunk of the tile that begins at element `tile`.
HPCAI_TILE Chunk chunk_of_tile(long tile, long n, long rows) {
    return chunk_of_row(((tile / kTileElements + 1) * rows - 1) / tile_count(n), n, rows);
}

// What is encoded, and where the error goes.
struct Source {
    const float* x;
    float* residual;
    long n;
    bool feedback;
    float scale;

    // The two terms of a tile. Without feedback `error_term` is -0, which changes no bit of a sum.
    HPCAI_TILE void get(float* local, float* error_term, long tile) const {
        load_tile(local, x, tile, n);
        if (feedback) load_tile(error_term, residual, tile, n);
        for (int j = 0; j < Warp::kPerLane; ++j) {
            local[j] *= scale;
            error_term[j] = feedback ? error_term[j] * scale : -0.0f;
        }
    }
};

HPCAI_TILE void store_residual(float* residual, float* error_term, long tile, long n, float scale) {
    if (scale != 1.0f)
        for (int j = 0; j < Warp::kPerLane; ++j) error_term[j] /= scale;
    store_tile(residual, error_term, tile, n);
}

HPCAI_TILE void start_sum(float* local) {
    for (int j = 0; j < Warp::kPerLane; ++j) local[j] = -0.0f;
}

template <class Coder>
HPCAI_TILE void decode_rows(Coder coder, const std::uint8_t* rows, long count, long row_bytes,
                            float* out, long n) {
    each_tile(n, [&](long tile, int) {
        const Chunk chunk = chunk_of_tile(tile, n, count);
        float local[Warp::kPerLane];
        start_sum(local);
        coder.add(local, coder.fetch(rows + chunk.row * row_bytes, tile - chunk.begin, chunk.n),
                  1.0f);
        store_tile(out, local, tile, n);
    });
}

// With many ranks a chunk has few tiles, and latency decides: so several rows are loaded before the
// first is added.
template <class Coder>
HPCAI_TILE void average_rows(Coder coder, const std::uint8_t* rows, long count, long row_bytes,
                             float* out, long n, float weight) {
    constexpr int kAhead = 4;
    each_tile(n, [&](long tile, int) {
        float local[Warp::kPerLane];
        start_sum(local);
        for (long first = 0; first < count; first += kAhead) {
            typename Coder::Coded coded[kAhead];
#pragma unroll
            for (int i = 0; i < kAhead; ++i)
                if (first + i < count)
                    coded[i] = coder.fetch(rows + (first + i) * row_bytes, tile, n);
#pragma unroll
            for (int i = 0; i < kAhead; ++i)
                if (first + i < count) coder.add(local, coded[i], weight);
        }
        store_tile(out, local, tile, n);
    });
}

}  // namespace hpcai

#define HPCAI_READ_ROWS(NAME, CODER)                                                          \
    extern "C" __global__ void __launch_bounds__(32 * kPayloadWarps) decode_rows_##NAME(      \
        const std::uint8_t* rows, long count, long row_bytes, float* out, long n, int bits) { \
        decode_rows(CODER, rows, count, row_bytes, out, n);                                   \
    }                                                                                         \
    extern "C" __global__ void __launch_bounds__(32 * kPayloadWarps)                          \
        average_rows_##NAME(const std::uint8_t* rows, long count, long row_bytes, float* out, \
                            long n, int bits, float weight) {                                 \
        average_rows(CODER, rows, count, row_bytes, out, n, weight);                          \
    }
