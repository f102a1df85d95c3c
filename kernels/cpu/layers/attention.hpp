// Tiled attention: a head's matmuls run on packed copies, one tile of keys at a time, so that they
// stay in the L2 cache at any context. Forward keeps a running maximum and sum for each query.
// Backward recomputes the probabilities from the saved log-sum-exp of their rows (`norms`).
// Source: Dao et al., arXiv:2205.14135.
//
// Packed copies are padded with zeros: a head's width to d, a multiple of kLane, and the keys to
// whole panels. kt and vt are transposed, panel by panel.
//
// Threads that share a head take strips of its queries, and for dk and dv strips of its keys. So
// every sum keeps its order.
#pragma once
#include "tile.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

constexpr std::size_t kRows = kTileRows;    // queries or keys of a strip
constexpr std::size_t kBlock = 16 * kRows;  // queries that pass a tile of keys together
constexpr std::size_t kPanel = 64;          // keys that are transposed together

// The keys of a tile, if each of its arrays may have so many floats.
INLINE std::size_t tile_keys(std::size_t floats, std::size_t d, std::size_t context) {
    return smaller(larger(floats / d / kPanel * kPanel, kPanel), round_up(context, kPanel));
}

// A strip of one or two registers, as narrow heads have, is too short for a call and prefetches.
template <int REGISTERS>
INLINE void narrow_tile(float* c, std::size_t ldc, Matrix a, const float* b, std::size_t ldb,
                        std::size_t k, bool add) {
    R sum[kRows][REGISTERS] = {};
    for (std::size_t i = 0; i < k; ++i) {
        R right[REGISTERS];
        for (int j = 0; j < REGISTERS; ++j) right[j] = load<R>(b + i * ldb + j * kRegister);
        for (std::size_t r = 0; r < kRows; ++r) {
            const R left = in_register(a.at[r * a.row + i * a.column]);
            for (int j = 0; j < REGISTERS; ++j) sum[r][j] += left * right[j];
        }
    }
    for (std::size_t r = 0; r < kRows; ++r)
        for (int j = 0; j < REGISTERS; ++j) {
            float* to = c + r * ldc + j * kRegister;
            store(to, add ? load<R>(to) + sum[r][j] : sum[r][j]);
        }
}

// c (m, n) = a b, or c += a b if `add`, with k terms in each sum. m: at most kRows.
INLINE void strip(float* c, std::size_t ldc, Matrix a, const float* b, std::size_t ldb,
                  std::size_t m, std::size_t n, std::size_t k, bool add, PrefetcherPair& ahead) {
    for (std::size_t j = 0; j < n; j += kTileColumns) {
        const Factors factors{a, b + j, Offset(ldb), Offset(k), kZeros};
        const Offset columns = smaller<Offset>(kTileColumns, n - j);
        if (kRegister == 16 && m == kRows && columns == 2 * kRegister)
            narrow_tile<2>(c + j, ldc, a, b + j, ldb, k, add);
        else if (kRegister == 16 && m == kRows && columns == kRegister)
            narrow_tile<1>(c + j, ldc, a, b + j, ldb, k, add);
        else
            tile_into(c + j, ldc, factors, m, columns, add, ahead);
    }
}

// c (m, n) = the dot products of the rows of a with n keys in panels.
INLINE void scores_into(float* c, std::size_t ldc, Matrix a, const float* panels, std::size_t m,
                        std::size_t n, std::size_t width, PrefetcherPair& ahead) {
    for (std::size_t j = 0; j < n; j += kPanel)
        strip(c + j, ldc, a, panels + j * width, kPanel, m, smaller(kPanel, n - j), width, false,
              ahead);
}

