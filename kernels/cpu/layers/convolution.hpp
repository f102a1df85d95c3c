// Convolutions without im2col in memory. Forward, the input's gradient and the weight's gradient
// are all products whose left factor is read in place from a few padded images: element (r, i) lies
// at rows[r] + steps[i], with two tables of offsets.
// Source: Dukhan, "The indirect convolution algorithm", arXiv:1907.02129.
//
// winograd.hpp takes the 3x3 convolutions for which it is faster. An image's results do not depend
// on the other images of its batch.
#pragma once
#include "products.hpp"
#include "window.hpp"
#include "winograd.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

constexpr Offset kSteps = 400;  // the most products between two writes of sums

thread_local KeptMemory<Offset> scratch_pixels, scratch_taps, scratch_places;

// Element (r, i) of the left factor lies at at[rows[r] + steps[i]].
struct Indirect {
    const float* at;
    const Offset *rows, *steps;
};

// Rows of out, at `places`, = start + a b, or out + a b if `add`. A tile has `m` rows, `n` columns
// and `k` steps.
template <int REGISTERS>
void indirect_tile(float* out, const Offset* places, Indirect a, const float* b, Offset ldb,
                   const float* start, Offset m, Offset n, Offset k, bool add) {
    const float* left[kTileRows];
    R sum[kTileRows][REGISTERS];
    for (int r = 0; r < kTileRows; ++r) {
        left[r] = a.at + a.rows[r < m ? r : 0];
        for (int j = 0; j < REGISTERS; ++j) sum[r][j] = load<R>(start + j * kRegister);
    }
#pragma GCC unroll 2
    for (Offset i = 0; i < k; ++i, b += ldb) {
        const Offset step = a.steps[i];
        R right[REGISTERS];
        for (int j = 0; j < REGISTERS; ++j) right[j] = load<R>(b + j * kRegister);
        for (int r = 0; r < kTileRows; ++r) {
            const R factor = in_register(left[r][step]);
            for (int j = 0; j < REGISTERS; ++j) sum[r][j] += factor * right[j];
        }
    }
    if (m == kTileRows && n == Offset(REGISTERS * kRegister)) {
#pragma GCC unroll 6
        for (int r = 0; r < kTileRows; ++r) {
            float* to = out + places[r];
            for (int j = 0; j < REGISTERS; ++j)
                store(to + j * kRegister,
                      add ? load<R>(to + j * kRegister) + sum[r][j] : sum[r][j]);
        }
        return;
    }
    float tile[kTileRows][REGISTERS * kRegister];
#pragma GCC unroll 6
    for (int r = 0; r < kTileRows; ++r)
        for (int j = 0; j < REGISTERS; ++j) store(tile[r] + j * kRegister, sum[r][j]);
    for (Offset r = 0; r < m; ++r) {
        float* to = out + places[r];
        for (Offset j = 0; j < n; ++j) to[j] = add ? to[j] + tile[r][j] : tile[r][j];
    }
}

// Row r of the result (m, n), at out + places[r], becomes a b + bias, or grows by that if `add`. b:
// k rows of round_up(n, kRegister) floats. bias may be null.
void indirect_product(float* out, const Offset* places, Indirect a, const float* b,
                      const float* bias, Offset m, Offset n, Offset k, bool add) {
    const Offset ldb = round_up(n, kRegister);
    const Offset slices = larger<Offset>((k + kSteps - 1) / kSteps, 1);
    for (Offset j = 0, columns; j < n; j += columns) {
        const Offset remaining = (ldb - j) / kRegister;
        const Offset panels = (remaining + kTileRegisters - 1) / kTileRegisters;
        const Offset registers = (remaining + panels - 1) / panels;
        columns = smaller<Offset>(registers * kRegister, n - j);
        auto tile = registers == 1 ? indirect_tile<1> : indirect_tile<2>;
        if constexpr (kTileRegisters == 4) {
            if (registers == 3) tile = indirect_tile<3>;
            if (registers == 4) tile = indirect_tile<4>;
        }
        for (Offset slice = 0; slice < slices; ++slice) {
            const Offset first = k * slice / slices;
            const Offset steps = k * (slice + 1) / slices - first;
            float start[kTileRegisters * kRegister] = {};
            if (bias && slice == 0) std::memcpy(start, bias + j, columns * sizeof(float));
            for (Offset r = 0; r < m; r += kTileRows)
                tile(out + j, places + r, {a.at, a.rows + r, a.steps + first}, b + first * ldb + j,
                     ldb, start, smaller<Offset>(kTileRows, m - r), columns, steps,
                     add || slice > 0);
        }
    }
}

