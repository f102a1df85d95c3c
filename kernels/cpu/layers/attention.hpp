// Tiled attention: all matmuls of a head run on packed copies in the L1 and L2 caches. Backward
// recomputes the probabilities from the saved log-sum-exp of their rows (`norms`). A head's keys
// fit a CPU's cache, so a row of scores is complete and needs no running maximum.
// Source: Dao et al., arXiv:2205.14135.
//
// Packed copies are padded with zeros: their rows to kRows or kLane, and a head's width to d, a
// multiple of kLane. kt and vt are transposed.
//
// Threads that share a head take strips of its queries, and for dk and dv strips of its keys. So
// every sum keeps its order.
#pragma once
#include "tile.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

constexpr std::size_t kRows = 8;    // queries of a strip
constexpr std::size_t kBlock = 64;  // queries that share scratch memory, on up to 4 threads
// rows whose sums stay in registers, two in each row
constexpr std::size_t kTile = kRegister == 16 ? 8 : 4;

// C (kTile rows, COLUMNS registers) = A B, or C += A B if `add`, with k terms in each sum. A's
// element (r, i) is a[r * row + i * step]; the rows of B and C are contiguous.
template <int COLUMNS>
INLINE void tile(float* c, std::size_t ldc, const float* a, std::size_t row, std::size_t step,
                 const float* b, std::size_t ldb, std::size_t k, bool add) {
    R sum[kTile][COLUMNS];
    for (std::size_t r = 0; r < kTile; ++r)
        for (int j = 0; j < COLUMNS; ++j)
            sum[r][j] = add ? load<R>(c + r * ldc + j * kRegister) : R{};
    for (std::size_t i = 0; i < k; ++i) {
        R right[COLUMNS];
        for (int j = 0; j < COLUMNS; ++j) right[j] = load<R>(b + i * ldb + j * kRegister);
        for (std::size_t r = 0; r < kTile; ++r) {
            const R left = in_register(a[r * row + i * step]);
            for (int j = 0; j < COLUMNS; ++j) sum[r][j] += left * right[j];
        }
    }
    for (std::size_t r = 0; r < kTile; ++r)
        for (int j = 0; j < COLUMNS; ++j) store(c + r * ldc + j * kRegister, sum[r][j]);
}

// The same for kRows rows and any number of columns that is a multiple of a vector.
INLINE void strip(float* c, std::size_t ldc, const float* a, std::size_t row, std::size_t step,
                  const float* b, std::size_t ldb, std::size_t k, std::size_t columns,
                  bool add = false) {
    for (std::size_t r = 0; r < kRows; r += kTile, c += kTile * ldc, a += kTile * row) {
        std::size_t j = 0;
        for (; j + 2 * kRegister <= columns; j += 2 * kRegister)
            tile<2>(c + j, ldc, a, row, step, b + j, ldb, k, add);
        if (j < columns) tile<1>(c + j, ldc, a, row, step, b + j, ldb, k, add);
    }
}

INLINE void copy_row(float* out, const float* x, std::size_t n) {
    std::size_t j = 0;
    for (; j + kLane <= n; j += kLane) {
        store(out + j, load(x + j));
        asm("");  // else the loop becomes a call of memcpy, which takes longer for short rows
    }
    if (j < n) std::memcpy(out + j, x + j, (n - j) * sizeof(float));
}

// Rows of a strided matrix as padded rows, or as columns.
INLINE void pack_rows(float* out, std::size_t ld, const float* x, std::size_t stride, std::size_t t,
                      std::size_t d) {
    for (std::size_t i = 0; i < t; ++i) copy_row(out + i * ld, x + i * stride, d);
}
INLINE void pack_columns(float* out, std::size_t ld, const float* x, std::size_t stride,
                         std::size_t t, std::size_t d) {
    const std::size_t square_rows = t / kRegister * kRegister;
    const std::size_t square_columns = d / kRegister * kRegister;
    for (std::size_t i = 0; i < square_rows; i += kRegister)
        for (std::size_t k = 0; k < square_columns; k += kRegister) {
            R rows[kRegister];
            for (std::size_t r = 0; r < kRegister; ++r) rows[r] = load<R>(x + (i + r) * stride + k);
            transpose<kRegister>(rows);
            for (std::size_t r = 0; r < kRegister; ++r) store(out + (k + r) * ld + i, rows[r]);
        }
    for (std::size_t i = 0; i < t; ++i)
        for (std::size_t k = i < square_rows ? square_columns : 0; k < d; ++k)
            out[k * ld + i] = x[i * stride + k];
}

