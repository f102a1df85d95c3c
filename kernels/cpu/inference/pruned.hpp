// Products with a matrix that is mostly zero, for few rows. A strip of 8 columns takes a step for
// each window of 8 inputs in which it has weights. A permutation in a register gives each column
// one of the 8 inputs, since a gather from memory loads them one by one.
#pragma once
#include "../layers/layers_table.hpp"
#include "../layers/vector.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

typedef float Strip __attribute__((vector_size(32)));
typedef std::int32_t Places __attribute__((vector_size(32)));
typedef Strip StripInMemory __attribute__((aligned(4), may_alias));

struct Pruned {
    const std::int32_t *starts, *places;
    const float* values;
};

constexpr std::size_t kStrip = 8;
// steps add to these in turn, so that they need not wait for each other
constexpr std::size_t kSums = 4;

// Lane j of the result is that lane of x which bits 3 j to 3 j + 2 of `places` name.
INLINE Strip permute(Strip x, std::int32_t places) {
    const Places shifted = (places - Places{}) >> Places{0, 3, 6, 9, 12, 15, 18, 21};
#if defined(__clang__)
    Strip found;
    for (std::size_t j = 0; j < kStrip; ++j) found[j] = x[shifted[j] & 7];
    return found;
#else
    return __builtin_shuffle(x, shifted);
#endif
}

template <std::size_t ROWS>
INLINE void strip_into(float* out, const float* x, const Pruned& weight, std::size_t first,
                       std::size_t last, const float* bias, std::size_t columns, std::size_t n,
                       std::size_t k) {
    Strip sums[ROWS][kSums] = {};
    const auto step = [&](std::size_t i, std::size_t turn) INLINED {
        const Strip values = *reinterpret_cast<const StripInMemory*>(weight.values + i * kStrip);
        for (std::size_t r = 0; r < ROWS; ++r) {
            const Strip inputs =
                *reinterpret_cast<const StripInMemory*>(x + r * k + weight.starts[i]);
            sums[r][turn] += permute(inputs, weight.places[i]) * values;
        }
    };
    std::size_t i = first;
    for (; i + kSums <= last; i += kSums)
#pragma GCC unroll 4
        for (std::size_t turn = 0; turn < kSums; ++turn) step(i + turn, turn);
    for (; i < last; ++i) step(i, 0);
    for (std::size_t r = 0; r < ROWS; ++r) {
        const Strip sum = (sums[r][0] + sums[r][1]) + (sums[r][2] + sums[r][3]);
        for (std::size_t j = 0; j < columns; ++j) out[r * n + j] = bias ? sum[j] + bias[j] : sum[j];
    }
}

void pruned_product(float* out, const float* x, const std::int64_t* ends,
                    const std::int32_t* starts, const std::int32_t* places, const float* values,
                    const float* bias, std::size_t m, std::size_t n, std::size_t k) {
    const Pruned weight{starts, places, values};
    std::size_t first = 0;
    for (std::size_t j = 0; j < n; j += kStrip, ++ends) {
        const std::size_t last = std::size_t(*ends);
        const std::size_t columns = n - j < kStrip ? n - j : kStrip;
        const float* start = bias ? bias + j : nullptr;
        std::size_t i = 0;
        for (; i + 2 <= m; i += 2)
            strip_into<2>(out + i * n + j, x + i * k, weight, first, last, start, columns, n, k);
        if (i < m)
            strip_into<1>(out + i * n + j, x + i * k, weight, first, last, start, columns, n, k);
        first = last;
    }
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