// The same for a depthwise convolution: column j of the result is the sum over i of element (r, i)
// + j of a, times b (k, n) at (i, j).
void depthwise_product(float* out, const Offset* places, Indirect a, const float* b,
                       const float* bias, Offset m, Offset n, Offset k, bool add) {
    constexpr Offset kRowsTogether = 4;
    for (Offset first = 0; first < m; first += kRowsTogether)
        for_each_vector(n, [&](std::size_t j, auto get, auto put) INLINED {
            const float* left[kRowsTogether];
            V sum[kRowsTogether];
            for (Offset r = 0; r < kRowsTogether; ++r) {
                left[r] = a.at + a.rows[smaller(first + r, m - 1)] + j;
                sum[r] = bias ? get(bias + j) : V{};
            }
            for (Offset i = 0; i < k; ++i) {
                const V right = get(b + i * n + j);
                for (Offset r = 0; r < kRowsTogether; ++r)
                    sum[r] += get(left[r] + a.steps[i]) * right;
            }
            for (Offset r = 0; r < kRowsTogether; ++r)
                if (first + r < m) {
                    float* to = out + places[first + r] + j;
                    put(to, add ? get(to) + sum[r] : sum[r]);
                }
        });
}

// One product for each group. Group g has n columns of the result, its left factor begins g * shift
// floats later, and its right factor is the g-th of `right_factors`.
void grouped_product(const Convolution& c, float* out, const Offset* places, Indirect a,
                     Offset shift, const float* b, const float* bias, Offset m, Offset n, Offset k,
                     bool add) {
    if (c.is_depthwise) return depthwise_product(out, places, a, b, bias, m, c.groups, k, add);
    for (Offset g = 0; g < c.groups; ++g)
        indirect_product(out + g * n, places, {a.at + g * shift, a.rows, a.steps},
                         b + g * k * round_up(n, kRegister), bias ? bias + g * n : nullptr, m, n, k,
                         add);
}

// The matrix x (k, outputs) as right factors: x itself, or a copy of each group's columns, filled
// up with zeros.
const float* right_factors(const Convolution& c, const float* x, Offset k) {
    const Offset n = c.group_outputs;
    const Offset ld = round_up(n, kRegister);
    if (c.is_depthwise || (c.groups == 1 && ld == n)) return x;
    float* copy = scratch_right.of(c.groups * k * ld);
    for (Offset g = 0; g < c.groups; ++g)
        pack_rows_of(copy + g * k * ld, {x + g * n, c.outputs, 1}, k, n, ld);
    return copy;
}

// A table of offsets: for each point of a grid (a, b, c), in its order, i * along_a + j * along_b +
// k * along_c.
const Offset* grid(KeptMemory<Offset>& scratch, Offset a, Offset along_a, Offset b, Offset along_b,
                   Offset c, Offset along_c) {
    Offset* table = scratch.of(a * b * c);
    Offset* next = table;
    for (Offset i = 0; i < a; ++i)
        for (Offset j = 0; j < b; ++j)
            for (Offset k = 0; k < c; ++k) *next++ = i * along_a + j * along_b + k * along_c;
    return table;
}

// The padded input of a convolution, and where its receptive fields begin (`pixels`) and their
// elements lie (`taps`).
struct Fields {
    explicit Fields(const Convolution& c)
        : window(c.height, c.width, c.inputs, -c.pad_above, -c.pad,
                 larger(c.pad_above + c.height, (c.out_height - 1) * c.stride + c.kernel),
                 c.width + 2 * c.pad, c.images_per_pass),
          pixels(grid(scratch_pixels, c.images_per_pass, window.image, c.out_height,
                      c.stride * window.row, c.out_width, c.stride * c.inputs)),
          taps(grid(scratch_taps, c.kernel, window.row, c.kernel, c.inputs, c.group_inputs, 1)) {}
    const Window window;
    const Offset *pixels, *taps;
};