// The causal mask of query i for the vector of keys that begins at `first`: `seen` in visible
// lanes, `hidden` in the others.
INLINE V causal(V seen, V hidden, std::size_t first, std::size_t i) {
    return select_through(int(i) - int(first), seen, hidden);
}

// Zeroed scratch memory of one call. The padding stays zero, since only real rows and columns are
// packed.
struct Scratch {
    float* memory;
    std::size_t used = 0;
    explicit Scratch(std::size_t n)
        : memory(static_cast<float*>(
              ::operator new((n + kLane) * sizeof(float), std::align_val_t(kLine)))) {
        for_ranges(n + kLane, sizeof(float), [&](Offset first, Offset end) {
            std::memset(memory + first, 0, (end - first) * sizeof(float));
        });
    }
    Scratch(const Scratch&) = delete;
    ~Scratch() { ::operator delete(memory, std::align_val_t(kLine)); }
    float* take(std::size_t n) {
        float* found = memory + used;
        used += n;
        return found;
    }
};

// Prefetches row i of the head after `head`, from each of the `parts` of x (rows, parts, heads,
// width). A head's rows are too short for hardware prefetching.
struct NextHead {
    NextHead(std::size_t head, std::size_t end_head, std::size_t context, std::size_t heads,
             std::size_t width)
        : first((head + 1) / heads * context),
          column((head + 1) % heads * width),
          part(heads * width),
          width(head + 1 < end_head ? width : 0) {}
    INLINE void prefetch(const float* x, std::size_t parts, std::size_t i) const {
        for (std::size_t j = 0; j < width; j += kLane)
            for (std::size_t p = 0; p < parts; ++p)
                __builtin_prefetch(x + ((first + i) * parts + p) * part + column + j, 0, 2);
    }
    const std::size_t first, column, part, width;
};

// Call body(first row, rows) on the threads, for work of so many bytes in each row.
template <class Body>
INLINE void for_rows(std::size_t context, std::size_t row_bytes, Body body) {
    for_ranges(round_up(context, kLane) / kLane, kLane * row_bytes, [&](Offset first, Offset end) {
        body(first * kLane, smaller<std::size_t>(end * kLane, context) - first * kLane);
    });
}

// Call body(first row) on the threads, for each strip of the rows from `begin` to `end`. Later
// queries see more keys, so threads take strips from both ends.
template <class Body>
INLINE void for_strips(std::size_t begin, std::size_t end, std::size_t strip_bytes, Body body) {
    const Offset strips = (end - begin) / kRows;
    for_ranges(strips, strip_bytes, [&](Offset first, Offset last) {
        const bool alternates = last - first < strips;
        for (Offset i = first; i < last; ++i) {
            const Offset from_both_ends = i % 2 ? strips - 1 - i / 2 : i / 2;
            body(begin + (alternates ? from_both_ends : i) * kRows);
        }
    });
}

thread_local KeptMemory<float> scratch_strip;

