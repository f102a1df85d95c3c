// Matrix products by tiles of sums that stay in registers. Both factors are copied into panels that a tile reads from end to end.
// A panel of the right factor is copied just before it is used, and the next is prefetched meanwhile, since hardware prefetching
// stops at the ends of short rows. Source: Goto & van de Geijn, ACM TOMS 34(3), 2008, doi:10.1145/1356052.1356053.
//
// Names: m rows and n columns of the result, k products in each sum.
#pragma once
#include <new>

#include "layers_table.hpp"
#include "vector.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

constexpr std::size_t kHigh = kRegister == 16 ? 8 : 4, kWide = 3;  // a tile: rows, and registers in each row
constexpr std::size_t kDeep = 384, kLeft = 1 << 17;                // the most products between two writes of sums; floats of left panels
constexpr std::size_t kColumns = 4080, kLine = 64;                 // the most columns whose panels are kept; bytes
constexpr std::size_t kTogether = 4;                               // products of each sum between two steps of the loop

template <class T> INLINE T smaller(T a, T b) { return a < b ? a : b; }

// The part of a matrix from element (i, j) on.
INLINE Matrix from(Matrix x, std::size_t i, std::size_t j) {
    return {x.at + std::ptrdiff_t(i) * x.row + std::ptrdiff_t(j) * x.column, x.row, x.column};
}

// Memory to prefetch: runs of cache lines, at a distance of `stride` bytes.
struct Ahead {
    const char* at;
    std::size_t lines, runs;
    std::ptrdiff_t stride;
    std::size_t line = 0;
    INLINE void ask() {
        if (!runs) return;
        __builtin_prefetch(at + line * kLine, 0, 2);
        if (++line == lines) {
            line = 0;
            --runs;
            at += stride;
        }
    }
};

// c (kHigh rows, COLUMNS registers) = start + a b, or c + a b if `add`; start: one row.
template <int COLUMNS, class Next>
void sums_into(float* c, std::size_t ldc, const float* start, const float* a, const float* b, std::size_t k, bool add, Next& ahead) {
    R sum[kHigh][COLUMNS];
    for (std::size_t r = 0; r < kHigh; ++r)
        for (int j = 0; j < COLUMNS; ++j) {
            sum[r][j] = load<R>(start + j * kRegister);
            __builtin_prefetch(c + r * ldc + j * kRegister, 1);
        }
    const auto add_products = [&](const float* a, const float* b) INLINED {
        R right[COLUMNS];
        for (int j = 0; j < COLUMNS; ++j) right[j] = load<R>(b + j * kRegister);
        for (std::size_t r = 0; r < kHigh; ++r) {
            const R left = in_register(a[r]);
            for (int j = 0; j < COLUMNS; ++j) sum[r][j] += left * right[j];
        }
    };
    std::size_t i = 0;
    for (; i + kTogether <= k; i += kTogether, a += kTogether * kHigh, b += kTogether * COLUMNS * kRegister) {
        ahead.ask();
#pragma GCC unroll 4
        for (std::size_t next = 0; next < kTogether; ++next) add_products(a + next * kHigh, b + next * COLUMNS * kRegister);
    }
    for (; i < k; ++i, a += kHigh, b += COLUMNS * kRegister) add_products(a, b);
    for (std::size_t r = 0; r < kHigh; ++r)
        for (int j = 0; j < COLUMNS; ++j) {
            float* to = c + r * ldc + j * kRegister;
            store(to, add ? load<R>(to) + sum[r][j] : sum[r][j]);
        }
}

// Panels of kHigh rows, column by column; missing rows are zero.
void pack_left(float* out, Matrix a, std::size_t m, std::size_t k) {
    for (std::size_t i = 0; i < m; i += kHigh, out += k * kHigh) {
        const std::size_t rows = smaller(kHigh, m - i);
        const float* x = a.at + std::ptrdiff_t(i) * a.row;
        std::size_t j = 0;
        if (rows == kHigh && a.row == 1)
            for (; j < k; ++j) std::memcpy(out + j * kHigh, x + std::ptrdiff_t(j) * a.column, kHigh * sizeof(float));
        if (rows == kHigh && a.column == 1)
            for (; j + kRegister <= k; j += kRegister) {
                R square[kHigh];
                for (std::size_t r = 0; r < kHigh; ++r) square[r] = load<R>(x + std::ptrdiff_t(r) * a.row + j);
                turn<kHigh>(square);
                for (std::size_t r = 0; r < kHigh; ++r) store(out + j * kHigh + r * kRegister, square[r]);
            }
        for (; j < k; ++j)
            for (std::size_t r = 0; r < kHigh; ++r)
                out[j * kHigh + r] = r < rows ? x[std::ptrdiff_t(r) * a.row + std::ptrdiff_t(j) * a.column] : 0.0f;
    }
}