void conv2d(float* y, std::uint8_t* winner, const float* x, const float* weight, const float* bias,
            const ConvolutionShape& shape, Offset pool, bool rectify) {
    const Convolution c{shape};
    const Outputs out{c.pooling(pool), y, winner, rectify};
    if (prefers_winograd(c))
        return winograd(c, out, {{c.height, c.width, c.inputs, 1}, x, nullptr, nullptr}, weight,
                        bias);
    const Fields fields(c);
    const float* right = right_factors(c, weight, c.fan_in);
    const Offset* places =
        grid(scratch_places, 1, 0, 1, 0, c.images_per_pass * c.pixels, c.outputs);
    for (Offset n = 0; n < c.images; n += c.images_per_pass) {
        const Offset count = smaller(c.images_per_pass, c.images - n);
        const Indirect left{fields.window.of(x + n * c.height * c.width * c.inputs, count),
                            fields.pixels, fields.taps};
        grouped_product(c, out.begin(n, count), places, left, c.group_inputs, right, bias,
                        count * c.pixels, c.group_outputs, c.fan_in, false);
        out.finish(n, count);
    }
}

void conv2d_gradients(float* dweight, float* dbias, const float* dy, const std::uint8_t* winner,
                      const float* rectified, const float* x, const ConvolutionShape& shape,
                      Offset pool) {
    const Convolution c{shape};
    const Offset images = c.images;
    const Offset outputs = c.outputs;
    const OutputGradient gradient{c.pooling(pool), dy, winner, rectified};
    std::memset(dbias, 0, outputs * sizeof(float));
    if (prefers_winograd(c) && images * c.pixels >= kMinPixels)
        return winograd_gradients(c, dweight, dbias, gradient, x);
    const Fields fields(c);
    const Offset* places = grid(scratch_places, 1, 0, 1, 0, c.fan_in, outputs);
    std::memset(dweight, 0, c.fan_in * outputs * sizeof(float));
    for (Offset n = 0; n < images; n += c.images_per_pass) {
        const Offset count = smaller(c.images_per_pass, images - n);
        const float* padded = fields.window.of(x + n * c.height * c.width * c.inputs, count);
        const float* dz = gradient.of(n, count);
        for (Offset first = 0; first < count * c.pixels; first += kSteps) {
            const Offset rows = smaller(kSteps, count * c.pixels - first);
            const float* dz_rows = dz + first * outputs;
            grouped_product(c, dweight, places, {padded, fields.taps, fields.pixels + first},
                            c.group_inputs, right_factors(c, dz_rows, rows), nullptr, c.fan_in,
                            c.group_outputs, rows, true);
            add_column_sums(dbias, dz_rows, rows, outputs);
        }
    }
}

// Along one axis, the input pixels that the kernel's taps `phase`, `phase` + stride, ... read:
// `count` pixels from `first` on, a stride apart. The last of the `taps` reads the first pixel for
// the output pixel `output`, which may lie outside the image.
struct Phase {
    Phase(const Convolution& c, Offset length, Offset pad, Offset phase)
        : tap(phase),
          first(((phase - pad) % c.stride + c.stride) % c.stride),
          count((length - first + c.stride - 1) / c.stride),
          taps((c.kernel - phase + c.stride - 1) / c.stride),
          output((first + pad) / c.stride - (taps - 1)) {}
    const Offset tap, first, count, taps, output;
};

