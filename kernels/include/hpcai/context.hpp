// The workers of a tile: one CPU lane that holds all of it, or the 32 lanes of a GPU's warp that
// share it. A tile routine is written once, against this interface. Its arrays are the lane's
// elements: on a CPU the tile itself, in memory; on a GPU kPerLane elements in registers, which
// kernels/cuda loads and stores. A warp's lanes hold zeros past the end of a short tile.
#pragma once
#include "hpcai/target.hpp"

namespace hpcai {

constexpr int kTileElements = 256;

struct OneLane {
    static constexpr int kPerLane = kTileElements;

    // How many elements the lane works on in a tile of n, and where in the tile the j-th of them
    // is.
    HPCAI_TILE static int held(int n) { return n; }
    HPCAI_TILE static std::uint32_t place(int j) { return std::uint32_t(j); }

    HPCAI_TILE static std::uint32_t max(std::uint32_t value) { return value; }

    // The sum of `term` over the tile's elements, in sixteen parts, so that its order is the same
    // for any vectors and lanes.
    template <class Term>
    HPCAI_TILE static float sum(const float* x, int n, Term term) {
        float part[16] = {};
        for (int j = 0; j + 16 <= n; j += 16)
            for (int k = 0; k < 16; ++k) part[k] += term(x[j + k]);
        for (int k = 0; k < n % 16; ++k) part[k] += term(x[n - n % 16 + k]);
        for (int half = 8; half; half /= 2)
            for (int k = 0; k < half; ++k) part[k] += part[k + half];
        return part[0];
    }
};

}  // namespace hpcai
