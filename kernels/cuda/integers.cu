// Sums of integers; hpcai/integers.hpp has their arithmetic. LANE is u8 or u16. Lanes are added as i32 (fold_pair_i32 of collectives.cu).
//
//   block_tops(float* tops, const float* x, float* memory, long n)                 memory += x; the largest magnitude of each 256
//   encode_LANE(LANE* lanes, const float* scales, float* memory, long n, int limit)
//   decode_LANE(float* out, const LANE* lanes, const float* scales, long n, int offset, float factor)
//   add_fixed(long* sums, const float* x, long n, double per_unit), from_fixed(float* out, const long* sums, long n, double unit)
#include "hpcai/integers.hpp"
#include "warp.hpp"

using namespace hpcai;

extern "C" __global__ void block_tops(float* tops, const float* x, float* memory, long n) {
    each_tile(n, [&](long tile, int count) {
        float own[Warp::kPerLane], kept[Warp::kPerLane];
        load_tile(own, x, tile, n);
        load_tile(kept, memory, tile, n);
        const float top = block_top(Warp{}, own, kept, count);
        store_tile(memory, kept, tile, n);
        if (Warp::lane() == 0) tops[tile / kTileElements] = top;
    });
}

#define LANES(NAME, LANE)                                                                                                         \
    extern "C" __global__ void encode_##NAME(LANE* lanes, const float* scales, float* memory, long n, int limit) {               \
        each_tile(n, [&](long tile, int count) {                                                                                 \
            float kept[Warp::kPerLane];                                                                                          \
            LANE own[Warp::kPerLane];                                                                                            \
            load_tile(kept, memory, tile, n);                                                                                    \
            encode_lanes_block(Warp{}, own, kept, count, scales[tile / kTileElements], limit);                                   \
            store_tile(memory, kept, tile, n);                                                                                   \
            store_tile(lanes, own, tile, n);                                                                                     \
        });                                                                                                                      \
    }                                                                                                                            \
    extern "C" __global__ void decode_##NAME(float* out, const LANE* lanes, const float* scales, long n, int offset, float factor) { \
        each_tile(n, [&](long tile, int count) {                                                                                 \
            float own[Warp::kPerLane];                                                                                           \
            LANE sums[Warp::kPerLane];                                                                                           \
            load_tile(sums, lanes, tile, n);                                                                                     \
            decode_lanes_block(Warp{}, own, sums, count, scales[tile / kTileElements], offset, factor);                          \
            store_tile(out, own, tile, n);                                                                                       \
        });                                                                                                                      \
    }
LANES(u8, std::uint8_t)
LANES(u16, std::uint16_t)

extern "C" __global__ void add_fixed(std::int64_t* sums, const float* x, long n, double per_unit) {
    each_piece<4>(n, [per_unit](std::int64_t* to, const float* from) { hpcai::add_fixed(to, from, 4, per_unit); }, updates(sums), reads(x));
}

extern "C" __global__ void from_fixed(float* out, const std::int64_t* sums, long n, double unit) {
    each_piece<4>(n, [unit](float* to, const std::int64_t* from) { hpcai::from_fixed(to, from, 4, unit); }, writes(out), reads(sums));
}
