// The kernels of layers on f32, which each instruction set has (layers.hpp), and the choice among
// them. In row-wise work x is (rows, columns), contiguous.
#pragma once
#include <cstddef>
#include <cstdint>

namespace hpcai::cpu {

using Offset = std::ptrdiff_t;

// Element (i, j) lies at at[i * row + j * column].
struct Matrix {
    const float* at;
    std::ptrdiff_t row, column;
};

// These are static, so that each instruction set has its own copy.

// The part of a matrix from element (i, j) on.
static inline Matrix submatrix(Matrix x, Offset i, Offset j) {
    return {x.at + i * x.row + j * x.column, x.row, x.column};
}

constexpr Offset kMaxDepth = 384;

// How many of a product's k terms are added up between two writes of sums: a multiple of 8.
static inline Offset depth(Offset k) {
    if (k == 0) return 8;
    const Offset slices = (k + kMaxDepth - 1) / kMaxDepth;
    return ((k + slices - 1) / slices + 7) / 8 * 8;
}

// The threads that a kernel may use; 1 if it runs on one of several already.
int available_threads();
void run_ranges(Offset count, std::size_t item_bytes,
                void (*call)(const void* body, Offset first, Offset end), const void* body);

// Call body(first, end) on those threads, for ranges that cover `count` items. Kernels cannot use
// parallel.hpp, whose inline functions they would compile for their instruction set.
template <class Body>
static inline void for_ranges(Offset count, std::size_t item_bytes, const Body& body) {
    const auto call = [](const void* at, Offset first, Offset end) {
        (*static_cast<const Body*>(at))(first, end);
    };
    run_ranges(count, item_bytes, call, &body);
}

// A convolution of images (height, width, inputs), or of a *band*: some rows of one image.
struct ConvolutionShape {
    Offset images, height, width, inputs, outputs, kernel, pad, stride, groups;
    Offset out_height = (height + 2 * pad - kernel) / stride + 1;
    Offset out_width = (width + 2 * pad - kernel) / stride + 1;
    Offset pad_above = pad;  // rows from the kernel's first position to the first row of x
    // Of the whole image, which alone chooses the algorithm.
    Offset image_height = height;
    Offset image_out_height = out_height;
};

struct Layers {
    // out (m, n), in rows of ld floats, = a b + bias; a: (m, k). bias: a row, or null.
    // With `add`, out += that.
    void (*product)(float* out, Offset ld, Matrix a, Matrix b, const float* bias, Offset m,
                    Offset n, Offset k, bool add);
    // y = gelu(y + bias) in place, and slope = its derivative there; by_tanh: of the approximation
    // by tanh.
    void (*bias_gelu)(float* y, float* slope, const float* bias, bool by_tanh, std::size_t rows,
                      std::size_t columns);
    // x *= by, and sums = the sums of its columns.
    void (*multiply_and_sum)(float* x, const float* by, float* sums, std::size_t rows,
                             std::size_t columns);
    // sums = the sums of x's columns.
    void (*column_sums)(float* sums, const float* x, std::size_t rows, std::size_t columns);
    // top = the largest of each row.
    void (*row_max)(float* top, const float* x, std::size_t rows, std::size_t columns);
    // out = e**(x - top of the row), and sums = the sums of its rows.
    void (*row_exponentials)(float* out, double* sums, const float* x, const float* top,
                             std::size_t rows, std::size_t columns);
    // y = (x - mean) * inverse * weight + bias of each row, inverse = 1 / sqrt(variance + epsilon).
    // Without bias (null) the mean is zero: RMSNorm.
    void (*layer_norm)(float* y, float* mean, float* inverse, const float* x, const float* weight,
                       const float* bias, std::size_t rows, std::size_t columns, float epsilon);
    void (*layer_norm_backward)(float* dx, const float* dy, const float* x, const float* mean,
                                const float* inverse, const float* weight, bool centered,
                                std::size_t rows, std::size_t columns);
    // Sums over rows; dbias may be null.
    void (*layer_norm_gradients)(float* dweight, float* dbias, const float* dy, const float* x,
                                 const float* mean, const float* inverse, std::size_t rows,
                                 std::size_t columns);
    // The sum of x**2.
    double (*sum_of_squares)(const float* x, std::size_t n);
    // Causal self-attention, one head of one sequence at a time, without ever writing the matrix of
    // probabilities to memory. Sequences of `context` rows are stacked: x (sequences * context, 3 *
    // heads * width) holds queries, keys and values; y (.., heads * width) gets the outputs, norms
    // (sequences, heads, context) the logarithms of the rows' sums of exponentials. It does
    // the heads from `first` to `end`, counted through all sequences.
    void (*attention)(float* y, float* norms, const float* x, std::size_t first, std::size_t end,
                      std::size_t context, std::size_t heads, std::size_t width, float scale);
    // dx (like x) from dy and the arrays of the forward pass.
    void (*attention_backward)(float* dx, const float* dy, const float* y, const float* norms,
                               const float* x, std::size_t first, std::size_t end,
                               std::size_t context, std::size_t heads, std::size_t width,
                               float scale);
    // packed = the matrix (k, n) whose element (i, j) is weight[i * row + j * column], as
    // packed_product reads it: k * round_up(n, 16) floats.
    void (*pack)(float* packed, const float* weight, Offset row, Offset column, Offset n, Offset k);
    // out (m, n) = x (m, k) times the packed matrix, + bias (a row, or null).
    void (*packed_product)(float* out, const float* x, const float* packed, const float* bias,
                           Offset m, Offset n, Offset k);
    // Attention of rows x (rows, 3 * heads * width) at `positions` of their sequences over all keys
    // so far, which lie in pages of 16 positions: keys (pages, heads, width, 16), values (pages,
    // heads, 16, round_up(width, 16)). Page i of a row's sequence is tables[slot * longest + i].
    // Each row's own key and value are written first. A sequence's rows come in their order.
    void (*paged_attention)(float* y, float* keys, float* values, const float* x,
                            const std::int64_t* slots, const std::int64_t* positions,
                            const std::int32_t* tables, std::size_t rows, std::size_t max_pages,
                            std::size_t heads, std::size_t width, float scale);
    // out (m, n) = x (m, k) times a matrix that is mostly zero, + bias (a row, or null); k >= 8.
    // The steps of strip j end at ends[j]; step i adds to its column c values[i][c] times element
    // starts[i] + p of the row; p: bits 3 c to 3 c + 2 of places[i].
    void (*pruned_product)(float* out, const float* x, const std::int64_t* ends,
                           const std::int32_t* starts, const std::int32_t* places,
                           const float* values, const float* bias, std::size_t m, std::size_t n,
                           std::size_t k);

