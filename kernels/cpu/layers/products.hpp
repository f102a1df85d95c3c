// Matrix products. A block of the right factor is copied into panels, which stay in the L2 cache.
// The left factor passes them once, a few rows at a time, and is read in place if its rows are
// contiguous.
// Source: Goto & van de Geijn, ACM TOMS 34(3), 2008, doi:10.1145/1356052.1356053.
//
// The order of a sum depends only on k. So an element has the same bits in any batch, and wherever
// the factors lie.
#pragma once
#include <unistd.h>

#include "tile.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

constexpr Offset kRight = 9 << 14;  // the maximum floats of a block of the right factor
// rows of the left factor that are prefetched together, and copied unless they are contiguous
constexpr Offset kStripRows = 48;

thread_local KeptMemory<float> scratch_panels;

// Copy x (m, n) to rows of `wide` floats, a multiple of a register; columns from n on are zero.
void pack_rows_of(float* out, Matrix x, Offset m, Offset n, Offset wide) {
    constexpr Offset kSide = kRegister;
    const Offset full_columns = n / kSide * kSide;
    Offset rows = 0;  // that are copied or transposed in registers
    if (x.column == 1)
        rows = m;
    else if (x.row == 1)
        rows = m / kSide * kSide;
    if (x.column == 1)
        for (Offset i = 0; i < m; ++i)
            for (Offset j = 0; j < full_columns; j += kSide)
                store(out + i * wide + j, load<R>(x.at + i * x.row + j));
    else
        for (Offset j = 0; j < full_columns; j += kSide)
            for (Offset i = 0; i < rows; i += kSide) {
                R square[kSide];
                for (Offset r = 0; r < kSide; ++r)
                    square[r] = load<R>(x.at + (j + r) * x.column + i);
                transpose<kSide>(square);
                for (Offset r = 0; r < kSide; ++r) store(out + (i + r) * wide + j, square[r]);
            }
    for (Offset i = full_columns == wide ? rows : 0; i < m; ++i)
        for (Offset j = i < rows ? full_columns : 0; j < wide; ++j)
            out[i * wide + j] = j < n ? x.at[i * x.row + j * x.column] : 0.0f;
}

// Copy b (k, n) to panels of kTileColumns columns; the last panel is as wide as its registers.
void pack_panels(float* out, Matrix b, Offset k, Offset n) {
    for (Offset j = 0; j < n; j += kTileColumns) {
        const Offset columns = smaller(kTileColumns, n - j);
        pack_rows_of(out + j * k, submatrix(b, 0, j), k, columns, round_up(columns, kRegister));
    }
}

// out (m, n) = a times the panels + bias (a row, or null), or out += that if `add`. strip: memory
// for kStripRows * k floats.
void block_into(float* out, Offset ld, Matrix a, const float* panels, const float* bias, Offset m,
                Offset n, Offset k, bool add, float* strip, Prefetcher2d next_block) {
    const bool in_place = a.column == 1;
    PrefetcherPair ahead{{}, next_block};
    float last_bias[kTileColumns] = {};
    const Offset last = (n - 1) / kTileColumns * kTileColumns;
    if (bias) std::memcpy(last_bias, bias + last, (n - last) * sizeof(float));
    for (Offset first = 0; first < m; first += kStripRows) {
        const Offset count = smaller(kStripRows, m - first);
        const Offset wide = round_up(count, kRegister);
        Matrix left = submatrix(a, first, 0);
        if (!in_place) {
            pack_rows_of(strip, {left.at, left.column, left.row}, k, count, wide);
            left = {strip, 1, wide};
        }
        ahead.first = first + count < m ? Prefetcher2d(submatrix(a, first + count, 0),
                                                       smaller(kStripRows, m - first - count), k)
                                        : Prefetcher2d();
        for (Offset i = 0, rows; i < count; i += rows) {
            rows = tile_rows(count - i);
            for (Offset j = 0; j < n; j += kTileColumns) {
                const Offset columns = smaller(kTileColumns, n - j);
                const float* start = kZeros;
                if (bias) start = j == last ? last_bias : bias + j;
                const Factors factors{submatrix(left, i, 0), panels + j * k,
                                      Offset(round_up(columns, kRegister)), k, start};
                tile_into(out + (first + i) * ld + j, ld, factors, rows, columns, add, ahead);
            }
        }
    }
}

// The floats of a block of the right factor: at most 9/16 of the L2 cache, of which 1 MiB then
// takes 384 x 384. Results do not depend on it.
Offset block_floats() {
#if defined(_SC_LEVEL2_CACHE_SIZE)
    static const Offset cache = sysconf(_SC_LEVEL2_CACHE_SIZE);
    if (cache > 0)
        return smaller(kRight, larger<Offset>(cache / 16 * 9 / sizeof(float), kRight / 4));
#endif
    return kRight / 2;
}

void product(float* out, Offset ld, Matrix a, Matrix b, const float* bias, Offset m, Offset n,
             Offset k, bool add) {
    const Offset slice_depth = depth(k);
    // Blocks are equally wide, since each reads the whole left factor.
    const Offset widest = block_floats() / slice_depth / kTileColumns * kTileColumns;
    const Offset blocks = larger<Offset>((n + widest - 1) / widest, 1);
    const Offset wide = round_up((n + blocks - 1) / blocks, kTileColumns);
    float* strip = scratch_panels.of(kStripRows * kMaxDepth + kRight);
    float* panels = strip + kStripRows * kMaxDepth;
    for (Offset done = 0; done == 0 || done < k; done += slice_depth)
        for (Offset j = 0, terms = smaller(slice_depth, k - done); j < n; j += wide) {
            const Offset columns = smaller(wide, n - j);
            const Offset next_j = j + wide < n ? j + wide : 0;
            const Offset next = next_j ? done : done + slice_depth;
            const Prefetcher2d ahead =
                next < k ? Prefetcher2d(submatrix(b, next, next_j), smaller(slice_depth, k - next),
                                        smaller(wide, n - next_j))
                         : Prefetcher2d();
            pack_panels(panels, submatrix(b, done, j), terms, columns);
            block_into(out + j, ld, submatrix(a, 0, done), panels,
                       bias && done == 0 ? bias + j : nullptr, m, columns, terms, add || done > 0,
                       strip, ahead);
        }
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