INLINE Matrix rows_of(const float* x, std::size_t ld) { return {x, Offset(ld), 1}; }
INLINE Matrix columns_of(const float* x, std::size_t ld) { return {x, 1, Offset(ld)}; }
INLINE Prefetcher2d floats_at(const float* x, std::size_t n) {
    return {rows_of(x, n), 1, Offset(n)};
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

// Call body(first row, rows) on the threads, for each panel's rows, with so many bytes of work in
// each row.
template <class Body>
INLINE void for_panels(std::size_t context, std::size_t row_bytes, Body body) {
    const Offset panels = round_up(context, kPanel) / kPanel;
    for_ranges(panels, kPanel * row_bytes, [&](Offset first, Offset end) {
        for (std::size_t i = first * kPanel; i < end * kPanel; i += kPanel)
            body(i, smaller(kPanel, context - i));
    });
}

// Call body(first row, rows) on the threads, for the rows from `begin` to `end` in strips of `rows`.
// Later queries see more keys, so threads take strips from both ends.
template <class Body>
INLINE void for_strips(std::size_t begin, std::size_t end, std::size_t rows, std::size_t row_bytes,
                       Body body) {
    const Offset strips = round_up(end - begin, rows) / rows;
    for_ranges(strips, rows * row_bytes, [&](Offset first, Offset last) {
        const bool alternates = last - first < strips;
        for (Offset i = first; i < last; ++i) {
            const Offset from_both_ends = i % 2 ? strips - 1 - i / 2 : i / 2;
            const std::size_t row = begin + (alternates ? from_both_ends : i) * rows;
            body(row, smaller(rows, end - row));
        }
    });
}

// The softmax of one query over the keys so far.
struct RunningSoftmax {
    V sums;  // of e**(score - top)
    float top;

    // Turn the first `seen` of a tile's scores into e**(score - top), and the others into 0.
    // Rescale the output so far, d floats, to the new top.
    INLINE void add(float* scores, std::size_t seen, std::size_t columns, float scale,
                    bool is_first, float* out, std::size_t d) {
        const std::size_t last = (seen - 1) / kLane * kLane;
        const int last_lane = int(seen - 1 - last);
        V maxima = select_through(last_lane, load(scores + last), broadcast(-__builtin_inff()));
        for (std::size_t j = 0; j < last; j += kLane) maxima = larger(load(scores + j), maxima);
        const float tile_top = max_of(maxima) * scale;
        if (is_first) {
            sums = V{};
            top = tile_top;
        } else if (tile_top > top) {
            const V factor = exponential(broadcast(top - tile_top));
            for (std::size_t j = 0; j < d; j += kLane) store(out + j, load(out + j) * factor);
            sums = sums * factor;
            top = tile_top;
        }
        const float shift = top;
        V total = select_through(last_lane, exponential(load(scores + last) * scale - shift), V{});
        store(scores + last, total);
        for (std::size_t j = 0; j < last; j += kLane) {
            const V p = exponential(load(scores + j) * scale - shift);
            store(scores + j, p);
            total += p;
        }
        if (last + kLane < columns) store(scores + last + kLane, V{});
        sums += total;
    }
};

thread_local KeptMemory<float> scratch_strip;

void attention(float* y, float* norms, const float* x, std::size_t first_head, std::size_t end_head,
               std::size_t context, std::size_t heads, std::size_t width, float scale) {
    const std::size_t padded = round_up(context, kPanel);
    const std::size_t d = round_up(width, kLane);
    const std::size_t stride = 3 * heads * width;
    const std::size_t all_heads = heads * width;
    const std::size_t tile = tile_keys(1 << 15, d, context);
    const std::size_t pitch = tile + kLane;
    // With one tile, strips need not pass it together.
    const std::size_t block = context > tile ? kBlock : kRows;
    Scratch scratch(padded * (2 * d + width));
    float* q = scratch.take(padded * d);
    float* kt = scratch.take(padded * width);
    float* v = scratch.take(padded * d);
    for (std::size_t head = first_head; head < end_head; ++head) {
        const std::size_t b = head / heads;
        const std::size_t h = head % heads;
        const float* x_head = x + b * context * stride + h * width;
        float* y_head = y + b * context * all_heads + h * width;
        for_panels(context, 24 * width, [=](std::size_t i, std::size_t rows) {
            const float* x_rows = x_head + i * stride;
            pack_rows(q + i * d, d, x_rows, stride, rows, width);
            pack_columns(kt + i * width, kPanel, x_rows + all_heads, stride, rows, width);
            pack_rows(v + i * d, d, x_rows + 2 * all_heads, stride, rows, width);
        });
        const NextHead next(head, end_head, context, heads, width);
        for_strips(0, context, block, context * width / 4, [=](std::size_t top, std::size_t count) {
            float* scores = scratch_strip.of(kRows * pitch + block * d);
            float* out = scores + kRows * pitch;
            RunningSoftmax softmax[kBlock];
            const std::size_t bottom = top + count;
            for (std::size_t t0 = 0; t0 < bottom; t0 += tile) {
                const std::size_t t1 = t0 + tile;
                const std::size_t later = t1 < bottom ? smaller(tile, padded - t1) : 0;
                PrefetcherPair ahead;
                if (later)
                    ahead = {floats_at(kt + t1 * width, later * width),
                             floats_at(v + t1 * d, later * d)};
                for (std::size_t i0 = larger(top, t0); i0 < bottom; i0 += kRows) {
                    const std::size_t rows = smaller(kRows, bottom - i0);
                    const std::size_t keys = smaller(tile, i0 + rows - t0);
                    const std::size_t columns = round_up(keys, kLane);
                    float* o = out + (i0 - top) * d;
                    scores_into(scores, pitch, rows_of(q + i0 * d, d), kt + t0 * width, rows,
                                columns, width, ahead);
                    for (std::size_t r = 0; r < rows; ++r) {
                        if (context <= tile) {
                            next.prefetch(x, 3, i0 + r);
                            next.prefetch(y, 1, i0 + r);
                        }
                        const std::size_t seen = smaller(tile, i0 + r + 1 - t0);
                        softmax[i0 + r - top].add(scores + r * pitch, seen, columns, scale, t0 == 0,
                                                  o + r * d, d);
                    }
                    strip(o, d, rows_of(scores, pitch), v + t0 * d, d, rows, d, keys, t0 > 0,
                          ahead);
                }
            }
            for (std::size_t r = 0; r < count; ++r) {
                const float sum = sum_of(softmax[r].sums);
                const float factor = 1.0f / sum;
                norms[head * context + top + r] = softmax[r].top + __builtin_logf(sum);
                float* to = y_head + (top + r) * all_heads;
                for_each_vector(width, [&](std::size_t c, auto, auto put) INLINED {
                    put(to + c, load(out + r * d + c) * factor);
                });
            }
        });
    }
}

// Turn the first `seen` scores of a query into probabilities, and their gradients `ds` into those of
// the scores. The other columns become 0. delta: the query's output times its gradient.
INLINE void softmax_backward(float* p, float* ds, std::size_t seen, std::size_t columns,
                             float scale, float norm, float delta) {
    for (std::size_t j = 0; j < columns; j += kLane) {
        V probability = exponential(load(p + j) * scale - norm);
        if (j + kLane > seen)
            probability = select_through(int(seen) - 1 - int(j), probability, V{});
        store(p + j, probability);
        store(ds + j, probability * (load(ds + j) - delta) * scale);
    }
}

void attention_backward(float* dx, const float* dy, const float* y, const float* norms,
                        const float* x, std::size_t first_head, std::size_t end_head,
                        std::size_t context, std::size_t heads, std::size_t width, float scale) {
    const std::size_t padded = round_up(context, kPanel);
    const std::size_t d = round_up(width, kLane);
    const std::size_t stride = 3 * heads * width;
    const std::size_t all_heads = heads * width;
    const std::size_t tile = tile_keys(1 << 14, d, context);
    const std::size_t pitch = tile + kLane;
    // two strips for each thread
    const std::size_t block = round_up(smaller(2 * kRows * available_threads(), context), kBlock);
    Scratch scratch(padded * (4 * d + 2 * width + 1) + 2 * tile * d + 2 * block * pitch);
    float* q = scratch.take(padded * d);
    float* k = scratch.take(padded * d);
    float* kt = scratch.take(padded * width);
    float* vt = scratch.take(padded * width);
    float* dout = scratch.take(padded * d);
    float* dq = scratch.take(padded * d);
    float* deltas = scratch.take(padded);
    float* dk = scratch.take(tile * d);
    float* dv = scratch.take(tile * d);
    float* p = scratch.take(block * pitch);
    float* ds = scratch.take(block * pitch);
    for (std::size_t head = first_head; head < end_head; ++head) {
        const std::size_t b = head / heads;
        const std::size_t h = head % heads;
        const float* x_head = x + b * context * stride + h * width;
        const float* dy_head = dy + b * context * all_heads + h * width;
        const float* y_head = y + b * context * all_heads + h * width;
        float* dx_head = dx + b * context * stride + h * width;
        for_panels(context, 48 * width, [=](std::size_t first, std::size_t rows) {
            const float* x_rows = x_head + first * stride;
            pack_rows(q + first * d, d, x_rows, stride, rows, width);
            pack_rows(k + first * d, d, x_rows + all_heads, stride, rows, width);
            pack_columns(kt + first * width, kPanel, x_rows + all_heads, stride, rows, width);
            pack_columns(vt + first * width, kPanel, x_rows + 2 * all_heads, stride, rows, width);
            pack_rows(dout + first * d, d, dy_head + first * all_heads, all_heads, rows, width);
            for (std::size_t i = first; i < first + rows; ++i) {
                V dots = {};
                for_each_vector(width, [&](std::size_t c, auto get, auto) INLINED {
                    dots += get(dy_head + i * all_heads + c) * get(y_head + i * all_heads + c);
                });
                deltas[i] = sum_of(dots);
            }
        });
        const NextHead next(head, end_head, context, heads, width);
        for (std::size_t t0 = 0; t0 < context; t0 += tile) {
            const std::size_t t1 = smaller(t0 + tile, context);
            // Queries before the tile do not see it.
            for (std::size_t begin = t0; begin < context; begin += block) {
                const std::size_t end = smaller(begin + block, context);
                const std::size_t keys_end = smaller(t1, end);
                const auto of_queries = [=](std::size_t i0, std::size_t rows) {
                    const std::size_t keys = smaller(t1, i0 + rows) - t0;
                    const std::size_t columns = round_up(keys, kLane);
                    float* p_rows = p + (i0 - begin) * pitch;
                    float* ds_rows = ds + (i0 - begin) * pitch;
                    const std::size_t i1 = i0 + rows;
                    PrefetcherPair ahead;
                    if (context > tile)
                        ahead = {floats_at(q + i1 * d, kRows * d),
                                 floats_at(dout + i1 * d, kRows * d)};
                    scores_into(p_rows, pitch, rows_of(q + i0 * d, d), kt + t0 * width, rows,
                                columns, width, ahead);
                    scores_into(ds_rows, pitch, rows_of(dout + i0 * d, d), vt + t0 * width, rows,
                                columns, width, ahead);
                    for (std::size_t r = 0, i = i0; r < rows; ++r, ++i) {
                        if (context <= tile) {
                            next.prefetch(x, 3, i);
                            next.prefetch(dx, 3, i);
                            next.prefetch(dy, 1, i);
                            next.prefetch(y, 1, i);
                        }
                        softmax_backward(p_rows + r * pitch, ds_rows + r * pitch,
                                         smaller(t1, i + 1) - t0, columns, scale,
                                         norms[head * context + i], deltas[i]);
                    }
                    strip(dq + i0 * d, d, rows_of(ds_rows, pitch), k + t0 * d, d, rows, d, keys,
                          t0 > 0, ahead);
                };
                // Queries before a strip of keys do not see it. Those of the same strip have zeros
                // for later keys. A sum takes kBlock queries at a time, whatever the threads.
                const auto of_keys = [=](std::size_t j0, std::size_t rows) {
                    PrefetcherPair none;
                    for (std::size_t top = begin; top < end; top += kBlock) {
                        const std::size_t from = larger(j0, top);
                        const std::size_t to = smaller(top + kBlock, end);
                        if (from >= to) continue;
                        const std::size_t at = (from - begin) * pitch + j0 - t0;
                        strip(dk + (j0 - t0) * d, d, columns_of(ds + at, pitch), q + from * d, d,
                              rows, d, to - from, from > j0, none);
                        strip(dv + (j0 - t0) * d, d, columns_of(p + at, pitch), dout + from * d, d,
                              rows, d, to - from, from > j0, none);
                    }
                };
                for_strips(begin, end, kRows, (keys_end - t0) * width / 2, of_queries);
                for_strips(t0, keys_end, kRows, (end - begin) * width / 3, of_keys);
            }
            // The tile's own queries see no later keys, so their gradients are complete too.
            for_panels(t1 - t0, 24 * width, [=](std::size_t first, std::size_t rows) {
                for (std::size_t j = first; j < first + rows; ++j) {
                    float* dx_row = dx_head + (t0 + j) * stride;
                    copy_row(dx_row, dq + (t0 + j) * d, width);
                    copy_row(dx_row + all_heads, dk + j * d, width);
                    copy_row(dx_row + 2 * all_heads, dv + j * d, width);
                }
            });
        }
    }
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
