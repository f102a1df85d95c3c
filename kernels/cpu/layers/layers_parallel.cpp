// The kernels of layers on a rank's threads. Each function cuts its arrays, and calls the kernel of
// layers_table.hpp for each part. Only the bits of conv2d_gradients depend on the threads.
#include <numeric>
#include <vector>

#include "../fold/fold.hpp"
#include "layers_table.hpp"
#include "../base/parallel.hpp"

namespace hpcai::cpu {
namespace {

using std::size_t;
using Byte = std::uint8_t;

// multiply-adds that take as long as a byte of parallel.hpp
constexpr size_t kProductsPerByte = 8;

// Sums.

// A long sum has up to so many parts of at least so many bytes, whatever the threads: ranks with
// different numbers of cores must get the same norms and biases.
constexpr size_t kMaxSumParts = 64;
constexpr size_t kSumPartBytes = 128 << 10;
constexpr size_t kSumPartRows = 64;

int fixed_parts(size_t rows, size_t columns) {
    const size_t parts = std::min(rows / kSumPartRows, 4 * rows * columns / kSumPartBytes);
    return int(std::clamp<size_t>(parts, 1, kMaxSumParts));
}

// An array that is a sum over items; null if it is not wanted.
struct Total {
    float* at = nullptr;
    size_t length = 0;
};

// Memory for the partial results of a sum, which the calling thread keeps.
float* partial_sums(size_t floats) {
    thread_local std::vector<float> kept;
    kept.resize(std::max(kept.size(), floats + 16));
    return kept.data() + -reinterpret_cast<std::uintptr_t>(kept.data()) % 64 / sizeof(float);
}

// Add up so many partial results, which lie `pitch` floats apart, in their order.
void add_up(Total total, const float* partial, int parts, size_t pitch) {
    const void* terms[kMaxParts];
    for (int part = 0; part < parts; ++part) terms[part] = partial + part * pitch;
    if (void* out = total.at) fold_ranks(F32, SUM, &out, 1, terms, parts, 1, 0, total.length);
}

// body(a, b, first, count) writes two sums over some items.
template <class Body>
void sum_parts(size_t count, int parts, Total a, Total b, const Body& body) {
    if (parts == 1) return body(a.at, b.at, 0, count);
    const size_t pitch = a.length + b.length + 32;  // parts share no cache line
    float* const partial = partial_sums(parts * pitch);
    run_parts(parts, [&](int part) {
        const auto [first, end] = cut(count, 1, parts, part);
        body(partial + part * pitch, partial + part * pitch + a.length, first, end - first);
    });
    add_up(a, partial, parts, pitch);
    add_up(b, partial + a.length, parts, pitch);
}

double sum_of_squares(const float* x, size_t n) {
    double sums[kMaxSumParts];
    const int parts = fixed_parts(n, 1);
    run_parts(parts, [&](int part) {
        const auto [first, end] = cut(n, 256, parts, part);
        sums[part] = layers().sum_of_squares(x + first, end - first);
    });
    return std::accumulate(sums, sums + parts, 0.0);
}

void column_sums(float* sums, const float* x, size_t rows, size_t columns) {
    const auto of_rows = [&](float* out, float*, size_t i, size_t count) {
        layers().column_sums(out, x + i * columns, count, columns);
    };
    sum_parts(rows, fixed_parts(rows, columns), {sums, columns}, {}, of_rows);
}

void multiply_and_sum(float* x, const float* by, float* sums, size_t rows, size_t columns) {
    const auto of_rows = [&](float* out, float*, size_t i, size_t count) {
        layers().multiply_and_sum(x + i * columns, by + i * columns, out, count, columns);
    };
    sum_parts(rows, fixed_parts(rows, columns), {sums, columns}, {}, of_rows);
}

void layer_norm_gradients(float* dweight, float* dbias, const float* dy, const float* x,
                          const float* mean, const float* inverse, size_t rows, size_t columns) {
    const auto of_rows = [&](float* weights, float* biases, size_t i, size_t count) {
        layers().layer_norm_gradients(weights, biases, dy + i * columns, x + i * columns, mean + i,
                                      inverse + i, count, columns);
    };
    sum_parts(rows, fixed_parts(rows, columns), {dweight, columns}, {dbias, columns}, of_rows);
}

// Products.

constexpr Offset kBlockRows = 16;
constexpr Offset kBlockColumns = 64;
constexpr Offset kMaxPartialFloats = 1 << 22;

Offset ceil_div(Offset a, Offset b) { return (a + b - 1) / b; }

// A result in blocks, and the work of the largest in elements of the result.
struct Grid {
    int down = 1, across = 1;
    Offset work = 0;
};

// The best cut of a result (m, n) into up to so many blocks. Each packs its columns of the right
// factor, and reads its rows of the left one for every 256 columns.
Grid grid_for(Offset m, Offset n, int blocks) {
    Grid best;
    for (int across = 1; across <= std::min<Offset>(blocks, ceil_div(n, kBlockColumns)); ++across) {
        const int down = int(std::min<Offset>(blocks / across, ceil_div(m, kBlockRows)));
        const Offset rows = ceil_div(m, down * kBlockRows) * kBlockRows;
        const Offset columns = ceil_div(n, across * kBlockColumns) * kBlockColumns;
        const Offset work = rows * columns + 8 * (columns + rows * ceil_div(columns, 256));
        if (across == 1 || work < best.work) best = {down, across, work};
    }
    return best;
}

// The finest cut into `fewest` to `most` blocks that adds under 4% of work.
Grid balanced_grid(Offset m, Offset n, int fewest, int most) {
    const Grid coarse = grid_for(m, n, std::min(fewest, most));
    for (int times = most / fewest; times > 1; --times) {
        const Grid fine = grid_for(m, n, fewest * times);
        if (100 * times * fine.work < 104 * coarse.work) return fine;
    }
    return coarse;
}

// A long sum for a small result, as in a weight's gradient, is cut too: into the slices that the
// kernel would add one after the other, so that no bit changes.
void product(float* out, Offset ld, Matrix a, Matrix b, const float* bias, Offset m, Offset n,
             Offset k, bool add) {
    const int parts = parts_for(m * n, 4 + k / kProductsPerByte);
    if (parts == 1 || k == 0) return layers().product(out, ld, a, b, bias, m, n, k, add);
    const Offset most_slices = std::min<Offset>(kMaxParts, kMaxPartialFloats / (m * n));
    const bool is_sliced = ld == n && k >= 2 * std::max(m, n) && k <= most_slices * depth(k);
    const Offset terms = is_sliced ? depth(k) : k;
    const int slices = int(ceil_div(k, terms));
    const int threads = thread_count;
    const int fewest = slices >= 4 * threads ? 1 : threads / std::gcd(threads, slices);
    const Grid grid = balanced_grid(m, n, fewest, int(ceil_div(parts, slices)));
    const int blocks = grid.down * grid.across;
    float* const results = slices > 1 ? partial_sums(slices * m * n) : out;
    if (add && slices > 1) std::copy_n(out, m * n, results);
    run_parts(slices * blocks, [&](int part) {
        const int slice = part / blocks;
        const Offset done = slice * terms;
        const auto [top, bottom] = cut(m, kBlockRows, grid.down, part % blocks / grid.across);
        const auto [left, right] = cut(n, kBlockColumns, grid.across, part % grid.across);
        layers().product(results + (slice * m + top) * ld + left, ld, submatrix(a, top, done),
                         submatrix(b, done, left), slice ? nullptr : advanced(bias, left),
                         bottom - top, right - left, std::min(terms, k - done), add && !slice);
    });
    if (slices > 1) add_up({out, size_t(m * n)}, results, slices, m * n);
}

// Rows.

void relu(float* out, const float* x, size_t n) {
    parallel_for(n, 4, [&](size_t i, size_t count) { layers().relu(out + i, x + i, count); });
}

void bias_gelu(float* y, float* slope, const float* bias, bool by_tanh, size_t rows,
               size_t columns) {
    parallel_for(rows, 4 * columns, [&](size_t i, size_t count) {
        layers().bias_gelu(y + i * columns, slope + i * columns, bias, by_tanh, count, columns);
    });
}

void row_max(float* top, const float* x, size_t rows, size_t columns) {
    parallel_for(rows, 4 * columns, [&](size_t i, size_t count) {
        layers().row_max(top + i, x + i * columns, count, columns);
    });
}

void row_exponentials(float* out, double* sums, const float* x, const float* top, size_t rows,
                      size_t columns) {
    parallel_for(rows, 4 * columns, [&](size_t i, size_t count) {
        const size_t at = i * columns;
        layers().row_exponentials(out + at, sums + i, x + at, top + i, count, columns);
    });
}

void layer_norm(float* y, float* mean, float* inverse, const float* x, const float* weight,
                const float* bias, size_t rows, size_t columns, float epsilon) {
    parallel_for(rows, 4 * columns, [&](size_t i, size_t count) {
        const size_t at = i * columns;
        layers().layer_norm(y + at, mean + i, inverse + i, x + at, weight, bias, count, columns,
                            epsilon);
    });
}

void layer_norm_backward(float* dx, const float* dy, const float* x, const float* mean,
                         const float* inverse, const float* weight, bool centered, size_t rows,
                         size_t columns) {
    parallel_for(rows, 4 * columns, [&](size_t i, size_t count) {
        const size_t at = i * columns;
        layers().layer_norm_backward(dx + at, dy + at, x + at, mean + i, inverse + i, weight,
                                     centered, count, columns);
    });
}

// Heads and images.

// Call body(first, count) for ranges of items whose kernel can use `most_threads` within one item.
// Each thread takes whole items, but a rest that would leave threads idle is left to the kernel.
template <class Body>
void for_items(size_t count, size_t item_bytes, size_t setup_bytes, size_t most_threads,
               const Body& body) {
    const size_t threads = thread_count;
    size_t rest = count < 4 * threads ? count % threads : 0;
    if (4 * rest > 3 * std::min(threads, most_threads)) rest = 0;
    if (count > rest) parallel_for(count - rest, item_bytes, setup_bytes, body);
    if (rest) body(count - rest, rest);
}

template <class Body>
void for_heads(size_t count, size_t context, size_t width, const Body& body) {
    const size_t head_bytes = context * width * (16 + context / kProductsPerByte);
    for_items(count, head_bytes, 2 * context * width, context / 32, body);
}

void attention(float* y, float* norms, const float* x, size_t first, size_t end, size_t context,
               size_t heads, size_t width, float scale) {
    for_heads(end - first, context, width, [&](size_t i, size_t count) {
        layers().attention(y, norms, x, first + i, first + i + count, context, heads, width, scale);
    });
}

void attention_backward(float* dx, const float* dy, const float* y, const float* norms,
                        const float* x, size_t first, size_t end, size_t context, size_t heads,
                        size_t width, float scale) {
    for_heads(end - first, context, width, [&](size_t i, size_t count) {
        layers().attention_backward(dx, dy, y, norms, x, first + i, first + i + count, context,
                                    heads, width, scale);
    });
}

template <class Body>
void for_norms(Offset images, Offset pixels, Offset channels, const Body& body) {
    const size_t bytes = 4 * pixels * channels;
    for_items(images, bytes, 0, parts_for(pixels, 4 * channels), body);
}

void group_norm(float* y, float* mean, float* inverse, const float* x, const float* weight,
                const float* bias, Offset images, Offset pixels, Offset channels, Offset groups,
                float epsilon) {
    for_norms(images, pixels, channels, [&](size_t i, size_t count) {
        const size_t row = i * channels;
        const size_t at = row * pixels;
        layers().group_norm(y + at, mean + row, inverse + row, x + at, weight, bias, count, pixels,
                            channels, groups, epsilon);
    });
}

void group_norm_gradients(float* dweight, float* dbias, const float* dy, const float* x,
                          const float* mean, const float* inverse, Offset images, Offset pixels,
                          Offset channels) {
    for_norms(images, pixels, channels, [&](size_t i, size_t count) {
        const size_t row = i * channels;
        const size_t at = row * pixels;
        layers().group_norm_gradients(dweight + row, dbias + row, dy + at, x + at, mean + row,
                                      inverse + row, count, pixels, channels);
    });
}

void group_norm_backward(float* dx, const float* dy, const float* x, const float* mean,
                         const float* inverse, const float* weight, Offset images, Offset pixels,
                         Offset channels, Offset groups) {
    for_norms(images, pixels, channels, [&](size_t i, size_t count) {
        const size_t row = i * channels;
        const size_t at = row * pixels;
        layers().group_norm_backward(dx + at, dy + at, x + at, mean + row, inverse + row, weight,
                                     count, pixels, channels, groups);
    });
}

// Whole images, or some rows of one.
struct Band {
    Offset image, images, top, bottom;
};

// The cut of a batch into bands, and of those into the parts of threads.
class Bands {
public:
    // step: bands begin at its multiples. fewest: bands of an image, for the cache.
    Bands(Offset images, Offset rows, Offset step, size_t image_bytes, size_t setup_bytes,
          Offset fewest = 1)
        : images_(images), rows_(rows), step_(step), steps_(std::max<Offset>(rows / step, 1)) {
        parts = std::max(1, parts_for(images * steps_, image_bytes / steps_, setup_bytes));
        if (0 < images && images < 4 * thread_count && images % parts)
            fewest = std::max(fewest, ceil_div(parts, images));
        per_image_ = std::clamp<Offset>(fewest, 1, steps_);
        parts = int(std::clamp<Offset>(images * per_image_, 1, parts));
    }

