// 3x3 convolutions of stride 1 by Winograd's F(2x2, 3x3): 2x2 outputs take 16 multiplications
// instead of 36. Each tile of 4x4 inputs d becomes B^T d B, each filter g becomes G g G^T, the 16
// elements are multiplied over channels, and A^T m A gives the outputs. The factors of the
// transforms are 0, 1, -1 and 1/2, so results are about as exact as those of direct sums.
// Source: Lavin & Gray, "Fast algorithms for convolutional neural networks", arXiv:1509.09308.
#pragma once
#include "products.hpp"
#include "window.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

constexpr Offset kElements = 16;      // of a transformed tile
constexpr Offset kTiles = 54;         // the maximum number of tiles that are transformed together
constexpr Offset kMaxChannels = 256;  // transformed filters take 4 MB then
// for fewer pixels, transforming the weight's gradient takes longer than it saves
constexpr Offset kMinPixels = 128;

thread_local KeptMemory<float> scratch_filters, scratch_inputs, scratch_products;

// The choice depends on the shape of one image alone, so that its results are the same in any batch
// and any run.
bool prefers_winograd(const Convolution& c) {
    const Offset tiles = ((c.image_out_height + 1) / 2) * ((c.out_width + 1) / 2);
    return c.kernel == 3 && c.stride == 1 && c.groups == 1 && c.inputs % kLane == 0 &&
           c.outputs % kLane == 0 && larger(c.inputs, c.outputs) <= kMaxChannels && tiles >= 4 &&
           5 * tiles <= 2 * c.image_out_height * c.out_width;
}

// A matrix (rows, columns) for each of the 16 elements. A cache line between them keeps them in
// different sets of the cache.
struct Planes {
    Planes(KeptMemory<float>& scratch, Offset rows, Offset columns)
        : row(columns), plane(rows * columns + kLane), at(scratch.of(kElements * plane)) {}
    const Offset row, plane;
    float* const at;
};

// One-dimensional transforms of IN registers to OUT registers.
struct OfInputs {  // B^T
    static constexpr int kIn = 4;
    static constexpr int kOut = 4;
    static INLINE void apply(R* y, const R* d) {
        y[0] = d[0] - d[2];
        y[1] = d[1] + d[2];
        y[2] = d[2] - d[1];
        y[3] = d[1] - d[3];
    }
};
struct OfFilters {  // G
    static constexpr int kIn = 3;
    static constexpr int kOut = 4;
    static INLINE void apply(R* y, const R* g) {
        y[0] = g[0];
        y[1] = (g[0] + g[2] + g[1]) * 0.5f;
        y[2] = (g[0] + g[2] - g[1]) * 0.5f;
        y[3] = g[2];
    }
};
struct ToOutputs {  // A^T
    static constexpr int kIn = 4;
    static constexpr int kOut = 2;
    static INLINE void apply(R* y, const R* m) {
        y[0] = m[0] + (m[1] + m[2]);
        y[1] = (m[1] - m[2]) - m[3];
    }
};
struct OfGradients {  // A
    static constexpr int kIn = 2;
    static constexpr int kOut = 4;
    static INLINE void apply(R* y, const R* s) {
        y[0] = s[0];
        y[1] = s[0] + s[1];
        y[2] = s[0] - s[1];
        y[3] = -s[1];
    }
};
struct ToFilters {  // G^T
    static constexpr int kIn = 4;
    static constexpr int kOut = 3;
    static INLINE void apply(R* y, const R* u) {
        y[0] = u[0] + (u[1] + u[2]) * 0.5f;
        y[1] = (u[1] - u[2]) * 0.5f;
        y[2] = (u[1] + u[2]) * 0.5f + u[3];
    }
};

// Apply a transform to the columns and the rows of a square: get(i, j) reads it, and
// put(i, j, value) takes the result.
template <class T, class Get, class Put>
INLINE void transform(Get get, Put put) {
    R half[T::kIn][T::kOut], in[T::kIn], out[T::kOut];
#pragma GCC unroll 4
    for (int i = 0; i < T::kIn; ++i) {
#pragma GCC unroll 4
        for (int j = 0; j < T::kIn; ++j) in[j] = get(i, j);
        T::apply(half[i], in);
    }
#pragma GCC unroll 4
    for (int j = 0; j < T::kOut; ++j) {
#pragma GCC unroll 4
        for (int i = 0; i < T::kIn; ++i) in[i] = half[i][j];
        T::apply(out, in);
#pragma GCC unroll 4
        for (int i = 0; i < T::kOut; ++i) put(i, j, out[i]);
    }
}

