// Products with a right factor that was packed once, such as weights for inference. Its panels are in the order in which a
// product reads them, so for few rows only reading the factor limits the speed. Each sum has the order of products.hpp, which
// depends only on k: a row has the same bits in any batch.
#pragma once
#include "products.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

// Prefetches consecutive cache lines, LINES at a time.
template <int LINES>
struct Behind {
    const char *at, *end;
    INLINE void ask() {
        if (at >= end) return;
#pragma GCC unroll 8
        for (int i = 0; i < LINES; ++i) __builtin_prefetch(at + i * kLine, 0, 2);
        at += LINES * kLine;
    }
};

void pack(float* out, const float* weight, std::ptrdiff_t row, std::ptrdiff_t column, std::size_t n, std::size_t k) {
    const std::size_t deep = depth(k);
    for (std::size_t done = 0; done < k; done += deep)
        for (std::size_t j = 0, here = smaller(deep, k - done); j < n;) {
            const std::size_t wide = registers_of(n - j) * kRegister;
            pack_right(out, from({weight, row, column}, done, j), here, smaller(wide, n - j), wide);
            out += here * wide;
            j += wide;
        }
}

// out = or += the products `done` to `done + here` of each sum, for rows that fit the panels' memory.
void packed_slice_into(float* out, Matrix x, const float* right, const float* bias, std::size_t rows, std::size_t n, std::size_t here, bool add) {
    static thread_local Panels panels;
    float* left = panels.of(round_up(rows, kHigh) * here);
    pack_left(left, x, rows, here);
    for (std::size_t j = 0; j < n;) {
        const std::size_t registers = registers_of(n - j), wide = registers * kRegister, columns = smaller(wide, n - j);
        float start[kWide * kRegister] = {};
        if (bias) std::memcpy(start, bias + j, columns * sizeof(float));
        const Panel panel{left, right, start, rows, columns, registers, here, add};
        right += here * wide;
        const char *next = reinterpret_cast<const char*>(right), *end = next + here * wide * sizeof(float);
        if (rows <= kHigh) panel_into(out + j, n, panel, Behind<6>{next, end});
        else panel_into(out + j, n, panel, Behind<3>{next, end});
        j += wide;
    }
}

void packed_product(float* out, const float* x, const float* packed, const float* bias, std::size_t m, std::size_t n, std::size_t k) {
    const std::size_t deep = depth(k), together = kLeft / deep / kHigh * kHigh;
    for (std::size_t i = 0; i < m; i += together)
        for (std::size_t done = 0; done == 0 || done < k; done += deep)
            packed_slice_into(out + i * n, {x + i * k + done, std::ptrdiff_t(k), 1}, packed + done * round_up(n, kRegister),
                              done == 0 ? bias : nullptr, smaller(together, m - i), n, smaller(deep, k - done), done > 0);
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
