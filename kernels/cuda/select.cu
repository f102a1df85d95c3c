// Exact top-k selection by magnitude, and gathers and scatters by index. Blocks have 256 threads; n
// is below 2**32.
//
// Magnitudes are ordered like their bits. Three histograms, of 11, 11 and 9 bits, find the k-th
// largest; each counts the elements that have the bits found so far. Then each tile of 4,096
// elements counts its elements above and equal to that value. After a prefix sum over the tiles,
// they write their elements in order; ties go to the first. NaN counts as infinite. The block that
// finishes last does the work that needs all blocks, so no block waits, and integer sums are the
// same in any order.
//
//   find_largest(Search* search, const float* x, float* memory, long n, long k, int level)
//       For the levels 0, 1 and 2 in turn. `search` begins as zeros. If `memory` is not null, level
//       0 adds x to it, and that sum is searched.
//   count_chosen(Search* search, const float* x, unsigned long* tiles, long n)
//       tiles: one for each 4,096
//   write_chosen(const Search* search, const float* x, const unsigned long* tiles, long n,
//                unsigned* index, float* value)
//       In these two, x is the memory if there is one.
//   scatter_add(float* out, long n, const unsigned* index, const float* value, long count,
//               float weight)
//   scatter_zero(float* out, long n, const unsigned* index, long count)
//
// Of x as rows of `width` elements, by their numbers:
//   gather_rows(float* rows, const float* x, long n, const unsigned* index, long count, long width)
//       zeros past the end of x
//   scatter_add_rows(float* x, long n, const float* rows, const unsigned* index, long count,
//                    long width, float weight)
//   scatter_zero_rows(float* x, long n, const unsigned* index, long count, long width)
#include "hpcai/half.hpp"
#include "rows.hpp"
#include "scan.hpp"

namespace hpcai {

constexpr int kBins = 2048;
constexpr int kCopies = 4;
constexpr std::uint32_t kLargestKey = 0x7f800000u;

struct Search {
    unsigned bins[3][kBins];
    unsigned ended[4];   // blocks, of each level and of count_chosen
    unsigned threshold;  // bits of the k-th largest magnitude, as far as they are found
    unsigned need;       // how many elements with these bits belong to the k largest
};

HPCAI_TILE std::uint32_t key_of(float x) {
    const std::uint32_t magnitude = bits_of(x) & 0x7fffffffu;
    return magnitude < kLargestKey ? magnitude : kLargestKey;
}
HPCAI_TILE int shift_of(int level) { return level == 0 ? 20 : level == 1 ? 9 : 0; }

// Whether this block is the last to arrive here. Volatile reads show it the other blocks' earlier
// writes.
HPCAI_TILE bool is_last_block(unsigned* ended) {
    __shared__ bool last;
    __threadfence();
    __syncthreads();
    if (threadIdx.x == 0) last = atomicAdd(ended, 1u) == gridDim.x - 1;
    __syncthreads();
    __threadfence();
    return last;
}

// One warp finds the bin in which the need-th largest is. A lane has 64 bins, the first lane the
// highest.
HPCAI_TILE void narrow_down(Search* search, int level, unsigned need) {
    const volatile unsigned* bins = search->bins[level];
    const int first = kBins - 1 - int(threadIdx.x) * (kBins / 32);
    unsigned lane_value = 0;
    unsigned all;
    for (int j = 0; j < kBins / 32; ++j) lane_value += bins[first - j];
    unsigned before = warp_exclusive_sum(lane_value, all);
    if (before >= need || before + lane_value < need) return;
    int bin = first;
    for (; before + bins[bin] < need; --bin) before += bins[bin];
    search->threshold |= unsigned(bin) << shift_of(level);
    search->need = need - before;
}

constexpr int kWarpElements = 512;
constexpr int kTileSize = 8 * kWarpElements;
constexpr int kParts = kWarpElements / 128;

// A lane's part of a tile, in order: piece p holds the elements from 128 p + 4 lane on of its
// warp's part. A count has the elements above the threshold in its low 16 bits, and those equal to
// it in its high 16 bits.
struct Tile {
    float x[kParts][4];
    unsigned counts[kParts];
    long begin;
    HPCAI_TILE Tile(const float* from, long n, long tile, std::uint32_t threshold)
        : begin(tile * kTileSize + threadIdx.x / 32 * kWarpElements + threadIdx.x % 32 * 4) {
        const bool aligned = phase<4>(from) == 0;
        for (int p = 0; p < kParts; ++p) {
            load<4>(x[p], from, begin + 128 * p, n, aligned);
            counts[p] = 0;
            for (int j = 0; j < 4; ++j) {
                if (begin + 128 * p + j >= n) continue;
                const std::uint32_t key = key_of(x[p][j]);
                counts[p] += (key > threshold) + ((key == threshold) << 16);
            }
        }
    }
};

}  // namespace hpcai