// The tiles of a few images, in blocks of at most kTiles.
struct Tiles {
    explicit Tiles(const Convolution& c)
        : down((c.out_height + 1) / 2),
          across((c.out_width + 1) / 2),
          images_per_pass(larger<Offset>(smaller(kTiles / (down * across), c.images), 1)),
          window(c.height, c.width, c.inputs, -c.pad_above, -c.pad, 2 * down + 2, 2 * across + 2,
                 images_per_pass) {}

    // Call visit(first, end) for each block of the tiles of `count` images.
    template <class Visit>
    INLINE void blocks(Offset count, Visit visit) const {
        const Offset tiles = count * down * across;
        const Offset blocks = (tiles + kTiles - 1) / kTiles;
        for (Offset block = 0; block < blocks; ++block)
            visit(tiles * block / blocks, tiles * (block + 1) / blocks);
    }
    // Call visit(tile - first, image, top, left) for each tile of a block, with the position of its
    // first output pixel.
    template <class Visit>
    INLINE void each(Offset first, Offset end, Visit visit) const {
        Offset image = first / (down * across);
        Offset i = first / across % down;
        Offset j = first % across;
        for (Offset tile = first; tile < end; ++tile) {
            visit(tile - first, image, 2 * i, 2 * j);
            if (++j < across) continue;
            j = 0;
            if (++i == down) {
                i = 0;
                ++image;
            }
        }
    }
    const Offset down, across, images_per_pass;
    const Window window;
};

void transform_inputs(const Planes& out, const float* padded, const Tiles& tiles, Offset first,
                      Offset end) {
    const Offset channels = out.row;
    const Offset plane = out.plane;
    const Offset row = tiles.window.row;
    tiles.each(first, end, [&](Offset tile, Offset image, Offset top, Offset left) INLINED {
        const float* x = padded + image * tiles.window.image + top * row + left * channels;
        float* to = out.at + tile * channels;
        for (Offset k = 0; k < channels; k += kRegister, x += kRegister, to += kRegister)
            transform<OfInputs>(
                [&](int i, int j) INLINED { return load<R>(x + i * row + j * channels); },
                [&](int i, int j, R value) INLINED { store(to + (4 * i + j) * plane, value); });
    });
}

// Visit each tile's place in the planes and in the output images: visit(offset in a plane, offset
// in the images, inside, channel). inside(i, j): whether the tile's pixel is in the image, whose
// sides may be odd.
template <class Visit>
INLINE void each_output(const Convolution& c, const Tiles& tiles, Offset first, Offset end,
                        Visit visit) {
    const Offset channels = c.outputs;
    tiles.each(first, end, [&](Offset tile, Offset image, Offset top, Offset left) INLINED {
        const bool has_bottom = top + 1 < c.out_height;
        const bool has_right = left + 1 < c.out_width;
        const auto inside = [=](int i, int j)
                                INLINED { return (i == 0 || has_bottom) && (j == 0 || has_right); };
        const Offset pixel = ((image * c.out_height + top) * c.out_width + left) * channels;
        for (Offset k = 0; k < channels; k += kRegister)
            visit(tile * channels + k, pixel + k, inside, k);
    });
}

// Each plane of out (m, n) = the product of those of a (or their transposes) and of b (k, n); with
// `add`, out += that.
void multiply_planes(const Planes& out, const Planes& a, bool transposed, const Planes& b, Offset m,
                     Offset k, bool add, PrefetcherPair& ahead) {
    for (Offset element = 0; element < kElements; ++element) {
        const Matrix left{a.at + element * a.plane, transposed ? 1 : a.row, transposed ? a.row : 1};
        for (Offset j = 0; j < out.row; j += kTileColumns)
            for (Offset i = 0, rows; i < m; i += rows) {
                rows = tile_rows(m - i);
                const Factors factors{submatrix(left, i, 0), b.at + element * b.plane + j, b.row, k,
                                      kZeros};
                tile_into(out.at + element * out.plane + i * out.row + j, out.row, factors, rows,
                          smaller(kTileColumns, out.row - j), add, ahead);
            }
    }
}

// Up to `count` images of x, which has `images` of `floats` each, from image `first` on.
Prefetcher2d images_ahead(const float* x, Offset floats, Offset first, Offset count,
                          Offset images) {
    return first < images
               ? Prefetcher2d({x + first * floats, 0, 1}, 1,
                              smaller(smaller(count, images - first) * floats, kRight / 2))
               : Prefetcher2d();
}

