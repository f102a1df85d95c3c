// Products of rows, rounded to 8 bits, with a packed int8 matrix. Sums are exact in int32, so that
// every instruction set gives the same bits: instructions that saturate sums of 16 bits are not
// used.
//
// quantized.hpp lists the definitions that the including file must provide.
//
// Names: m rows and n columns of the result, k products in each sum. A panel: kColumns columns;
// their sums, then their weights.
#pragma once
#include <cstring>
#include <new>

#include "levels_table.hpp"

namespace hpcai::cpu::LEVELS {
namespace {

constexpr std::size_t kColumns = 16;
constexpr std::size_t kRowsPerPass = 64;  // rows whose levels are kept at a time

inline std::size_t padded_depth(std::size_t k) { return (k + 3) / 4 * 4; }
inline std::size_t panel_bytes(std::size_t k) {
    return kColumns * (padded_depth(k) + sizeof(std::int32_t));
}

void pack(std::uint8_t* packed, const std::int8_t* weight, std::ptrdiff_t row,
          std::ptrdiff_t column, std::size_t n, std::size_t k) {
    for (std::size_t first = 0; first < n; first += kColumns, packed += panel_bytes(k)) {
        std::int32_t sums[kColumns] = {};
        std::uint8_t* out = packed + sizeof sums;
        for (std::size_t i = 0; i < padded_depth(k); i += kStepInputs)
            for (std::size_t j = 0; j < kColumns; ++j)
                for (std::size_t next = i; next < i + kStepInputs; ++next) {
                    const bool inside = next < k && first + j < n;
                    const std::int8_t level = inside ? weight[std::ptrdiff_t(next) * row +
                                                              std::ptrdiff_t(first + j) * column]
                                                     : 0;
                    sums[j] += level;
                    *out++ = std::uint8_t(level);
                }
        std::memcpy(packed, sums, sizeof sums);
    }
}

// Round one row to levels; elements beyond k are multiplied by zero.
void round_into(Level* out, const float* x, std::size_t k, Scaled8 quantization) {
    // adding it leaves no bits for fractions, and so rounds to even
    constexpr float kRoundingMagic = 0x1.8p23f;
    const float low = -quantization.zero;
    const float high = 255.0f - quantization.zero;
    for (std::size_t i = 0; i < k; ++i) {
        float level = x[i] / quantization.scale;
        level = level > low ? level : low;  // also NaN
        level = level < high ? level : high;
        out[i] = Level(std::int32_t((level + kRoundingMagic) - kRoundingMagic + quantization.zero));
    }
    for (std::size_t i = k; i < padded_depth(k); ++i) out[i] = 0;
}

// Levels of a thread's rows. No std::vector: its code would be shared with files for older
// processors.
struct Rows {
    void* memory = nullptr;
    std::size_t bytes = 0;
    ~Rows() { ::operator delete(memory); }
    template <class T>
    T* of(std::size_t levels) {
        if (bytes < levels * sizeof(T)) {
            ::operator delete(memory);
            memory = nullptr;
            bytes = 0;
            memory = ::operator new(levels * sizeof(T));
            bytes = levels * sizeof(T);
        }
        return static_cast<T*>(memory);
    }
};

struct Tile {
    const Level* left;
    const std::uint8_t* panels;
    const float *scales, *bias;
    std::size_t n, k;  // columns that are left, and products
    Scaled8 quantization;
};

// Finish a panel's columns of one row: subtract the zero point's term, and apply scales and bias.
inline void finish(float* out, const std::int32_t* sums, const std::int32_t* weights,
                   const Tile& tile, std::size_t first) {
    const std::size_t columns = tile.n - first < kColumns ? tile.n - first : kColumns;
    // unsigned, as bytes that `pack` did not write may overflow
    const std::uint32_t zero = std::uint32_t(tile.quantization.zero);
    for (std::size_t j = 0; j < columns; ++j) {
        const auto sum = std::int32_t(std::uint32_t(sums[j]) - zero * std::uint32_t(weights[j]));
        const float y = float(sum) * (tile.quantization.scale * tile.scales[first + j]);
        out[first + j] = tile.bias ? y + tile.bias[first + j] : y;
    }
}

template <std::size_t ROWS, std::size_t PANELS>
void tile_into(float* out, std::size_t ld, const Tile& tile) {
    const std::size_t length = padded_depth(tile.k);
    const std::size_t bytes = panel_bytes(tile.k);
    Sums sums[ROWS][PANELS];
    for (auto& row : sums)
        for (Sums& panel : row) panel = zeros();
    const std::uint8_t* weights = tile.panels + kColumns * sizeof(std::int32_t);
    for (std::size_t i = 0; i < length; i += kStepInputs, weights += kColumns * kStepInputs)
        for (std::size_t p = 0; p < PANELS; ++p) {
            const auto right = load(weights + p * bytes);
            for (std::size_t r = 0; r < ROWS; ++r)
                add(sums[r][p], tile.left + r * length + i, right);
        }
    for (std::size_t r = 0; r < ROWS; ++r)
        for (std::size_t p = 0; p < PANELS; ++p) {
            std::int32_t integer_sums[kColumns], columns[kColumns];
            store(integer_sums, sums[r][p]);
            std::memcpy(columns, tile.panels + p * bytes, sizeof columns);
            finish(out + r * ld, integer_sums, columns, tile, p * kColumns);
        }
}

template <std::size_t PANELS>
void rows_into(float* out, std::size_t ld, Tile tile, std::size_t rows) {
    for (; rows >= kRows;
         rows -= kRows, out += kRows * ld, tile.left += kRows * padded_depth(tile.k))
        tile_into<kRows, PANELS>(out, ld, tile);
    for (; rows; --rows, out += ld, tile.left += padded_depth(tile.k))
        tile_into<1, PANELS>(out, ld, tile);
}

void product(float* out, const float* x, const std::uint8_t* packed, const float* scales,
             const float* bias, std::size_t m, std::size_t n, std::size_t k, float scale,
             float zero) {
    static thread_local Rows memory;
    Level* left = memory.of<Level>((m < kRowsPerPass ? m : kRowsPerPass) * padded_depth(k));
    const std::size_t panels = (n + kColumns - 1) / kColumns;
    for (std::size_t i = 0; i < m; i += kRowsPerPass) {
        const std::size_t rows = m - i < kRowsPerPass ? m - i : kRowsPerPass;
        const std::size_t panels_per_tile = rows < kRows ? 4 : kPanels;
        for (std::size_t r = 0; r < rows; ++r)
            round_into(left + r * padded_depth(k), x + (i + r) * k, k, {scale, zero});
        for (std::size_t p = 0; p < panels;) {
            const std::size_t j = p * kColumns;
            const Tile tile{left,         packed + p * panel_bytes(k),
                            scales + j,   bias ? bias + j : nullptr,
                            n - j,        k,
                            {scale, zero}};
            const bool is_full_tile = panels - p >= panels_per_tile;
            auto run = rows_into<1>;
            if (is_full_tile) run = panels_per_tile == 4 ? rows_into<4> : rows_into<kPanels>;
            run(out + i * n + j, n, tile, rows);
            p += is_full_tile ? panels_per_tile : 1;
        }
    }
}

}  // namespace
}  // namespace hpcai::cpu::LEVELS