// One panel of `wide` columns, row by row; columns from n on are zero.
void pack_right(float* out, Matrix b, std::size_t k, std::size_t n, std::size_t wide) {
    std::size_t i = 0;
    if (n == wide && b.column == 1)
        for (; i < k; ++i)
            for (std::size_t j = 0; j < wide; j += kRegister) store(out + i * wide + j, load<R>(b.at + std::ptrdiff_t(i) * b.row + j));
    if (n == wide && b.row == 1)
        for (; i + kRegister <= k; i += kRegister)
            for (std::size_t j = 0; j < wide; j += kRegister) {
                R square[kRegister];
                for (std::size_t r = 0; r < kRegister; ++r) square[r] = load<R>(b.at + std::ptrdiff_t(j + r) * b.column + i);
                turn<kRegister>(square);
                for (std::size_t r = 0; r < kRegister; ++r) store(out + (i + r) * wide + j, square[r]);
            }
    for (; i < k; ++i)
        for (std::size_t j = 0; j < wide; ++j)
            out[i * wide + j] = j < n ? b.at[std::ptrdiff_t(i) * b.row + std::ptrdiff_t(j) * b.column] : 0.0f;
}

// A thread's scratch memory, which products reuse: 7 MB at most.
struct Panels {
    static constexpr std::align_val_t kPage{4096};
    float* memory = nullptr;
    std::size_t size = 0;
    ~Panels() { ::operator delete(memory, kPage); }
    float* of(std::size_t floats) {
        if (size < floats) {
            ::operator delete(memory, kPage);
            memory = nullptr;
            size = 0;
            memory = static_cast<float*>(::operator new(floats * sizeof(float), kPage));
            size = floats;
        }
        return memory;
    }
};

std::size_t registers_of(std::size_t columns) {  // of the next panel; two and two rather than three and one
    const std::size_t left = (columns + kRegister - 1) / kRegister;
    return left == 4 ? 2 : smaller(left, kWide);
}

Ahead lines_of(Matrix b, std::size_t k, std::size_t n) {
    const bool by_row = b.column == 1;
    const std::size_t run = (by_row ? n : k) * sizeof(float), runs = by_row ? k : n;
    const std::ptrdiff_t stride = (by_row ? b.row : b.column) * std::ptrdiff_t(sizeof(float));
    return {reinterpret_cast<const char*>(b.at), (run + kLine - 1) / kLine, runs, stride};
}

struct Panel {
    const float *left, *right, *start;
    std::size_t rows, columns, registers, k;
    bool add;
};

// The tiles of one panel of columns, from top to bottom.
template <class Next>
void panel_into(float* out, std::size_t ld, const Panel& panel, Next ahead) {
    const std::size_t wide = panel.registers * kRegister;
    const auto tile = panel.registers == 3 ? sums_into<3, Next> : panel.registers == 2 ? sums_into<2, Next> : sums_into<1, Next>;
    for (std::size_t i = 0; i < panel.rows; i += kHigh, out += kHigh * ld) {
        const float* left = panel.left + i * panel.k;
        const std::size_t rows = smaller(kHigh, panel.rows - i);
        if (rows == kHigh && panel.columns == wide) {
            tile(out, ld, panel.start, left, panel.right, panel.k, panel.add, ahead);
            continue;
        }
        float edge[kHigh * kWide * kRegister];
        tile(edge, wide, panel.start, left, panel.right, panel.k, false, ahead);
        for (std::size_t r = 0; r < rows; ++r)
            for (std::size_t j = 0; j < panel.columns; ++j)
                out[r * ld + j] = panel.add ? out[r * ld + j] + edge[r * wide + j] : edge[r * wide + j];
    }
}

// out = or += a b, for few enough products that panels of both factors stay in the L2 cache.
void slice_into(float* out, std::size_t ld, Matrix a, Matrix b, const float* bias, std::size_t m, std::size_t n, std::size_t k, bool add) {
    static thread_local Panels panels;
    const std::size_t together = smaller(round_up(m, kHigh), kLeft / larger<std::size_t>(k, 1) / kHigh * kHigh);
    const bool once = together >= m;  // else the right panels are kept for the next rows
    float* left = panels.of(k * (together + (once ? kWide * kRegister : round_up(n, kRegister))) + 1024);
    for (std::size_t i = 0; i < m; i += together) {
        const std::size_t rows = smaller(together, m - i);
        pack_left(left, from(a, i, 0), rows, k);
        float* right = left + k * together;
        for (std::size_t j = 0; j < n;) {
            const std::size_t registers = registers_of(n - j), wide = registers * kRegister, columns = smaller(wide, n - j);
            Ahead ahead{};
            if (i == 0) {
                pack_right(right, from(b, 0, j), k, columns, wide);
                if (j + wide < n) ahead = lines_of(from(b, 0, j + wide), k, smaller(wide, n - j - wide));
            }
            float start[kWide * kRegister] = {};
            if (bias) std::memcpy(start, bias + j, columns * sizeof(float));
            panel_into(out + i * ld + j, ld, {left, right, start, rows, columns, registers, k, add}, ahead);
            j += wide;
            if (!once) right += k * wide;
        }
    }
}

// How many of k products are added up between two writes of sums.
std::size_t depth(std::size_t k) {
    const std::size_t slices = larger<std::size_t>((k + kDeep - 1) / kDeep, 1);
    return larger<std::size_t>(round_up((k + slices - 1) / slices, 8), 8);
}

void product(float* out, Matrix a, Matrix b, const float* bias, std::size_t m, std::size_t n, std::size_t k) {
    const std::size_t deep = depth(k);
    for (std::size_t j = 0; j < n; j += kColumns)
        for (std::size_t done = 0; done == 0 || done < k; done += deep)
            slice_into(out + j, n, from(a, 0, done), from(b, done, j), bias && done == 0 ? bias + j : nullptr, m, smaller(kColumns, n - j),
                       smaller(deep, k - done), done > 0);
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
