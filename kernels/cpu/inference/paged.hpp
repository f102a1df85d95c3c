// Attention over a paged key-value cache, a row at a time. A page has as many positions as a vector
// has lanes, and stores keys by columns, so that a vector holds the scores of a page. The order of
// all sums depends only on the row's position.
//
// Names: p probabilities (scores before), d the width of a head in the cache's values, which is
// padded to kLane. T: the cache's elements, float or Bf16. QUERIES: queries that share their keys
// and values, which are then loaded once.
#pragma once
#if LAYERS_REGISTER > 4
#include <immintrin.h>
#endif

#include "../layers/attention.hpp"
#include "../layers/rows.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

using Bf16 = std::uint16_t;
constexpr int kQueries = kRegister == 16 ? 4 : 1;  // as many as have their sums in registers

INLINE void load_into(R& v, const Bf16* x) {
#if LAYERS_REGISTER == 16
    v = R(U(_mm512_maskz_cvtepu16_epi32(0xffff,
                                        _mm256_loadu_si256(reinterpret_cast<const __m256i*>(x))))
          << 16);
#elif LAYERS_REGISTER == 8
    v = R(U(_mm256_cvtepu16_epi32(_mm_loadu_si128(reinterpret_cast<const __m128i*>(x)))) << 16);
#else
    v = R(U{x[0], x[1], x[2], x[3]} << 16);
#endif
}
template <class H>
INLINE void load_into(Pair<H>& v, const Bf16* x) {
    load_into(v.low, x);
    load_into(v.high, x + sizeof(H) / sizeof(float));
}
template <class T>
INLINE V load_cached(const T* x) {
    V v;
    load_into(v, x);
    return v;
}
INLINE void store_cached(float& to, float x) { to = x; }
INLINE void store_cached(Bf16& to, float x) {  // rounds to the nearest even
    std::uint32_t bits;
    std::memcpy(&bits, &x, sizeof bits);
    const std::uint32_t rounded = bits + 0x7fffu + (bits >> 16 & 1);
    to = Bf16((x != x ? bits | 0x400000u : rounded) >> 16);
}

// The cache of one head, and the pages of one sequence.
template <class T>
struct Pages {
    T *keys, *values;
    std::size_t key_stride, value_stride;  // elements from a page to the next
    const std::int32_t* table;
    INLINE T* key(std::size_t i) const { return keys + std::size_t(table[i]) * key_stride; }
    INLINE T* value(std::size_t i) const { return values + std::size_t(table[i]) * value_stride; }

    INLINE void write(const float* new_key, const float* new_value, std::size_t position,
                      std::size_t width) const {
        T* to_key = key(position / kLane) + position % kLane;
        T* to_value = value(position / kLane) + position % kLane * round_up(width, kLane);
        for (std::size_t c = 0; c < width; ++c) store_cached(to_key[c * kLane], new_key[c]);
        for (std::size_t c = 0; c < width; ++c) store_cached(to_value[c], new_value[c]);
    }
};

// What the queries of a row attend to: positions from `first` to `last`. cap: 0, or the soft limit
// of scores.
struct Span {
    std::size_t first, last, width;
    float scale, cap;
    INLINE std::size_t first_page() const { return first / kLane; }
    INLINE std::size_t pages() const { return last / kLane + 1 - first_page(); }
};

// Prefetches the keys of the pages before `end` that the next queries will need, 64 elements at a
// time. With many sequences the cache lies in memory, and a page is too short for the processor's
// own prefetching.
template <class T>
struct NextKeys {
    Pages<T> pages;
    std::size_t page, end, page_size;
    std::uintptr_t at = 0;
    std::uintptr_t stop = 0;
    INLINE void prefetch() {
        if (at >= stop) {
            if (page >= end) return;
            at = reinterpret_cast<std::uintptr_t>(pages.key(page++));
            stop = at + page_size * sizeof(T);
        }
        for (std::size_t line = 0; line < sizeof(T); ++line, at += 64)
            __builtin_prefetch(reinterpret_cast<const void*>(at));
    }
};

// The scores of the keys in COUNT pages from `page` on. Several together, since each sum waits for
// its own last addition. The values of these pages are prefetched meanwhile.
template <int QUERIES, int COUNT, class T>
INLINE void scores_into(float* p, std::size_t stride, const float* q, const Pages<T>& pages,
                        std::size_t page, std::size_t width) {
    const T *keys[COUNT], *values[COUNT];
    V sum[QUERIES][COUNT] = {};
    for (int i = 0; i < COUNT; ++i) {
        keys[i] = pages.key(page + i);
        values[i] = pages.value(page + i);
    }
    for (std::size_t c = 0; c < width; ++c)
#pragma GCC unroll 4
        for (int i = 0; i < COUNT; ++i) {
            const V right = load_cached(keys[i] + c * kLane);
            __builtin_prefetch(values[i] + c * kLane);
#pragma GCC unroll 4
            for (int h = 0; h < QUERIES; ++h) sum[h][i] += broadcast(q[h * width + c]) * right;
        }
#pragma GCC unroll 4
    for (int h = 0; h < QUERIES; ++h)
#pragma GCC unroll 4
        for (int i = 0; i < COUNT; ++i) store(p + h * stride + i * kLane, sum[h][i]);
}