using namespace hpcai;

extern "C" __global__ void __launch_bounds__(256)
    find_largest(Search* search, const float* x, float* memory, long n, long k, int level) {
    // copies, since many elements have the same exponent
    __shared__ unsigned bins[kBins * kCopies];
    const int shift = shift_of(level);
    const unsigned known = level ? ~0u << shift_of(level - 1) : 0u;
    const unsigned threshold = search->threshold;
    const unsigned need = level ? search->need : unsigned(k);
    for (int i = threadIdx.x; i < kBins * kCopies; i += blockDim.x) bins[i] = 0;
    __syncthreads();
    const auto count = [&](long at, const float* local) {
        for (int j = 0; j < 4; ++j) {
            const std::uint32_t key = key_of(local[j]);
            if (at + j < n && (key & known) == threshold)
                atomicAdd(&bins[(key >> shift) % kBins * kCopies + threadIdx.x % kCopies], 1u);
        }
    };
    const bool adds = memory && level == 0;
    const bool reads_x = adds || !memory;
    const bool aligned = (!reads_x || phase<4>(x) == 0) && (!memory || phase<4>(memory) == 0);
    for (long at = (long(blockIdx.x) * blockDim.x + threadIdx.x) * 4; at < n;
         at += long(gridDim.x) * blockDim.x * 4) {
        float local[4], error_term[4];
        load<4>(local, reads_x ? x : memory, at, n, aligned);
        if (adds) {
            load<4>(error_term, memory, at, n, aligned);
            for (int j = 0; j < 4; ++j) local[j] = error_term[j] + local[j];
            store<4>(memory, local, at, n, aligned);
        }
        count(at, local);
    }
    __syncthreads();
    for (int bin = threadIdx.x; bin < kBins; bin += blockDim.x) {
        unsigned all = 0;
        for (int copy = 0; copy < kCopies; ++copy) all += bins[bin * kCopies + copy];
        if (all) atomicAdd(&search->bins[level][bin], all);
    }
    if (is_last_block(&search->ended[level]) && threadIdx.x < 32) narrow_down(search, level, need);
}

extern "C" __global__ void __launch_bounds__(256)
    count_chosen(Search* search, const float* x, std::uint64_t* tiles, long n) {
    const long all = (n + kTileSize - 1) / kTileSize;
    for (long tile = blockIdx.x; tile < all; tile += gridDim.x) {
        const Tile local(x, n, tile, search->threshold);
        unsigned sum = 0;
        for (int p = 0; p < kParts; ++p) sum += local.counts[p];
        sum = block_reduce<Add>(sum);
        if (threadIdx.x == 0) tiles[tile] = std::uint64_t(sum >> 16) << 32 | (sum & 0xffffu);
    }
    if (!is_last_block(&search->ended[3])) return;
    const long each = (all + blockDim.x - 1) / blockDim.x;
    const long begin = threadIdx.x * each;
    const long end = begin + each < all ? begin + each : all;
    volatile std::uint64_t* counts = tiles;
    std::uint64_t lane_value = 0;
    std::uint64_t sum;
    for (long tile = begin; tile < end; ++tile) lane_value += counts[tile];
    std::uint64_t before = block_exclusive_sum(lane_value, sum);
    for (long tile = begin; tile < end; ++tile) {
        const std::uint64_t here = counts[tile];
        counts[tile] = before;
        before += here;
    }
}