    // Images are (images, height, width, channels); height and width are those of x.
    // weight: (kernel * kernel * inputs / groups, outputs).
    // y = the cross-correlation of x, with `pad` zeros on each side, at every stride-th pixel, +
    // bias; then max_pool of the size `pool`, unless that is 1; then relu, if `rectify`.
    void (*conv2d)(float* y, std::uint8_t* winner, const float* x, const float* weight,
                   const float* bias, const ConvolutionShape& shape, Offset pool, bool rectify);
    // rectified: y, if it went through relu; else null.
    void (*conv2d_gradients)(float* dweight, float* dbias, const float* dy,
                             const std::uint8_t* winner, const float* rectified, const float* x,
                             const ConvolutionShape& shape, Offset pool);
    void (*conv2d_backward)(float* dx, const float* dy, const std::uint8_t* winner,
                            const float* rectified, const float* weight,
                            const ConvolutionShape& shape, Offset pool);
    // y = (x - mean) * inverse * weight + bias. mean, inverse: (images, channels), of the channel's
    // group in this image.
    void (*group_norm)(float* y, float* mean, float* inverse, const float* x, const float* weight,
                       const float* bias, Offset images, Offset pixels, Offset channels,
                       Offset groups, float epsilon);
    // dweight, dbias: (images, channels), the gradients of each image.
    void (*group_norm_gradients)(float* dweight, float* dbias, const float* dy, const float* x,
                                 const float* mean, const float* inverse, Offset images,
                                 Offset pixels, Offset channels);
    void (*group_norm_backward)(float* dx, const float* dy, const float* x, const float* mean,
                                const float* inverse, const float* weight, Offset images,
                                Offset pixels, Offset channels, Offset groups);
    // out = the maximum of each tile of size x size pixels, or NaN; winner = its index in the tile.
    void (*max_pool)(float* out, std::uint8_t* winner, const float* x, Offset images, Offset height,
                     Offset width, Offset channels, Offset size);
    void (*max_pool_backward)(float* dx, const float* dy, const std::uint8_t* winner, Offset images,
                              Offset height, Offset width, Offset channels, Offset size);
    // out = max(x, 0); NaN stays NaN. out may be x.
    void (*relu)(float* out, const float* x, std::size_t n);

    // y (rows, columns) = g sigmoid(a g + b g**3) u, where g and u are the halves of x
    // (rows, 2 * columns).
    void (*gate)(float* y, const float* x, std::size_t rows, std::size_t columns, float a, float b);
    // As paged_attention, with a cache of f32 or bf16, for x (rows, heads, group + 2, width):
    // `group` queries, their key and their value. Queries and keys get an RMSNorm if there are
    // norms (2, width), and then turn by angles (rows, 2, half): cosines, sines. A query sees
    // `window` keys (0: all); with a cap, a score becomes cap * tanh(score / cap).
    void (*grouped_attention)(float* y, bool bf16, void* keys, void* values, const float* x,
                              const std::int64_t* slots, const std::int64_t* positions,
                              const std::int32_t* tables, const float* angles, const float* norms,
                              std::size_t rows, std::size_t max_pages, std::size_t heads,
                              std::size_t group, std::size_t width, std::size_t half,
                              std::size_t window, float scale, float cap, float epsilon);
};

// The kernels for the newest instruction set that this processor has and HPCAI_LANES allows.
const Layers& layers();
// The same, with those of training on the rank's threads.
const Layers& parallel_layers();

}  // namespace hpcai::cpu