void attention(float* y, float* norms, const float* x, std::size_t first_head, std::size_t end_head,
               std::size_t context, std::size_t heads, std::size_t width, float scale) {
    const std::size_t padded_rows = round_up(context, kRows);
    const std::size_t padded_keys = round_up(context, kLane) + kLane;
    const std::size_t d = round_up(width, kLane);
    const std::size_t stride = 3 * heads * width;
    const std::size_t all_heads = heads * width;
    Scratch scratch(padded_rows * d + width * padded_keys + padded_keys * d);
    float* q = scratch.take(padded_rows * d);
    float* kt = scratch.take(width * padded_keys);
    float* v = scratch.take(padded_keys * d);
    for (std::size_t head = first_head; head < end_head; ++head) {
        const std::size_t b = head / heads;
        const std::size_t h = head % heads;
        const float* x_head = x + b * context * stride + h * width;
        for_rows(context, 24 * width, [=](std::size_t i, std::size_t rows) {
            const float* x_rows = x_head + i * stride;
            pack_rows(q + i * d, d, x_rows, stride, rows, width);
            pack_columns(kt + i, padded_keys, x_rows + all_heads, stride, rows, width);
            pack_rows(v + i * d, d, x_rows + 2 * all_heads, stride, rows, width);
        });
        const NextHead next(head, end_head, context, heads, width);
        for_strips(0, padded_rows, 2 * context * width, [=](std::size_t i0) {
            float* scores = scratch_strip.of(kRows * (padded_keys + d));
            float* o = scores + kRows * padded_keys;
            float sums[kRows];
            const std::size_t keys = i0 + kRows < context ? i0 + kRows : context;
            const std::size_t columns = round_up(keys, kLane);
            strip(scores, padded_keys, q + i0 * d, d, 1, kt, padded_keys, width, columns);
            for (std::size_t r = 0; r < kRows && i0 + r < context; ++r) {
                next.prefetch(x, 3, i0 + r);
                next.prefetch(y, 1, i0 + r);
                float* row = scores + r * padded_keys;
                // a tile's queries all end in one vector of keys
                const std::size_t last = columns - kLane;
                V maxima = causal(load(row + last), broadcast(-__builtin_inff()), last, i0 + r);
                for (std::size_t j = 0; j < last; j += kLane)
                    maxima = larger(load(row + j), maxima);
                const float max_score = max_of(maxima) * scale;
                V total = {};
                for (std::size_t j = 0; j < last; j += kLane) {
                    const V p = exponential(load(row + j) * scale - max_score);
                    store(row + j, p);
                    total += p;
                }
                const V p =
                    causal(exponential(load(row + last) * scale - max_score), V{}, last, i0 + r);
                store(row + last, p);
                sums[r] = sum_of(total + p);
                norms[head * context + i0 + r] = max_score + __builtin_logf(sums[r]);
            }
            strip(o, d, scores, padded_keys, 1, v, d, keys, d);
            for (std::size_t r = 0; r < kRows && i0 + r < context; ++r) {
                const float factor = 1.0f / sums[r];
                float* to = y + (b * context + i0 + r) * all_heads + h * width;
                for_each_vector(width, [&](std::size_t c, auto, auto put)
                                           INLINED { put(to + c, load(o + r * d + c) * factor); });
            }
        });
    }
}