extern "C" __global__ void __launch_bounds__(256)
    write_chosen(const Search* search, const float* x, const std::uint64_t* tiles, long n,
                 unsigned* index, float* value) {
    const std::uint32_t threshold = search->threshold;
    const std::uint32_t need = search->need;
    for (long tile = blockIdx.x; tile * kTileSize < n; tile += gridDim.x) {
        const Tile local(x, n, tile, threshold);
        unsigned of_warp = 0;
        unsigned before[kParts];
        unsigned all;
        for (int p = 0; p < kParts; ++p) {
            before[p] = of_warp + warp_exclusive_sum(local.counts[p], all);
            of_warp += all;
        }
        const unsigned warps = block_exclusive_sum(threadIdx.x % 32 == 0 ? of_warp : 0u, all);
        const unsigned earlier = __shfl_sync(0xffffffffu, warps, 0);
        for (int p = 0; p < kParts; ++p) {
            std::uint32_t above = std::uint32_t(tiles[tile]) + ((earlier + before[p]) & 0xffffu);
            std::uint32_t equal = std::uint32_t(tiles[tile] >> 32) + ((earlier + before[p]) >> 16);
            for (int j = 0; j < 4; ++j) {
                const long at = local.begin + 128 * p + j;
                const std::uint32_t key = key_of(local.x[p][j]);
                if (at >= n || key < threshold) continue;
                if (key > threshold || equal < need) {
                    const std::uint32_t to = above + (equal < need ? equal : need);
                    index[to] = unsigned(at);
                    value[to] = local.x[p][j];
                }
                above += key > threshold;
                equal += key == threshold;
            }
        }
    }
}

extern "C" __global__ void scatter_add(float* out, long n, const unsigned* index,
                                       const float* value, long count, float weight) {
    for (long i = long(blockIdx.x) * blockDim.x + threadIdx.x; i < count;
         i += long(gridDim.x) * blockDim.x)
        if (index[i] < n) out[index[i]] += weight * value[i];
}

extern "C" __global__ void scatter_zero(float* out, long n, const unsigned* index, long count) {
    for (long i = long(blockIdx.x) * blockDim.x + threadIdx.x; i < count;
         i += long(gridDim.x) * blockDim.x)
        if (index[i] < n) out[index[i]] = 0.0f;
}

namespace hpcai {

// work(element of the rows, element of x) for all elements of the rows; the latter may be past the
// end of x.
template <class Work>
HPCAI_TILE void each_of_rows(const unsigned* index, long count, long width, Work work) {
    for (long i = long(blockIdx.x) * blockDim.x + threadIdx.x; i < count * width;
         i += long(gridDim.x) * blockDim.x)
        work(i, long(index[i / width]) * width + i % width);
}

}  // namespace hpcai

extern "C" __global__ void gather_rows(float* rows, const float* x, long n, const unsigned* index,
                                       long count, long width) {
    each_of_rows(index, count, width, [=](long i, long at) { rows[i] = at < n ? x[at] : 0.0f; });
}

extern "C" __global__ void scatter_add_rows(float* x, long n, const float* rows,
                                            const unsigned* index, long count, long width,
                                            float weight) {
    each_of_rows(index, count, width, [=](long i, long at) {
        if (at < n) x[at] += weight * rows[i];
    });
}

extern "C" __global__ void scatter_zero_rows(float* x, long n, const unsigned* index, long count,
                                             long width) {
    each_of_rows(index, count, width, [=](long, long at) {
        if (at < n) x[at] = 0.0f;
    });
}