// The convolution of x. For the input's gradient x is dy, which is why it comes as an
// OutputGradient.
void winograd(const Convolution& c, const Outputs& out, const OutputGradient& x,
              const float* weight, const float* bias) {
    const Tiles tiles(c);
    const Planes filters(scratch_filters, c.inputs, c.outputs);
    const Planes inputs(scratch_inputs, kTiles, c.inputs);
    const Planes products(scratch_products, kTiles, c.outputs);
    const Offset tap = c.inputs * c.outputs;
    const Offset channels = c.outputs;
    const Offset row = c.out_width * channels;
    const Offset plane = products.plane;
    for (Offset k = 0; k < tap; k += kRegister)
        transform<OfFilters>(
            [&](int i, int j) INLINED { return load<R>(weight + (3 * i + j) * tap + k); },
            [&](int i, int j, R value)
                INLINED { store(filters.at + (4 * i + j) * filters.plane + k, value); });
    for (Offset n = 0; n < c.images; n += tiles.images_per_pass) {
        const Offset count = smaller(tiles.images_per_pass, c.images - n);
        const float* padded = tiles.window.of(x.of(n, count), count);
        float* y = out.begin(n, count);
        PrefetcherPair ahead{images_ahead(x.dy, x.pooling.after, n + count, count, c.images),
                             images_ahead(out.y, out.pooling.after, n, count, c.images)};
        tiles.blocks(count, [&](Offset first, Offset end) {
            transform_inputs(inputs, padded, tiles, first, end);
            multiply_planes(products, inputs, false, filters, end - first, c.inputs, false, ahead);
            each_output(c, tiles, first, end,
                        [&](Offset place, Offset pixel, auto inside, Offset k) INLINED {
                            const float* m = products.at + place;
                            const R start = bias ? load<R>(bias + k) : R{};
                            transform<ToOutputs>(
                                [&](int i, int j)
                                    INLINED { return load<R>(m + (4 * i + j) * plane); },
                                [&](int i, int j, R value) INLINED {
                                    if (inside(i, j))
                                        store(y + pixel + i * row + j * channels, value + start);
                                });
                        });
        });
        out.finish(n, count);
    }
}

// dweight = G^T (the sum over tiles of B^T d B times A dy A^T) G, and dbias += the sum of dy.
void winograd_gradients(const Convolution& c, float* dweight, float* dbias,
                        const OutputGradient& gradient, const float* x) {
    const Tiles tiles(c);
    const Planes sums(scratch_filters, c.inputs, c.outputs);
    const Planes inputs(scratch_inputs, kTiles, c.inputs);
    const Planes right(scratch_products, kTiles, c.outputs);
    const Offset tap = c.inputs * c.outputs;
    const Offset channels = c.outputs;
    const Offset row = c.out_width * channels;
    const Offset plane = right.plane;
    const Offset image = c.height * c.width * c.inputs;
    for (Offset n = 0; n < c.images; n += tiles.images_per_pass) {
        const Offset count = smaller(tiles.images_per_pass, c.images - n);
        const float* padded = tiles.window.of(x + n * image, count);
        const float* dy = gradient.of(n, count);
        PrefetcherPair ahead{
            images_ahead(x, image, n + count, count, c.images),
            images_ahead(gradient.dy, gradient.pooling.after, n + count, count, c.images)};
        tiles.blocks(count, [&](Offset first, Offset end) {
            transform_inputs(inputs, padded, tiles, first, end);
            each_output(
                c, tiles, first, end, [&](Offset place, Offset pixel, auto inside, Offset) INLINED {
                    float* to = right.at + place;
                    transform<OfGradients>(
                        [&](int i, int j) INLINED {
                            return inside(i, j) ? load<R>(dy + pixel + i * row + j * channels)
                                                : R{};
                        },
                        [&](int i, int j, R value)
                            INLINED { store(to + (4 * i + j) * plane, value); });
                });
            // element (1, 1) is the sum of a tile
            add_column_sums(dbias, right.at + 5 * plane, end - first, channels);
            multiply_planes(sums, inputs, true, right, c.inputs, end - first, n + first > 0, ahead);
        });
    }
    for (Offset k = 0; k < tap; k += kRegister)
        transform<ToFilters>(
            [&](int i, int j) INLINED { return load<R>(sums.at + (4 * i + j) * sums.plane + k); },
            [&](int i, int j, R value) INLINED { store(dweight + (3 * i + j) * tap + k, value); });
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