void attention_backward(float* dx, const float* dy, const float* y, const float* norms,
                        const float* x, std::size_t first_head, std::size_t end_head,
                        std::size_t context, std::size_t heads, std::size_t width, float scale) {
    const std::size_t padded_rows = round_up(context, kRows);
    const std::size_t padded_keys = round_up(context, kLane) + kLane;
    const std::size_t d = round_up(width, kLane);
    const std::size_t stride = 3 * heads * width;
    const std::size_t all_heads = heads * width;
    // two strips for each thread
    const std::size_t block =
        smaller<std::size_t>(round_up(2 * kRows * available_threads(), kBlock), padded_rows);
    Scratch scratch(5 * padded_keys * d + 2 * d * padded_keys + 2 * block * padded_keys);
    float* q = scratch.take(padded_keys * d);
    float* k = scratch.take(padded_keys * d);
    float* kt = scratch.take(d * padded_keys);
    float* vt = scratch.take(d * padded_keys);
    float* dout = scratch.take(padded_keys * d);
    float* dk = scratch.take(padded_keys * d);
    float* dv = scratch.take(padded_keys * d);
    float* p = scratch.take(block * padded_keys);
    float* ds = scratch.take(block * padded_keys);
    for (std::size_t head = first_head; head < end_head; ++head) {
        const std::size_t b = head / heads;
        const std::size_t h = head % heads;
        const float* x_head = x + b * context * stride + h * width;
        const float* dy_head = dy + b * context * all_heads + h * width;
        const float* y_head = y + b * context * all_heads + h * width;
        float* dx_head = dx + b * context * stride + h * width;
        for_rows(context, 48 * width, [=](std::size_t i, std::size_t rows) {
            const float* x_rows = x_head + i * stride;
            pack_rows(q + i * d, d, x_rows, stride, rows, width);
            pack_rows(k + i * d, d, x_rows + all_heads, stride, rows, width);
            pack_columns(kt + i, padded_keys, x_rows + all_heads, stride, rows, width);
            pack_columns(vt + i, padded_keys, x_rows + 2 * all_heads, stride, rows, width);
            pack_rows(dout + i * d, d, dy_head + i * all_heads, all_heads, rows, width);
            std::memset(dk + i * d, 0, round_up(rows, kRows) * d * sizeof(float));
            std::memset(dv + i * d, 0, round_up(rows, kRows) * d * sizeof(float));
        });
        const NextHead next(head, end_head, context, heads, width);
        for (std::size_t begin = 0; begin < context; begin += block) {
            const std::size_t end = smaller(begin + block, padded_rows);
            for_strips(begin, end, 4 * end * width, [=](std::size_t i0) {
                const std::size_t keys = i0 + kRows < context ? i0 + kRows : context;
                const std::size_t columns = round_up(keys, kLane);
                float* p_row = p + (i0 - begin) * padded_keys;
                float* ds_row = ds + (i0 - begin) * padded_keys;
                strip(p_row, padded_keys, q + i0 * d, d, 1, kt, padded_keys, width, columns);
                strip(ds_row, padded_keys, dout + i0 * d, d, 1, vt, padded_keys, width, columns);
                for (std::size_t r = 0; r < kRows;
                     ++r, p_row += padded_keys, ds_row += padded_keys) {
                    const std::size_t i = i0 + r;
                    if (i >= context) {
                        std::memset(p_row, 0, columns * sizeof(float));
                        std::memset(ds_row, 0, columns * sizeof(float));
                        continue;
                    }
                    next.prefetch(x, 3, i);
                    next.prefetch(dx, 3, i);
                    next.prefetch(dy, 1, i);
                    next.prefetch(y, 1, i);
                    V dots = {};
                    for_each_vector(width, [&](std::size_t c, auto get, auto) INLINED {
                        dots += get(dy_head + i * all_heads + c) * get(y_head + i * all_heads + c);
                    });
                    const V norm = broadcast(norms[head * context + i]);
                    const V delta = broadcast(sum_of(dots));
                    for (std::size_t j = 0; j < columns; j += kLane) {
                        V probability = exponential(load(p_row + j) * scale - norm);
                        if (j + kLane == columns) probability = causal(probability, V{}, j, i);
                        store(p_row + j, probability);
                        store(ds_row + j, probability * (load(ds_row + j) - delta) * scale);
                    }
                }
                float* dq = scratch_strip.of(kRows * d);
                strip(dq, d, ds + (i0 - begin) * padded_keys, padded_keys, 1, k, d, keys, d);
                for (std::size_t r = 0; r < kRows && i0 + r < context; ++r)
                    copy_row(dx_head + (i0 + r) * stride, dq + r * d, width);
            });
            // Queries before a tile of keys do not see that tile; rows that begin within the tile
            // are zero for the keys they do not see.
            for_strips(0, end, 3 * (end - begin) * width, [=](std::size_t j0) {
                const std::size_t from = j0 > begin ? j0 : begin;
                const std::size_t rows = end - from;
                strip(dk + j0 * d, d, ds + (from - begin) * padded_keys + j0, 1, padded_keys,
                      q + from * d, d, rows, d, true);
                strip(dv + j0 * d, d, p + (from - begin) * padded_keys + j0, 1, padded_keys,
                      dout + from * d, d, rows, d, true);
            });
        }
        for_rows(context, 16 * width, [=](std::size_t first, std::size_t rows) {
            for (std::size_t i = first; i < first + rows; ++i) {
                copy_row(dx_head + i * stride + all_heads, dk + i * d, width);
                copy_row(dx_head + i * stride + 2 * all_heads, dv + i * d, width);
            }
        });
    }
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