// Replace scores by exponentials and return their sum; `last`: the offset of the last key in the
// last page.
INLINE float exponentials_into(float* p, std::size_t count, int last, float scale) {
    float* end = p + (count - 1) * kLane;
    V maxima = select_through(last, load(end), broadcast(-__builtin_inff()));
    for (float* at = p; at < end; at += kLane) maxima = larger(load(at), maxima);
    const float max_score = max_of(maxima) * scale;
    V total = {};
    for (float* at = p; at < end; at += kLane) {
        const V e = exponential(load(at) * scale - max_score);
        store(at, e);
        total += e;
    }
    const V e = select_through(last, exponential(load(end) * scale - max_score), V{});
    store(end, e);
    return sum_of(total + e);
}

// Cap a query's scores, mask those before its window, and replace them by exponentials. Return the
// inverse of their sum.
float softmax_into(float* p, const Span& span) {
    if (span.cap)
        for (float* at = p; at < p + span.pages() * kLane; at += kLane) {
            // cap * tanh(score / cap), by tanh(u) = 1 - 2 / (1 + e**(2 u)).
            const V e = bounded_exponential(load(at) * (2 * span.scale / span.cap));
            store(at, span.cap - 2 * span.cap / (1.0f + e));
        }
    for (std::size_t j = 0; j < span.first % kLane; ++j) p[j] = -__builtin_inff();
    return 1.0f /
           exponentials_into(p, span.pages(), int(span.last % kLane), span.cap ? 1.0f : span.scale);
}

// o = COUNT vectors of the values' means, weighted by p.
template <int QUERIES, int COUNT, class T>
INLINE void mean_into(float* o, const float* p, std::size_t stride, const Pages<T>& pages,
                      const Span& span, std::size_t c, const float* factors, NextKeys<T>& next) {
    const std::size_t d = round_up(span.width, kLane);
    V sum[QUERIES][COUNT] = {};
    for (std::size_t page = span.first_page(), j = span.first % kLane; page * kLane <= span.last;
         ++page, j = 0, p += kLane) {
        const T* value = pages.value(page) + c;
        const std::size_t page_end =
            span.last - page * kLane < kLane ? span.last % kLane + 1 : kLane;
        for (; j < page_end; ++j) {
            next.prefetch();
#pragma GCC unroll 4
            for (int i = 0; i < COUNT; ++i) {
                const V right = load_cached(value + j * d + i * kLane);
#pragma GCC unroll 4
                for (int h = 0; h < QUERIES; ++h) sum[h][i] += broadcast(p[h * stride + j]) * right;
            }
        }
    }
#pragma GCC unroll 4
    for (int h = 0; h < QUERIES; ++h)
#pragma GCC unroll 4
        for (int i = 0; i < COUNT; ++i) store(o + h * d + c + i * kLane, sum[h][i] * factors[h]);
}

// y = the outputs of `queries` queries, QUERIES at most. scratch: see scratch_floats.
template <int QUERIES, class T>
void attend(float* y, float* scratch, const float* q, std::size_t queries, const Pages<T>& pages,
            const Span& span, NextKeys<T> next = {}) {
    if constexpr (QUERIES > 1)
        if (queries < QUERIES)
            return attend<QUERIES - 1>(y, scratch, q, queries, pages, span, next);
    const std::size_t count = span.pages();
    const std::size_t stride = count * kLane;
    const std::size_t d = round_up(span.width, kLane);
    float* o = scratch;
    float* p = scratch + QUERIES * d;
    float factors[QUERIES];
    std::size_t i = 0;
    std::size_t c = 0;
    for (; i + 4 <= count; i += 4)
        scores_into<QUERIES, 4>(p + i * kLane, stride, q, pages, span.first_page() + i, span.width);
    for (; i + 2 <= count; i += 2)
        scores_into<QUERIES, 2>(p + i * kLane, stride, q, pages, span.first_page() + i, span.width);
    if (i < count)
        scores_into<QUERIES, 1>(p + i * kLane, stride, q, pages, span.first_page() + i, span.width);
    for (int h = 0; h < QUERIES; ++h) factors[h] = softmax_into(p + h * stride, span);
    for (; c + 4 * kLane <= d; c += 4 * kLane)
        mean_into<QUERIES, 4>(o, p, stride, pages, span, c, factors, next);
    for (; c < d; c += kLane) mean_into<QUERIES, 1>(o, p, stride, pages, span, c, factors, next);
    for (int h = 0; h < QUERIES; ++h)
        std::memcpy(y + h * span.width, o + h * d, span.width * sizeof(float));
}

