// The workers of a tile: one CPU lane that holds all of it, or the 32 lanes of a GPU's warp that
// share it. A tile routine is written once, against this interface. Its arrays are the lane's
// elements: on a CPU the tile itself, in memory; on a GPU kPerLane elements in registers, which
// kernels/cuda loads and stores. A warp's lanes hold zeros past the end of a short tile.
#pragma once
#include "hpcai/target.hpp"

namespace hpcai {

constexpr int kTileElements = 256;

// The codecs give each tile, which they call a block, one scale.
constexpr std::uint32_t kInfinity = 0x7f800000u;
// The inverse of a smaller scale could overflow, so its block counts as zero and stays in the
// residual.
constexpr float kSmallestScale = 0x1p-126f;

struct OneLane {
    // How many elements the lane works on in a tile of n.
    HPCAI_TILE static int held(int n) { return n; }

    HPCAI_TILE static std::uint32_t max(std::uint32_t value) { return value; }
};

}  // namespace hpcai
