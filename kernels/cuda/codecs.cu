// Codecs with a scale for each block of 256 elements; hpcai/blocks.hpp has their arithmetic. A warp
// takes a block. Threads of a block must be a multiple of 32 and at most 256. FORM is int8, int4,
// fp8 or sign.
//
//   encode_FORM(const float* x, float* memory, long n, float* scales, unsigned char* packed,
//               bool stochastic, unsigned key, unsigned* bad)
//       scales and levels of x, or of x + memory, which then keeps the difference; memory may be
//       null. `non_finite_blocks`, which may be null too, grows by the number of blocks with values
//       that are not finite.
//   decode_FORM(float* out, long n, const float* scales, const unsigned char* packed, float weight)
//       out = weight * decoded
//   add_FORM(...)
//       out += weight * decoded
#include "hpcai/blocks.hpp"
#include "hpcai/fold.hpp"
#include "warp.hpp"

namespace hpcai {

constexpr int kWarps = 8;

// A lane's levels are in pieces of a few bytes; a lane's signs are half a byte, and 8 lanes combine
// them.
template <class Format>
HPCAI_TILE void store_levels(std::uint8_t* packed, const std::uint8_t* local, long tile, long n) {
    constexpr int kBytes = Warp::kPiece * Format::kBits / 8;
    const long bytes = (n * Format::kBits + 7) / 8;
    const long begin = tile * Format::kBits / 8;
    const unsigned lane = Warp::lane();
    if constexpr (kBytes > 0) {
        const bool aligned = phase<kBytes>(packed) == 0;
        for (int j = 0; j < 2; ++j)
            store<kBytes>(packed, local + j * kBytes,
                          begin + Warp::place(j * Warp::kPiece) * Format::kBits / 8, bytes,
                          aligned);
    } else {
        const unsigned shift = 4 * (lane % 8);
        std::uint32_t word[2] = {std::uint32_t(*local & 15) << shift, std::uint32_t(*local >> 4)
                                                                          << shift};
        for (int other = 1; other < 8; other *= 2)
            for (auto& half : word) half |= __shfl_xor_sync(kFullMask, half, other);
        const long at = begin + lane % 8 / 4 * 16 + lane / 8 * 4 + lane % 4;
        if (at < bytes)
            packed[at] = std::uint8_t((lane % 8 < 4 ? word[0] : word[1]) >> 8 * (lane % 4));
    }
}

template <class Format>
HPCAI_TILE void load_levels(std::uint8_t* local, const std::uint8_t* packed, long tile, long n) {
    constexpr int kBytes = Warp::kPiece * Format::kBits / 8;
    const long bytes = (n * Format::kBits + 7) / 8;
    const long begin = tile * Format::kBits / 8;
    const unsigned lane = Warp::lane();
    if constexpr (kBytes > 0) {
        const bool aligned = phase<kBytes>(packed) == 0;
        for (int j = 0; j < 2; ++j)
            load<kBytes>(local + j * kBytes, packed,
                         begin + Warp::place(j * Warp::kPiece) * Format::kBits / 8, bytes, aligned);
    } else {
        const long low = begin + lane / 2;
        const long high = low + 16;
        const unsigned shift = lane % 2 * 4;
        const int low_signs = low < bytes ? packed[low] >> shift & 15 : 0;
        const int high_signs = high < bytes ? packed[high] >> shift & 15 : 0;
        *local = std::uint8_t(low_signs | high_signs << 4);
    }
}

template <class Format, bool kKeeps>
HPCAI_TILE void encode(float* shared, const float* x, float* memory, long n, float* scales,
                       std::uint8_t* packed, Rounding rounding, unsigned* non_finite_blocks) {
    each_tile(n, [&](long tile, int count) {
        float local[Warp::kPerLane], error_term[Warp::kPerLane], scale;
        std::uint8_t levels[Warp::kPerLane];
        load_tile(local, x, tile, n);
        if constexpr (kKeeps) load_tile(error_term, memory, tile, n);
        const bool finite =
            encode_block<Format>(Warp{shared}, local, kKeeps ? error_term : nullptr, count, &scale,
                                 levels, rounding, std::uint32_t(tile));
        if constexpr (kKeeps) store_tile(memory, error_term, tile, n);
        store_levels<Format>(packed, levels, tile, n);
        if (Warp::lane() == 0) {
            scales[tile / kTileElements] = scale;
            if (!finite && non_finite_blocks) atomicAdd(non_finite_blocks, 1u);
        }
    });
}

template <class Format, bool kAdd>
HPCAI_TILE void decode(float* out, long n, const float* scales, const std::uint8_t* packed,
                       float weight) {
    each_tile(n, [&](long tile, int count) {
        float local[Warp::kPerLane];
        std::uint8_t levels[Warp::kPerLane];
        load_levels<Format>(levels, packed, tile, n);
        if constexpr (kAdd) load_tile(local, out, tile, n);
        decode_block<Format, kAdd>(Warp{nullptr}, local, count, scales[tile / kTileElements],
                                   levels, weight);
        store_tile(out, local, tile, n);
    });
}

}  // namespace hpcai

using namespace hpcai;

#define CODEC(NAME, FORM)                                                                         \
    extern "C" __global__ void __launch_bounds__(32 * kWarps)                                     \
        encode_##NAME(const float* x, float* memory, long n, float* scales, std::uint8_t* packed, \
                      bool stochastic, unsigned key, unsigned* non_finite_blocks) {               \
        __shared__ float shared[FORM::kBits == 1 ? kWarps * kTileElements : 1];                   \
        float* const local = shared + (FORM::kBits == 1 ? threadIdx.x / 32 * kTileElements : 0);  \
        if (memory)                                                                               \
            encode<FORM, true>(local, x, memory, n, scales, packed, {stochastic, key},            \
                               non_finite_blocks);                                                \
        else                                                                                      \
            encode<FORM, false>(local, x, memory, n, scales, packed, {stochastic, key},           \
                                non_finite_blocks);                                               \
    }                                                                                             \
    extern "C" __global__ void __launch_bounds__(32 * kWarps) decode_##NAME(                      \
        float* out, long n, const float* scales, const std::uint8_t* packed, float weight) {      \
        decode<FORM, false>(out, n, scales, packed, weight);                                      \
    }                                                                                             \
    extern "C" __global__ void __launch_bounds__(32 * kWarps) add_##NAME(                         \
        float* out, long n, const float* scales, const std::uint8_t* packed, float weight) {      \
        decode<FORM, true>(out, n, scales, packed, weight);                                       \
    }
CODEC(int8, Int8)
CODEC(int4, Int4)
CODEC(fp8, Fp8)
CODEC(sign, Sign)
