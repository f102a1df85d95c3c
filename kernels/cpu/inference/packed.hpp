// Products with a right factor that was packed once, such as weights for inference. Its panels are
// in the order in which a product reads them, so for few rows only reading the factor limits the
// speed. Each sum has the order of products.hpp, which depends only on k: a row has the same bits
// in any batch.
#pragma once
#include "../layers/products.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

// Prefetches consecutive cache lines.
struct LinearPrefetcher {
    static constexpr int kLines = 8;
    std::uintptr_t at, end;
    INLINE void prefetch() {
        if (at >= end) return;
#pragma GCC unroll 8
        for (int i = 0; i < kLines; ++i)
            __builtin_prefetch(reinterpret_cast<const void*>(at + i * kLine), 0, 2);
        at += kLines * kLine;
    }
};

void pack(float* out, const float* weight, Offset row, Offset column, Offset n, Offset k) {
    const Offset slice_depth = depth(k);
    for (Offset done = 0; done < k; done += slice_depth)
        pack_panels(out + done * round_up(n, kRegister), submatrix({weight, row, column}, done, 0),
                    smaller(slice_depth, k - done), n);
}

// out (m, n) = x times the panels + bias (a row, or null), or out += that if `add`. Each panel is
// read once, while the next is prefetched.
void packed_slice_into(float* out, Matrix x, const float* panels, const float* bias, Offset m,
                       Offset n, Offset k, bool add) {
    for (Offset j = 0; j < n; j += kTileColumns) {
        const Offset columns = smaller(kTileColumns, n - j);
        const Offset padded_columns = round_up(columns, kRegister);
        float start[kTileColumns] = {};
        if (bias) std::memcpy(start, bias + j, columns * sizeof(float));
        const std::uintptr_t next =
            reinterpret_cast<std::uintptr_t>(panels + (j + padded_columns) * k);
        LinearPrefetcher ahead{next, next + k * padded_columns * sizeof(float)};
        for (Offset i = 0, rows; i < m; i += rows) {
            rows = tile_rows(m - i);
            tile_into(out + i * n + j, n,
                      {submatrix(x, i, 0), panels + j * k, padded_columns, k, start}, rows, columns,
                      add, ahead);
        }
    }
}

void packed_product(float* out, const float* x, const float* packed, const float* bias, Offset m,
                    Offset n, Offset k) {
    const Offset slice_depth = depth(k);
    const Offset rows_per_pass = block_floats() / slice_depth / kTileRows * kTileRows;
    for (Offset i = 0; i < m; i += rows_per_pass)
        for (Offset done = 0; done == 0 || done < k; done += slice_depth) {
            const Matrix left{x + i * k + done, k, 1};
            const float* panels = packed + done * round_up(n, kRegister);
            const Offset rows = smaller(rows_per_pass, m - i);
            packed_slice_into(out + i * n, left, panels, done == 0 ? bias : nullptr, rows, n,
                              smaller(slice_depth, k - done), done > 0);
        }
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
