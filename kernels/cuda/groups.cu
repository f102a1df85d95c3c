// The codec dynamiq. hpcai/ops/groups.py describes the fields. A payload holds the planes, each
// tile's absmax, the groups' scales and the widths, in this order. A span of 1,024 tiles shares a
// budget of bits. A warp takes a tile; blocks consist of at most 8 whole warps. The arguments begin
// with (unsigned char* payload, long n, int bits); plane_ends is the cumulative sum of the widths.
//
//   group_scales(..., const float* x, float* residual, bool feedback)
//       residual = what is encoded; writes its absmaxes and group scales
//   group_widths(..., double gain3, ..., double gain8)
//       a block of 256 threads takes a span
//   group_planes(..., const long* plane_ends, float* residual)
//       the planes of residual, which becomes their error
//   decode_groups(..., const long* plane_ends, float* out, float weight, bool add)
//       out = weight * decoded, or out += that
#include "hpcai/half.hpp"
#include "rows.hpp"
#include "scan.hpp"
#include "warp.hpp"

namespace hpcai {

constexpr int kGroups = 16;
constexpr int kPlaneWords = 8;
constexpr int kHeadBytes = 4 + kGroups + 1;
constexpr int kSpan = 1024;
constexpr int kMaxWidth = 8;
constexpr int kGains = kMaxWidth - 2;
constexpr std::uint32_t kEachByte = 0x01010101u;

HPCAI_TILE long plane_count(long tiles, int bits) {
    return tiles * (bits * kTileElements / 8 - kHeadBytes) / (4 * kPlaneWords);
}
HPCAI_TILE int largest_level(int width) { return width ? (1 << (width - 1)) - 1 : 0; }

// The fields of the payload of n elements.
struct Fields {
    std::uint32_t* planes;
    float* absmaxes;
    std::uint8_t *group_scale_bytes, *widths;
    long tiles;
    int bits;

    HPCAI_TILE Fields(const std::uint8_t* payload, long n, int bits)
        : tiles((n + kTileElements - 1) / kTileElements), bits(bits) {
        planes = reinterpret_cast<std::uint32_t*>(const_cast<std::uint8_t*>(payload));
        absmaxes = reinterpret_cast<float*>(planes + plane_count(tiles, bits) * kPlaneWords);
        group_scale_bytes = reinterpret_cast<std::uint8_t*>(absmaxes + tiles);
        widths = group_scale_bytes + tiles * kGroups;
    }

    // A lane's two groups: those of its pieces in the two halves of a tile.
    HPCAI_TILE std::uint8_t& group_scale(long number, int half) const {
        return group_scale_bytes[number * kGroups + half * 8 + Warp::lane() / 4];
    }

