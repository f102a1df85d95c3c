// Sums of integers; hpcai/integers.hpp has their arithmetic. LANE is u8 or u16. Lanes are added as
// i32 (fold_pair_i32 of collectives.cu).
//
//   block_tops(float* tops, const float* x, float* memory, long n)
//       memory += x; the largest magnitude of each 256
//   encode_LANE(LANE* lanes, const float* scales, float* memory, long n, int limit)
//   decode_LANE(float* out, const LANE* lanes, const float* scales, long n, int offset,
//               float factor)
//   add_fixed(long* sums, const float* x, long n, double per_unit)
//   from_fixed(float* out, const long* sums, long n, double unit)
//   scales_of_tops(float* tops, long n, float limit)
//       tops /= limit; 0 where that is below the smallest scale
//
// A fixed-point mean whose unit the host never sees; `bits` bits lie between the unit and the power
// of two above *largest:
//   raise_largest(double* largest, const float* x, long n)
//       *largest, at least 0, rises to the largest magnitude of x; NaN wins
//   to_fixed_below(long* sums, const float* x, long n, const double* largest, int bits)
//   mean_of_fixed(float* out, const long* sums, long n, const double* largest, int bits,
//                 float ranks)
//       NaN unless *largest is finite
#include "hpcai/integers.hpp"
#include "warp.hpp"

using namespace hpcai;

extern "C" __global__ void block_tops(float* absmaxes, const float* x, float* memory, long n) {
    each_tile(n, [&](long tile, int count) {
        float local[Warp::kPerLane], error_term[Warp::kPerLane];
        load_tile(local, x, tile, n);
        load_tile(error_term, memory, tile, n);
        const float absmax = block_absmax(Warp{}, local, error_term, count);
        store_tile(memory, error_term, tile, n);
        if (Warp::lane() == 0) absmaxes[tile / kTileElements] = absmax;
    });
}

#define LANES(NAME, LANE)                                                                        \
    extern "C" __global__ void encode_##NAME(LANE* lanes, const float* scales, float* memory,    \
                                             long n, int limit) {                                \
        each_tile(n, [&](long tile, int count) {                                                 \
            float error_term[Warp::kPerLane];                                                    \
            LANE local[Warp::kPerLane];                                                          \
            load_tile(error_term, memory, tile, n);                                              \
            encode_lanes_block(Warp{}, local, error_term, count, scales[tile / kTileElements],   \
                               limit);                                                           \
            store_tile(memory, error_term, tile, n);                                             \
            store_tile(lanes, local, tile, n);                                                   \
        });                                                                                      \
    }                                                                                            \
    extern "C" __global__ void decode_##NAME(float* out, const LANE* lanes, const float* scales, \
                                             long n, int offset, float factor) {                 \
        each_tile(n, [&](long tile, int count) {                                                 \
            float local[Warp::kPerLane];                                                         \
            LANE sums[Warp::kPerLane];                                                           \
            load_tile(sums, lanes, tile, n);                                                     \
            decode_lanes_block(Warp{}, local, sums, count, scales[tile / kTileElements], offset, \
                               factor);                                                          \
            store_tile(out, local, tile, n);                                                     \
        });                                                                                      \
    }
LANES(u8, std::uint8_t)
LANES(u16, std::uint16_t)

extern "C" __global__ void add_fixed(std::int64_t* sums, const float* x, long n, double per_unit) {
    each_piece<4>(
        n,
        [per_unit](std::int64_t* to, const float* from) {
            hpcai::add_fixed(to, from, 4, per_unit);
        },
        updates(sums), reads(x));
}

extern "C" __global__ void from_fixed(float* out, const std::int64_t* sums, long n, double unit) {
    each_piece<4>(
        n, [unit](float* to, const std::int64_t* from) { hpcai::from_fixed(to, from, 4, unit); },
        writes(out), reads(sums));
}

extern "C" __global__ void scales_of_tops(float* absmaxes, long n, float limit) {
    const auto scale = [limit](float* local) {
        const float quotient = *local / limit;
        *local = quotient < kSmallestScale ? 0.0f : quotient;
    };
    each_piece<1>(n, scale, updates(absmaxes));
}

namespace hpcai {

HPCAI_TILE unsigned long long bits_of_double(double value) {
    unsigned long long bits;
    std::memcpy(&bits, &value, 8);
    return bits;
}

HPCAI_TILE double power_of_two(int exponent) {
    const std::uint64_t bits = std::uint64_t(exponent + 1023) << 52;
    double value;
    std::memcpy(&value, &bits, 8);
    return value;
}

// The least e with largest < 2^e, as `exponent_of` of reducers/reproducible.py; above 128 if it is
// not finite.
HPCAI_TILE int exponent_above(double largest) {
    return largest == 0.0 ? -149 : int(bits_of_double(largest) >> 52 & 0x7ff) - 1022;
}

}  // namespace hpcai

// Magnitudes are ordered like their bits, with NaN last, and a maximum is the same in any order.
extern "C" __global__ void raise_largest(double* largest, const float* x, long n) {
    std::uint32_t absmax = 0;
    const auto raise = [&absmax](const float* local) {
        for (int j = 0; j < 4; ++j) {
            const std::uint32_t magnitude = bits_of(local[j]) & 0x7fffffffu;
            absmax = magnitude > absmax ? magnitude : absmax;
        }
    };
    each_piece<4>(n, raise, reads(x));
    absmax = Warp::max(absmax);
    if (Warp::lane() == 0)
        atomicMax(reinterpret_cast<unsigned long long*>(largest),
                  bits_of_double(double(float_of(absmax))));
}

extern "C" __global__ void to_fixed_below(std::int64_t* sums, const float* x, long n,
                                          const double* largest, int bits) {
    const int exponent = exponent_above(*largest);
    const auto convert = [=](std::int64_t* to, const float* from) {
        for (int j = 0; j < 4; ++j) to[j] = 0;
        if (exponent <= 128) hpcai::add_fixed(to, from, 4, power_of_two(bits - exponent));
    };
    each_piece<4>(n, convert, writes(sums), reads(x));
}

extern "C" __global__ void mean_of_fixed(float* out, const std::int64_t* sums, long n,
                                         const double* largest, int bits, float ranks) {
    const int exponent = exponent_above(*largest);
    const auto convert = [=](float* to, const std::int64_t* from) {
        hpcai::from_fixed(to, from, 4, power_of_two(exponent - bits));
        for (int j = 0; j < 4; ++j) to[j] = exponent <= 128 ? to[j] / ranks : float_of(0x7fc00000u);
    };
    each_piece<4>(n, convert, writes(out), reads(sums));
}