// The taps of a pair of phases, reversed and transposed, as right factors.
const float* reversed_taps(const Convolution& c, const float* weight, const Phase& down,
                           const Phase& across) {
    const Offset ld = c.is_depthwise ? c.groups : round_up(c.group_inputs, kRegister);
    const Offset groups = c.is_depthwise ? 1 : c.groups;
    float* right = scratch_right.of(groups * down.taps * across.taps * c.group_outputs * ld);
    float* next = right;
    for (Offset g = 0; g < groups; ++g)
        for (Offset i = down.taps - 1; i >= 0; --i)
            for (Offset j = across.taps - 1; j >= 0; --j, next += c.group_outputs * ld) {
                const Offset tap_row = down.tap + i * c.stride;
                const Offset tap_column = across.tap + j * c.stride;
                const float* tap =
                    weight + (tap_row * c.kernel + tap_column) * c.group_inputs * c.outputs;
                if (c.is_depthwise)
                    std::memcpy(next, tap, ld * sizeof(float));
                else
                    pack_rows_of(next, {tap + g * c.group_outputs, 1, c.outputs}, c.group_outputs,
                                 c.group_inputs, ld);
            }
    return right;
}

// The convolution that turns dy into dx, if the stride is 1.
ConvolutionShape transposed(const ConvolutionShape& c) {
    ConvolutionShape back{c.images, c.out_height,         c.out_width, c.outputs, c.inputs,
                          c.kernel, c.kernel - 1 - c.pad, 1,           c.groups};
    back.out_height = c.height;
    back.pad_above = c.kernel - 1 - c.pad_above;
    back.image_out_height = c.image_height;
    return back;
}

// The pixels of each pair of phases are a convolution of dy with stride 1 and a part of the kernel,
// reversed and transposed.
void conv2d_backward(float* dx, const float* dy, const std::uint8_t* winner, const float* rectified,
                     const float* weight, const ConvolutionShape& shape, Offset pool) {
    const Convolution c{shape};
    const OutputGradient gradient{c.pooling(pool), dy, winner, rectified};
    const auto rows_of = [&](Offset phase) { return Phase(c, c.height, c.pad_above, phase); };
    const auto columns_of = [&](Offset phase) { return Phase(c, c.width, c.pad, phase); };
    if (const Convolution back{transposed(c)}; c.stride == 1 && prefers_winograd(back)) {
        const float* taps = reversed_taps(c, weight, rows_of(0), columns_of(0));
        return winograd(back, {back.pooling(1), dx, nullptr, false}, gradient, taps, nullptr);
    }
    const Offset stride = c.stride;
    const Offset top = c.pad_above / stride - (c.kernel - 1) / stride;
    const Offset left = c.pad / stride - (c.kernel - 1) / stride;
    const Offset image = c.height * c.width * c.inputs;
    const Window window(c.out_height, c.out_width, c.outputs, top, left,
                        (c.height - 1 + c.pad_above) / stride + 1 - top,
                        (c.width - 1 + c.pad) / stride + 1 - left, c.images_per_pass);
    const Offset phases = smaller(stride, c.kernel);
    // no tap reads the other pixels
    if (phases < stride) std::memset(dx, 0, c.images * image * sizeof(float));
    for (Offset phase = 0; phase < phases * phases; ++phase) {
        const Phase down = rows_of(phase / phases);
        const Phase across = columns_of(phase % phases);
        if (down.count == 0 || across.count == 0) continue;
        const float* right = reversed_taps(c, weight, down, across);
        const Offset* pixels = grid(scratch_pixels, c.images_per_pass, window.image, down.count,
                                    window.row, across.count, c.outputs);
        const Offset* taps =
            grid(scratch_taps, down.taps, window.row, across.taps, c.outputs, c.group_outputs, 1);
        const Offset* places = grid(scratch_places, c.images_per_pass, image, down.count,
                                    stride * c.width * c.inputs, across.count, stride * c.inputs);
        const Offset read = (down.output - top) * window.row + (across.output - left) * c.outputs;
        for (Offset n = 0; n < c.images; n += c.images_per_pass) {
            const Offset count = smaller(c.images_per_pass, c.images - n);
            float* out = dx + n * image + (down.first * c.width + across.first) * c.inputs;
            const Indirect dz{window.of(gradient.of(n, count), count) + read, pixels, taps};
            const Offset rows = count * down.count * across.count;
            const Offset terms = down.taps * across.taps * c.group_outputs;
            grouped_product(c, out, places, dz, c.group_outputs, right, nullptr, rows,
                            c.group_inputs, terms, false);
        }
    }
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
