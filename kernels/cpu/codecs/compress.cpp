#include "compress.hpp"

#include "hpcai/context.hpp"
#include "hpcai/half.hpp"
#include "../fold/fold_table.hpp"
#include "../base/simd.hpp"

namespace hpcai::cpu {
namespace {

// Hardware prefetching stops at each page, and a single stream then waits for memory; so prefetch
// kAhead elements ahead.
constexpr std::size_t kAhead = 1024;

template <int kWrite = 0>
inline __attribute__((always_inline)) void prefetch(const float* x, std::size_t count) {
    for (std::size_t i = 0; i < count; i += 16) __builtin_prefetch(x + i, kWrite, 3);
}

// 64 comparisons become the bits of a word, whose set bits are the indices: no branch for each
// element.
HPCAI_TILE std::size_t select(const float* x, std::size_t n, std::uint32_t threshold,
                              std::size_t capacity, std::uint32_t* index, float* value) {
    std::size_t found = 0;
    std::size_t at = 0;
    for (; at + 64 <= n; at += 64) {
        prefetch(x + at + kAhead, 64);
        std::uint8_t is_selected[64];
        for (std::size_t i = 0; i < 64; ++i)
            is_selected[i] = std::uint8_t((bits_of(x[at + i]) & 0x7fffffffu) >= threshold);
        std::uint64_t selected = 0;
        for (std::size_t k = 0; k < 8; ++k) {
            std::uint64_t word;
            std::memcpy(&word, is_selected + 8 * k, 8);
            selected |= (word * 0x0102040810204080u >> 56) << (8 * k);
        }
        for (; selected; selected &= selected - 1, ++found) {
            const std::size_t i = at + std::size_t(__builtin_ctzll(selected));
            if (found < capacity) {
                index[found] = std::uint32_t(i);
                value[found] = x[i];
            }
        }
    }
    for (; at < n; ++at)
        if ((bits_of(x[at]) & 0x7fffffffu) >= threshold) {
            if (found < capacity) {
                index[found] = std::uint32_t(at);
                value[found] = x[at];
            }
            ++found;
        }
    return found;
}

HPCAI_TILE void add(float* __restrict memory, const float* __restrict x, std::size_t n) {
    std::size_t at = 0;
    for (; at + kTileElements <= n; at += kTileElements) {
        prefetch(x + at + 2 * kAhead, kTileElements);
        prefetch<1>(memory + at + 2 * kAhead, kTileElements);
        for (std::size_t k = 0; k < kTileElements; ++k) memory[at + k] += x[at + k];
    }
    for (; at < n; ++at) memory[at] += x[at];
}

}  // namespace

std::size_t select_above(const float* x, float* memory, std::size_t n, std::uint32_t threshold,
                         std::size_t capacity, std::uint32_t* index, float* value) {
    const auto select_kernel = folds().select ? folds().select : vectorized<select>;
    if (!memory) return select_kernel(x, n, threshold, capacity, index, value);
    // In parts that stay in the cache between the addition and the selection.
    constexpr std::size_t kPart = 4096;
    std::size_t found = 0;
    for (std::size_t at = 0; at < n; at += kPart) {
        const std::size_t count = n - at < kPart ? n - at : kPart;
        const std::size_t kept = found < capacity ? found : capacity;
        vectorized<add>(memory + at, x + at, count);
        found += select_kernel(memory + at, count, threshold, capacity - kept, index + kept,
                               value + kept);
        for (std::size_t i = kept; i < found && i < capacity; ++i) index[i] += std::uint32_t(at);
    }
    return found;
}

// Scattered addresses are prefetched.
void scatter(bool adding, float* out, const std::uint32_t* index, const float* value,
             std::size_t count, float weight) {
    constexpr std::size_t kPrefetchDistance = 32;
    for (std::size_t i = 0; i < count; ++i) {
        if (i + kPrefetchDistance < count)
            __builtin_prefetch(out + index[i + kPrefetchDistance], 1);
        out[index[i]] = (adding ? out[index[i]] : 0.0f) + (value ? weight * value[i] : 0.0f);
    }
}

}  // namespace hpcai::cpu
