// Products of f32 rows with a packed int4 matrix; a column's weights have a scale for each `group`
// inputs.
//
// The inputs of a group become int16, the largest 32767. So sums within a group are exact integers,
// and every instruction set gives the same bits; groups are summed in f32, in order. For few rows,
// reading the matrix limits the speed; it is never expanded to f32.
//
// Packed (ops/reference/packed.py): panels of 16 columns, of which each group has 16 scales, then
// 64 bytes for each 8 inputs: two words of 16 bits for each column, one of the even and one of the
// odd inputs. A word has four levels plus 8, the first in its low bits.
#pragma once
#include "levels.hpp"

namespace hpcai::cpu::LEVELS {
namespace {

// The inputs that are unpacked together, and the bytes of their weights
constexpr std::size_t kStep = 8;
constexpr std::size_t kStepBytes = 64;

// The header of a row's inputs in a group, which their int16 levels follow. `zero_point_term` is 8
// times their sum, since weights are stored plus 8.
struct Inputs {
    float scale;
    std::int32_t zero_point_term;
};
constexpr std::size_t kHead = sizeof(Inputs) / sizeof(std::int16_t);

// n inputs of a group; the others are 0. With NaN or infinity among them all products are NaN.
void round16_into(std::int16_t* out, const float* x, std::size_t n, std::size_t group) {
    constexpr float kRoundingMagic = 0x1.8p23f;  // see round_into
    constexpr float kSmallest = 0x1p-126f;       // the smallest normal f32
    std::uint32_t absmax_bits = 0;
    for (std::size_t i = 0; i < n; ++i) {
        std::uint32_t bits;
        std::memcpy(&bits, x + i, sizeof bits);
        bits &= 0x7fffffffu;
        absmax_bits = bits > absmax_bits ? bits : absmax_bits;
    }
    float absmax;
    std::memcpy(&absmax, &absmax_bits, sizeof absmax);
    const bool finite = absmax_bits < 0x7f800000u;
    const float scale = absmax / 32767 > kSmallest ? absmax / 32767 : kSmallest;
    std::int16_t* levels = out + kHead;
    std::int32_t sum = 0;
    if (finite)
        for (std::size_t i = 0; i < n; ++i) {
            const std::int32_t level =
                std::int32_t((x[i] / scale + kRoundingMagic) - kRoundingMagic);
            levels[i] = std::int16_t(level);
            sum += level;
        }
    for (std::size_t i = finite ? n : 0; i < group; ++i) levels[i] = 0;
    const Inputs head{finite ? scale : __builtin_nanf(""), 8 * sum};
    std::memcpy(out, &head, sizeof head);
}

struct Panel4 {
    const std::int16_t* left;  // rows of groups of inputs, with stride `length`
    const std::uint8_t* weights;
    const float* bias;
    std::size_t length, columns, k, group;
};

template <std::size_t ROWS>
void panel4_into(float* out, std::size_t ld, const Panel4& panel) {
    float totals[ROWS][kColumns] = {};
    float scales[kColumns];
    const std::int16_t* left = panel.left;
    const std::uint8_t* at = panel.weights;
    for (std::size_t done = 0; done < panel.k; done += panel.group, left += kHead + panel.group) {
        std::memcpy(scales, at, sizeof scales);
        at += sizeof scales;
        Sums sums[ROWS];
        for (Sums& row : sums) row = zeros();
        const std::size_t group_inputs =
            panel.k - done < panel.group ? panel.k - done : panel.group;
        for (std::size_t i = 0; i < group_inputs; i += kStep, at += kStepBytes) {
            Pairs words = load_pairs(at);
            if constexpr (ROWS == 1)
                for (std::size_t pair = i; pair < i + kStep; pair += 2, words = shifted(words))
                    add(sums[0], left + kHead + pair, low_nibbles(words));
            else
#pragma GCC unroll 1  // else sums spill from their registers
                for (std::size_t pair = i; pair < i + kStep; pair += 2, words = shifted(words)) {
                    const Pairs right = low_nibbles(words);
                    for (std::size_t r = 0; r < ROWS; ++r)
                        add(sums[r], left + r * panel.length + kHead + pair, right);
                }
        }
        for (std::size_t r = 0; r < ROWS; ++r) {
            Inputs inputs;
            std::memcpy(&inputs, left + r * panel.length, sizeof inputs);
            std::int32_t integer_sums[kColumns];
            store(integer_sums, sums[r]);
            for (std::size_t j = 0; j < kColumns; ++j)
                totals[r][j] +=
                    float(integer_sums[j] - inputs.zero_point_term) * (inputs.scale * scales[j]);
        }
    }
    for (std::size_t r = 0; r < ROWS; ++r)
        for (std::size_t j = 0; j < panel.columns; ++j)
            out[r * ld + j] = panel.bias ? totals[r][j] + panel.bias[j] : totals[r][j];
}

void int4_product(float* out, const float* x, const std::uint8_t* packed, const float* bias,
                  std::size_t m, std::size_t n, std::size_t k, std::size_t group) {
    static thread_local Rows memory;
    const std::size_t groups = (k + group - 1) / group;
    const std::size_t length = groups * (kHead + group);
    const std::size_t panel_bytes =
        groups * (kColumns * sizeof(float) + group / kStep * kStepBytes);
    std::int16_t* left = memory.of<std::int16_t>((m < kRowsPerPass ? m : kRowsPerPass) * length);
    for (std::size_t i = 0; i < m; i += kRowsPerPass) {
        const std::size_t rows = m - i < kRowsPerPass ? m - i : kRowsPerPass;
        for (std::size_t r = 0; r < rows; ++r)
            for (std::size_t g = 0; g < groups; ++g) {
                const std::size_t count = k - g * group < group ? k - g * group : group;
                round16_into(left + r * length + g * (kHead + group), x + (i + r) * k + g * group,
                             count, group);
            }
        for (std::size_t j = 0; j < n; j += kColumns) {
            const std::size_t columns = n - j < kColumns ? n - j : kColumns;
            Panel4 panel{left,
                         packed + j / kColumns * panel_bytes,
                         bias ? bias + j : nullptr,
                         length,
                         columns,
                         k,
                         group};
            std::size_t r = 0;
            for (; r + kRows <= rows; r += kRows, panel.left += kRows * length)
                panel4_into<kRows>(out + (i + r) * n + j, n, panel);
            for (; r < rows; ++r, panel.left += length)
                panel4_into<1>(out + (i + r) * n + j, n, panel);
        }
    }
}

}  // namespace
}  // namespace hpcai::cpu::LEVELS