    // Call body(band) for each band of a part.
    template <class Body>
    void of_part(int part, const Body& body) const {
        const auto [first, end] = cut(images_ * per_image_, 1, parts, part);
        if (per_image_ == 1) return body(Band{Offset(first), Offset(end - first), 0, rows_});
        for (Offset i = first; i < Offset(end); ++i)
            body(Band{i / per_image_, 1, row(i % per_image_), row(i % per_image_ + 1)});
    }

    template <class Body>
    void each(const Body& body) const {
        run_parts(parts, [&](int part) { of_part(part, body); });
    }

    int parts;

private:
    Offset row(Offset band) const {
        return band == per_image_ ? rows_ : steps_ * band / per_image_ * step_;
    }
    const Offset images_, rows_, step_, steps_;
    Offset per_image_;
};

// A band of this many pixels stays in the cache while a convolution pads, reads and pools it.
constexpr Offset kBandPixels = 4096;

// The bands of a convolution whose input or output has so many rows.
Bands bands_of(const ConvolutionShape& c, Offset rows, Offset step) {
    const size_t weights = c.kernel * c.kernel * (c.inputs / c.groups) * c.outputs;
    const Offset pixels = c.out_height * c.out_width;
    const size_t bytes =
        4 * c.height * c.width * c.inputs + pixels * (4 * c.outputs + weights / kProductsPerByte);
    const Offset for_cache = std::min(pixels / kBandPixels, rows / (2 * c.kernel));
    return {c.images, rows, step, bytes, 4 * weights, for_cache};
}

// Bands of the output begin with a tile of Winograd's, and of the pooling.
Bands output_bands(const ConvolutionShape& c, Offset pool) {
    return bands_of(c, c.out_height, std::lcm<Offset>(2, pool));
}

// A part of a convolution, and where its arrays begin in those of the whole.
struct Piece {
    // rows, out_rows: the first and the end.
    Piece(const ConvolutionShape& c, Offset pool, Band band, std::pair<Offset, Offset> rows,
          std::pair<Offset, Offset> out_rows)
        : shape(c),
          input((band.image * c.height + rows.first) * c.width * c.inputs),
          output((band.image * (c.out_height / pool) + out_rows.first / pool) *
                 (c.out_width / pool) * c.outputs) {
        shape.images = band.images;
        shape.height = rows.second - rows.first;
        shape.out_height = out_rows.second - out_rows.first;
        shape.pad_above = c.pad + rows.first - out_rows.first * c.stride;
    }
    ConvolutionShape shape;
    const Offset input, output;
};

// A band of the output, with the input that it reads.
Piece piece_for_output(const ConvolutionShape& c, Offset pool, Band band) {
    const auto in_image = [&](Offset row) { return std::clamp<Offset>(row - c.pad, 0, c.height); };
    const Offset bottom =
        band.bottom == c.out_height ? c.height : in_image((band.bottom - 1) * c.stride + c.kernel);
    return {c, pool, band, {in_image(band.top * c.stride), bottom}, {band.top, band.bottom}};
}

// A band of the input, with the whole tiles of the output that read it.
Piece piece_for_input(const ConvolutionShape& c, Offset pool, Band band) {
    const Offset first = band.top ? (band.top + c.pad - c.kernel + 1) / c.stride : 0;
    const Offset end = ceil_div((band.bottom - 1 + c.pad) / c.stride + 1, pool) * pool;
    const Offset top = std::clamp<Offset>(first, 0, c.out_height) / pool * pool;
    const Offset bottom = band.bottom == c.height ? c.out_height : std::min(end, c.out_height);
    return {c, pool, band, {band.top, band.bottom}, {top, bottom}};
}

// Call body(offset in x, offset in the pooled images, images, rows) for bands of whole tiles.
template <class Body>
void for_tiles(Offset images, Offset height, Offset width, Offset channels, Offset size,
               const Body& body) {
    Bands(images, height, size, 4 * height * width * channels, 0).each([&](Band band) {
        const Offset row = band.image * height + band.top;
        const Offset pooled_row = band.image * (height / size) + band.top / size;
        body(row * width * channels, pooled_row * (width / size) * channels, band.images,
             band.bottom - band.top);
    });
}

void max_pool(float* out, Byte* winner, const float* x, Offset images, Offset height, Offset width,
              Offset channels, Offset size) {
    const auto of_band = [&](Offset before, Offset after, Offset count, Offset rows) {
        layers().max_pool(out + after, winner + after, x + before, count, rows, width, channels,
                          size);
    };
    for_tiles(images, height, width, channels, size, of_band);
}

void max_pool_backward(float* dx, const float* dy, const Byte* winner, Offset images, Offset height,
                       Offset width, Offset channels, Offset size) {
    const auto of_band = [&](Offset before, Offset after, Offset count, Offset rows) {
        layers().max_pool_backward(dx + before, dy + after, winner + after, count, rows, width,
                                   channels, size);
    };
    for_tiles(images, height, width, channels, size, of_band);
}

void conv2d(float* y, Byte* winner, const float* x, const float* weight, const float* bias,
            const ConvolutionShape& c, Offset pool, bool rectify) {
    output_bands(c, pool).each([&](Band band) {
        const Piece piece = piece_for_output(c, pool, band);
        layers().conv2d(y + piece.output, advanced(winner, piece.output), x + piece.input, weight,
                        bias, piece.shape, pool, rectify);
    });
}

// Fixed parts would cost one thread a copy of the weights for each.
void conv2d_gradients(float* dweight, float* dbias, const float* dy, const Byte* winner,
                      const float* rectified, const float* x, const ConvolutionShape& c,
                      Offset pool) {
    const size_t weights = c.kernel * c.kernel * (c.inputs / c.groups) * c.outputs;
    const Bands bands = output_bands(c, pool);
    const auto of_part = [&](float* weight_sums, float* bias_sums, size_t part, size_t) {
        std::vector<float> later;  // the gradients of each band after the first
        bands.of_part(int(part), [&](Band band) {
            const Piece piece = piece_for_output(c, pool, band);
            const bool is_first = later.empty();
            layers().conv2d_gradients(is_first ? weight_sums : later.data(),
                                      is_first ? bias_sums : later.data() + weights,
                                      dy + piece.output, advanced(winner, piece.output),
                                      advanced(rectified, piece.output), x + piece.input,
                                      piece.shape, pool);
            if (!is_first) {
                fold(F32, SUM, weight_sums, later.data(), weights);
                fold(F32, SUM, bias_sums, later.data() + weights, c.outputs);
            } else if (band.bottom - band.top < c.out_height) {
                later.resize(weights + c.outputs);
            }
        });
    };
    sum_parts(bands.parts, bands.parts, {dweight, weights}, {dbias, size_t(c.outputs)}, of_part);
}

void conv2d_backward(float* dx, const float* dy, const Byte* winner, const float* rectified,
                     const float* weight, const ConvolutionShape& c, Offset pool) {
    bands_of(c, c.height, 2).each([&](Band band) {
        const Piece piece = piece_for_input(c, pool, band);
        layers().conv2d_backward(dx + piece.input, dy + piece.output,
                                 advanced(winner, piece.output), advanced(rectified, piece.output),
                                 weight, piece.shape, pool);
    });
}

Layers with_threads(Layers table) {
    table.sum_of_squares = sum_of_squares;
    table.column_sums = column_sums;
    table.multiply_and_sum = multiply_and_sum;
    table.layer_norm_gradients = layer_norm_gradients;
    table.product = product;
    table.relu = relu;
    table.bias_gelu = bias_gelu;
    table.row_max = row_max;
    table.row_exponentials = row_exponentials;
    table.layer_norm = layer_norm;
    table.layer_norm_backward = layer_norm_backward;
    table.attention = attention;
    table.attention_backward = attention_backward;
    table.conv2d = conv2d;
    table.conv2d_gradients = conv2d_gradients;
    table.conv2d_backward = conv2d_backward;
    table.group_norm = group_norm;
    table.group_norm_gradients = group_norm_gradients;
    table.group_norm_backward = group_norm_backward;
    table.max_pool = max_pool;
    table.max_pool_backward = max_pool_backward;
    return table;
}

}  // namespace

void run_ranges(Offset count, size_t item_bytes, void (*call)(const void*, Offset, Offset),
                const void* body) {
    const int parts = available_threads() > 1 ? parts_for(count, item_bytes) : 1;
    run_parts(parts, [&](int part) {
        const auto [first, end] = cut(count, 1, parts, part);
        call(body, first, end);
    });
}

const Layers& parallel_layers() {
    static const Layers table = with_threads(layers());
    return table;
}

}  // namespace hpcai::cpu