    // The distance between the levels of a lane's group; NaN if the tile's absmax is NaN.
    HPCAI_TILE float step(long number, int half, int width) const {
        const float unit = absmaxes[number] / float(width > 1 ? largest_level(width) : 1);
        const float distance = unit * (float(group_scale(number, half)) / 255.0f);
        return distance < kSmallestScale ? 0.0f : distance;
    }
};

// Bit k of byte j of a plane belongs to element 32 k + j. So a lane's four elements of a half have
// one bit in each byte of a word.
HPCAI_TILE unsigned word_of_lane() { return Warp::lane() % kPlaneWords; }
HPCAI_TILE unsigned bit_of_lane(int half) { return Warp::lane() / kPlaneWords + 4 * half; }

// Gains are not negative, and so are ordered like their bits.
HPCAI_TILE std::int64_t key_of(double gain) {
    std::int64_t key;
    std::memcpy(&key, &gain, 8);
    return key;
}

// As `_widths` of compress/dynamiq_codec.py, for `count` tiles from `first` on. A thread has four
// neighboring tiles.
HPCAI_TILE void choose_widths(const Fields& fields, long first, int count,
                              const double (&gains)[kGains]) {
    constexpr int kPerThread = kSpan / 256;
    std::int64_t keys[kGains][kPerThread];  // -1 past the last tile
    int widths[kPerThread];
    int used = 0;
    for (int i = 0; i < kPerThread; ++i) {
        const int at = kPerThread * int(threadIdx.x) + i;
        double squares = 0.0;
        widths[i] = at < count && fields.absmaxes[first + at] > 0.0f ? 2 : 0;
        if (widths[i]) {
            const double absmax = fields.absmaxes[first + at];
            const std::uint8_t* group_scale_bytes =
                fields.group_scale_bytes + (first + at) * kGroups;
            int sum = 0;
            for (int g = 0; g < kGroups; ++g) sum += group_scale_bytes[g] * group_scale_bytes[g];
            squares = absmax * absmax * sum;
            ++used;
        }
        for (int g = 0; g < kGains; ++g) keys[g][i] = at < count ? key_of(gains[g] * squares) : -1;
    }
    const auto at_least = [&keys](std::int64_t key) {
        int lane_value = 0;
        for (int g = 0; g < kGains; ++g)
            for (int i = 0; i < kPerThread; ++i) lane_value += keys[g][i] >= key;
        return block_reduce<Add>(lane_value);
    };
    const int unspent = int(plane_count(count, fields.bits)) - 2 * block_reduce<Add>(used);
    const int spare = unspent < kGains * count ? unspent : kGains * count;
    if (spare > 0) {
        std::int64_t threshold = 0;  // the spare-th largest key, bit by bit
        for (int bit = 62; bit >= 0; --bit) {
            const int reached = at_least(threshold | std::int64_t(1) << bit);
            if (reached >= spare) threshold |= std::int64_t(1) << bit;
            if (reached == spare) break;
        }
        int bits_for_ties = spare - at_least(threshold + 1);
#pragma unroll
        for (int g = 0; g < kGains; ++g) {
            int ties = 0;
            int all;
            for (int i = 0; i < kPerThread; ++i) ties += keys[g][i] == threshold;
            int earlier = block_exclusive_sum(ties, all);
            for (int i = 0; i < kPerThread; ++i) {
                const bool is_tie = keys[g][i] == threshold;
                if (widths[i] && (keys[g][i] > threshold || (is_tie && earlier < bits_for_ties)))
                    ++widths[i];
                earlier += is_tie;
            }
            bits_for_ties -= all;
        }
    }
    for (int i = 0; i < kPerThread; ++i)
        if (kPerThread * int(threadIdx.x) + i < count)
            fields.widths[first + kPerThread * threadIdx.x + i] = std::uint8_t(widths[i]);
}

}  // namespace hpcai

using namespace hpcai;

extern "C" __global__ void __launch_bounds__(256)
    group_scales(std::uint8_t* payload, long n, int bits, const float* x, float* residual,
                 bool feedback) {
    const Fields fields(payload, n, bits);
    each_tile(n, [&](long tile, int) {
        float local[Warp::kPerLane], error_term[Warp::kPerLane];
        std::uint32_t group_absmax_bits[2] = {0, 0};
        load_tile(local, x, tile, n);
        if (feedback) load_tile(error_term, residual, tile, n);
        for (int j = 0; j < Warp::kPerLane; ++j) {
            error_term[j] = feedback ? error_term[j] + local[j] : local[j];
            group_absmax_bits[j / 4] =
                Larger{}(group_absmax_bits[j / 4], bits_of(error_term[j]) & 0x7fffffffu);
        }
        store_tile(residual, error_term, tile, n);
        for (auto& of_group : group_absmax_bits)
            for (int other = 1; other < 4; other *= 2)
                of_group = Larger{}(of_group, __shfl_xor_sync(kFullMask, of_group, other));
        const std::uint32_t absmax_bits =
            Warp::max(Larger{}(group_absmax_bits[0], group_absmax_bits[1]));
        float absmax = float_of(absmax_bits) < kSmallestScale ? 0.0f : float_of(absmax_bits);
        if (absmax_bits >= kInfinity) absmax = float_of(0x7fc00000u);

        const long number = tile / kTileElements;
        if (Warp::lane() == 0) fields.absmaxes[number] = absmax;
        if (Warp::lane() % 4 == 0)
            for (int half = 0; half < 2; ++half) {
                // rounded up
                const float group_scale =
                    absmax > 0.0f
                        ? -std::floor(-(float_of(group_absmax_bits[half]) / absmax * 255.0f))
                        : 0.0f;
                fields.group_scale(number, half) = std::uint8_t(int(group_scale));
            }
    });
}

