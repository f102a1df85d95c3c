// Attention over a paged key-value cache, a row at a time. A page has as many positions as a vector has lanes, and stores keys by
// columns, so that a vector holds the scores of a page. The order of all sums depends only on the row's position.
//
// Names: p probabilities (scores before), d the width of a head in the cache's values, which is padded to kLane.
#pragma once
#include "attention.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

// The cache of one head, and the pages of one sequence.
struct Pages {
    const float *keys, *values;
    std::size_t key_stride, value_stride;  // floats from a page to the next
    const std::int32_t* table;
    INLINE const float* key(std::size_t i) const { return keys + std::size_t(table[i]) * key_stride; }
    INLINE const float* value(std::size_t i) const { return values + std::size_t(table[i]) * value_stride; }
};

// The scores of the keys in COUNT pages from `first` on. Several together, since each sum waits for its own last addition.
template <int COUNT>
INLINE void scores_into(float* p, const float* q, const Pages& pages, std::size_t first, std::size_t width) {
    const float* keys[COUNT];
    V sum[COUNT] = {};
    for (int i = 0; i < COUNT; ++i) keys[i] = pages.key(first + i);
    for (std::size_t c = 0; c < width; ++c) {
        const V left = broadcast(q[c]);
        for (int i = 0; i < COUNT; ++i) sum[i] += left * load(keys[i] + c * kLane);
    }
    for (int i = 0; i < COUNT; ++i) store(p + (first + i) * kLane, sum[i]);
}

// Replace scores by exponentials and return their sum; `last`: the offset of the last key in the last page.
INLINE float exponentials_into(float* p, std::size_t count, int last, float scale) {
    float* end = p + (count - 1) * kLane;
    V top = until(last, load(end), broadcast(-__builtin_inff()));
    for (float* at = p; at < end; at += kLane) top = larger(load(at), top);
    const float most = largest_of(top) * scale;
    V total = {};
    for (float* at = p; at < end; at += kLane) {
        const V e = exponential(load(at) * scale - most);
        store(at, e);
        total += e;
    }
    const V e = until(last, exponential(load(end) * scale - most), V{});
    store(end, e);
    return sum_of(total + e);
}

// o = COUNT vectors of the values' mean, weighted by p.
template <int COUNT>
INLINE void mean_into(float* o, const float* p, const Pages& pages, std::size_t keys, std::size_t d, std::size_t c, float factor) {
    V sum[COUNT] = {};
    for (std::size_t first = 0; first < keys; first += kLane) {
        const float* value = pages.value(first / kLane) + c;
        const std::size_t here = keys - first < kLane ? keys - first : kLane;
        for (std::size_t j = 0; j < here; ++j) {
            const V left = broadcast(p[first + j]);
            for (int i = 0; i < COUNT; ++i) sum[i] += left * load(value + j * d + i * kLane);
        }
    }
    for (int i = 0; i < COUNT; ++i) store(o + c + i * kLane, sum[i] * factor);
}

void attend(float* o, float* p, const float* q, const Pages& pages, std::size_t keys, std::size_t width, std::size_t d, float scale) {
    const std::size_t count = (keys + kLane - 1) / kLane;
    std::size_t i = 0, c = 0;
    for (; i + 4 <= count; i += 4) scores_into<4>(p, q, pages, i, width);
    for (; i < count; ++i) scores_into<1>(p, q, pages, i, width);
    const float factor = 1.0f / exponentials_into(p, count, int((keys - 1) % kLane), scale);
    for (; c + 4 * kLane <= d; c += 4 * kLane) mean_into<4>(o, p, pages, keys, d, c, factor);
    for (; c < d; c += kLane) mean_into<1>(o, p, pages, keys, d, c, factor);
}

void paged_attention(float* y, float* keys, float* values, const float* x, const std::int64_t* slots, const std::int64_t* positions,
                     const std::int32_t* tables, std::size_t rows, std::size_t longest, std::size_t heads, std::size_t width, float scale) {
    const std::size_t d = round_up(width, kLane), all = heads * width;
    Scratch scratch(longest * kLane + d);
    float* p = scratch.take(longest * kLane);
    float* o = scratch.take(d);
    for (std::size_t r = 0; r < rows; ++r, x += 3 * all, y += all) {
        const std::int32_t* table = tables + std::size_t(slots[r]) * longest;
        const std::size_t position = std::size_t(positions[r]), page = std::size_t(table[position / kLane]), place = position % kLane;
        for (std::size_t h = 0; h < heads; ++h) {
            float* key = keys + (page * heads + h) * width * kLane + place;
            const float* own = x + all + h * width;
            for (std::size_t c = 0; c < width; ++c) key[c * kLane] = own[c];
            std::memcpy(values + ((page * heads + h) * kLane + place) * d, own + all, width * sizeof(float));
            const Pages pages{keys + h * width * kLane, values + h * kLane * d, all * kLane, heads * kLane * d, table};
            attend(o, p, x + h * width, pages, position + 1, width, d, scale);
            std::memcpy(y + h * width, o, width * sizeof(float));
        }
    }
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
