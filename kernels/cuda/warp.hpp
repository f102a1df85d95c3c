// A warp on a tile of 256 elements: lane l holds elements 4 l to 4 l + 3 of each half, so that a
// warp's loads and stores of 16 bytes a lane are one stretch of memory.
#pragma once
#include "hpcai/context.hpp"
#include "pieces.hpp"

namespace hpcai {

constexpr unsigned kFullMask = 0xffffffffu;

struct Warp {
    static constexpr int kPerLane = 8;
    static constexpr int kPiece = 4;
    static constexpr int kHalf = kTileElements / 2;

    HPCAI_TILE static unsigned lane() { return threadIdx.x % 32; }
    HPCAI_TILE static int held(int) { return kPerLane; }
    HPCAI_TILE static std::uint32_t place(int j) {
        return std::uint32_t(j / kPiece * kHalf + j % kPiece) + kPiece * lane();
    }

    // The maximum over the warp, in every lane. GPUs before sm_80 (V100, T4) have no instruction
    // for it and use shuffles.
    HPCAI_TILE static std::uint32_t max(std::uint32_t lane_value) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ < 800
        for (int distance = 16; distance; distance /= 2) {
            const std::uint32_t theirs = __shfl_xor_sync(kFullMask, lane_value, distance);
            lane_value = theirs > lane_value ? theirs : lane_value;
        }
        return lane_value;
#else
        return __reduce_max_sync(kFullMask, lane_value);
#endif
    }
};

// A lane's elements of the tile that begins at `tile`.
template <class T>
HPCAI_TILE void load_tile(T* local, const T* x, long tile, long n) {
    const bool aligned = phase<Warp::kPiece>(x) == 0;
    for (int j = 0; j < Warp::kPerLane; j += Warp::kPiece)
        load<Warp::kPiece>(local + j, x, tile + Warp::place(j), n, aligned);
}
template <class T>
HPCAI_TILE void store_tile(T* x, const T* local, long tile, long n) {
    const bool aligned = phase<Warp::kPiece>(x) == 0;
    for (int j = 0; j < Warp::kPerLane; j += Warp::kPiece)
        store<Warp::kPiece>(x, local + j, tile + Warp::place(j), n, aligned);
}

// work(first element, elements) for each tile of n elements, a warp a tile.
template <class Work>
HPCAI_TILE void each_tile(long n, Work work) {
    const long warps = long(gridDim.x) * blockDim.x / 32;
    for (long tile = (long(blockIdx.x) * blockDim.x + threadIdx.x) / 32 * kTileElements; tile < n;
         tile += warps * kTileElements)
        work(tile, int(n - tile < kTileElements ? n - tile : kTileElements));
}

}  // namespace hpcai
