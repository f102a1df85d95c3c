#include "work.hpp"

#include <cstring>

#include "../base/parallel.hpp"
#include "../fold/copy.hpp"

namespace hpcai::cpu {

void Work::keep(Range bytes) const {
    const auto [from, to] = bytes;
    if (!is_in_place() && from < to) copy_past_cache(result(from), input(from), to - from);
}

Range Work::window_of(int owner) const {
    const auto [from, to] = share(owner);
    const auto offset = std::size_t(windows[std::min(index_of(owner), owners)]);
    return {offset, offset + (to - from)};
}

std::size_t Work::longest_window() const {
    std::int64_t longest = 0;
    for (int i = 0; i < owners; ++i)
        longest = std::max(longest, window_bounds()[i + 1] - window_bounds()[i]);
    return std::size_t(longest);
}

Run Work::run_at(std::size_t at, std::size_t end) const {
    if (kind == BROADCAST) return {root, at, at, end - at};
    std::size_t index, offset = at;
    if (windows) {
        const std::int64_t* const bounds = window_bounds();
        index = std::upper_bound(bounds, bounds + owners, std::int64_t(at)) - bounds - 1;
        offset += windows[index] - bounds[index];
        end = std::min(end, std::size_t(bounds[index + 1]));
    } else {
        index = ((std::uint64_t(at / itemsize) + 1) * unsigned(owners) - 1) / n;
        end = std::min(end, chunk(n, owners, int(index)).second * itemsize);
    }
    return {int(owner_ranks ? owner_ranks[index] : index), at, offset, end - at};
}

void Work::fold_link(void* result, const void* const* operands, int count, std::size_t length,
                     bool is_first, bool is_last) const {
    const long by = is_last ? divisor : 1;
    if (!widens() || (is_first && is_last)) {
        fold_ranks(type, op, &result, 1, operands, count, by, 0, length);
        return;
    }
    parallel_sum(length, 4, count, [&](std::size_t first, std::size_t part_length) {
        constexpr std::size_t kTile = 2048;
        float tile[kTile];
        for (std::size_t at = first, end = first + part_length; at < end; at += kTile) {
            const std::size_t elements = std::min(kTile, end - at);
            const auto halves = [&](int i) {
                return static_cast<const char*>(operands[i]) + 2 * at;
            };
            float* const sum = is_last ? tile : static_cast<float*>(result) + at;
            if (is_first)
                cast(F32, type, sum, halves(0), elements);
            else
                std::memcpy(sum, static_cast<const float*>(operands[0]) + at,
                            elements * sizeof(float));
            for (int i = 1; i < count; ++i) cpu::fold(type, op, sum, halves(i), elements);
            if (!is_last) continue;
            if (by != 1) divide(F32, sum, by, elements);
            cast(type, F32, static_cast<char*>(result) + 2 * at, sum, elements);
        }
    });
}

}  // namespace hpcai::cpu