std::size_t scratch_floats(const std::int64_t* positions, std::size_t rows, std::size_t width) {
    std::int64_t last = 0;
    for (std::size_t r = 0; r < rows; ++r) last = larger(positions[r], last);
    return kQueries * (round_up(std::size_t(last) + 1, kLane) + round_up(width, kLane));
}

template <class T>
INLINE Pages<T> pages_of(T* keys, T* values, const std::int32_t* table, std::size_t head,
                         std::size_t heads, std::size_t width) {
    const std::size_t key_page = width * kLane;
    const std::size_t value_page = kLane * round_up(width, kLane);
    return {keys + head * key_page, values + head * value_page, heads * key_page,
            heads * value_page, table};
}

void paged_attention(float* y, float* keys, float* values, const float* x,
                     const std::int64_t* slots, const std::int64_t* positions,
                     const std::int32_t* tables, std::size_t rows, std::size_t max_pages,
                     std::size_t heads, std::size_t width, float scale) {
    const std::size_t all_heads = heads * width;
    Scratch scratch(scratch_floats(positions, rows, width));
    for (std::size_t r = 0; r < rows; ++r, x += 2 * all_heads)
        for (std::size_t h = 0; h < heads; ++h, x += width, y += width) {
            const Pages<float> pages =
                pages_of(keys, values, tables + std::size_t(slots[r]) * max_pages, h, heads, width);
            pages.write(x + all_heads, x + 2 * all_heads, std::size_t(positions[r]), width);
            attend<1>(y, scratch.memory, x, 1, pages,
                      {0, std::size_t(positions[r]), width, scale, 0});
        }
}

// out = a head after its RMSNorm, if `norm` has weights, with elements i and i + half rotated by
// angle i.
INLINE void rotate_into(float* out, const float* x, const float* norm, float epsilon,
                        const float* cos, const float* sin, std::size_t half, std::size_t width) {
    float mean, inverse;
    if (norm)
        layer_norm(out, &mean, &inverse, x, norm, nullptr, 1, width, epsilon);
    else
        std::memcpy(out, x, width * sizeof(float));
    for_each_vector(half, [&](std::size_t j, auto get, auto put) INLINED {
        const V first = get(out + j);
        const V second = get(out + half + j);
        const V c = get(cos + j);
        const V s = get(sin + j);
        put(out + j, first * c - second * s);
        put(out + half + j, second * c + first * s);
    });
}

template <class T>
void grouped_attention_of(float* y, T* keys, T* values, const float* x, const std::int64_t* slots,
                          const std::int64_t* positions, const std::int32_t* tables,
                          const float* angles, const float* norms, std::size_t rows,
                          std::size_t max_pages, std::size_t heads, std::size_t group,
                          std::size_t width, std::size_t half, std::size_t window, float scale,
                          float cap, float epsilon) {
    const std::size_t floats = scratch_floats(positions, rows, width);
    Scratch scratch(floats + (group + 1) * width);
    float* work = scratch.take(floats);
    float* rotated = scratch.take((group + 1) * width);
    const auto span_of = [&](std::size_t r) {
        const std::size_t last = std::size_t(positions[r]);
        return Span{window && last >= window ? last + 1 - window : 0, last, width, scale, cap};
    };
    const auto pages_at = [&](std::size_t r, std::size_t h) {
        return pages_of(keys, values, tables + std::size_t(slots[r]) * max_pages, h, heads, width);
    };
    for (std::size_t r = 0; r < rows; ++r, angles += 2 * half) {
        const Span span = span_of(r);
        for (std::size_t h = 0; h < heads; ++h, x += (group + 2) * width, y += group * width) {
            for (std::size_t g = 0; g <= group; ++g) {  // the queries, then the key
                const float* norm = norms ? norms + g / group * width : nullptr;
                rotate_into(rotated + g * width, x + g * width, norm, epsilon, angles,
                            angles + half, half, width);
            }
            const Pages<T> pages = pages_at(r, h);
            pages.write(rotated + group * width, x + (group + 1) * width, span.last, width);
            NextKeys<T> next = {};
            const std::size_t next_row = r + (h + 1) / heads;  // of the next head
            if (next_row < rows && (next_row == 0 || slots[next_row] != slots[next_row - 1])) {
                const Span next_span = span_of(next_row);
                next = {pages_at(next_row, (h + 1) % heads), next_span.first_page(),
                        next_span.last / kLane + 1, width * kLane};
            }
            for (std::size_t g = 0; g < group; g += kQueries)
                attend<kQueries>(y + g * width, work, rotated + g * width, group - g, pages, span,
                                 g ? NextKeys<T>{} : next);
        }
    }
}

template <class... Arguments>
void grouped_attention(float* y, bool bf16, void* keys, void* values, Arguments... arguments) {
    if (bf16)
        grouped_attention_of(y, static_cast<Bf16*>(keys), static_cast<Bf16*>(values), arguments...);
    else
        grouped_attention_of(y, static_cast<float*>(keys), static_cast<float*>(values),
                             arguments...);
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