extern "C" __global__ void __launch_bounds__(256)
    group_widths(std::uint8_t* payload, long n, int bits, double gain3, double gain4, double gain5,
                 double gain6, double gain7, double gain8) {
    const double gains[kGains] = {gain3, gain4, gain5, gain6, gain7, gain8};
    const Fields fields(payload, n, bits);
    for (long span = blockIdx.x; span * kSpan < fields.tiles; span += gridDim.x) {
        const long left = fields.tiles - span * kSpan;
        choose_widths(fields, span * kSpan, int(left < kSpan ? left : kSpan), gains);
    }
}

extern "C" __global__ void __launch_bounds__(256)
    group_planes(std::uint8_t* payload, long n, int bits, const long* plane_ends, float* residual) {
    const Fields fields(payload, n, bits);
    each_tile(n, [&](long tile, int) {
        float error_term[Warp::kPerLane];
        load_tile(error_term, residual, tile, n);
        const long number = tile / kTileElements;
        const int width = fields.widths[number];
        const long first = plane_ends[number] - width;
        const int offset = largest_level(width);
        const float limit = float(offset);
        std::uint32_t stored[2] = {0, 0};
        for (int half = 0; half < 2; ++half) {
            const float step = fields.step(number, half, width);
            const float inverse = step > 0.0f ? 1.0f / step : 0.0f;
            for (int j = 0; j < 4; ++j) {
                float y = error_term[4 * half + j] * inverse;
                y = y > -limit ? y : -limit;  // also for NaN
                y = y < limit ? y : limit;
                const int level = int(std::nearbyint(y));
                error_term[4 * half + j] -= step * float(level);
                stored[half] |= std::uint32_t(level + offset) << 8 * j;
            }
        }
        store_tile(residual, error_term, tile, n);
        for (int p = 0; p < width; ++p) {
            std::uint32_t word = (stored[0] >> p & kEachByte) << bit_of_lane(0) |
                                 (stored[1] >> p & kEachByte) << bit_of_lane(1);
            for (int other = kPlaneWords; other < 32; other *= 2)
                word |= __shfl_xor_sync(kFullMask, word, other);
            if (Warp::lane() < kPlaneWords)
                fields.planes[(first + p) * kPlaneWords + word_of_lane()] = word;
        }
    });
}

extern "C" __global__ void __launch_bounds__(256)
    decode_groups(const std::uint8_t* payload, long n, int bits, const long* plane_ends, float* out,
                  float weight, bool add) {
    const Fields fields(payload, n, bits);
    each_tile(n, [&](long tile, int) {
        const long number = tile / kTileElements;
        // The limits keep a damaged payload's reads within its planes.
        const int width = fields.widths[number] < kMaxWidth ? fields.widths[number] : kMaxWidth;
        const long first = plane_ends[number] - width;
        const long room = plane_count(fields.tiles, bits) - first;
        std::uint32_t stored[2] = {0, 0};  // level + offset, a byte for each element
        for (int p = 0; p < kMaxWidth; ++p) {
            const long at = (first + p) * kPlaneWords + word_of_lane();
            const std::uint32_t word = p < width && p < room ? fields.planes[at] : 0;
            for (int half = 0; half < 2; ++half)
                stored[half] |= (word >> bit_of_lane(half) & kEachByte) << p;
        }
        const float steps[2] = {fields.step(number, 0, width), fields.step(number, 1, width)};
        float local[Warp::kPerLane];
        if (add) load_tile(local, out, tile, n);
        for (int j = 0; j < Warp::kPerLane; ++j) {
            const int level = int(stored[j / 4] >> 8 * (j % 4) & 255) - largest_level(width);
            const float term = weight * (steps[j / 4] * float(level));
            local[j] = add ? local[j] + term : term;
        }
        store_tile(out, local, tile, n);
    });
}
