// Layers of images, (images, height, width, channels), contiguous; hpcai/ops/images.py and fused.py
// say what each does. Sizes are longs. T is the type of storage, which ends a kernel's name: f32,
// bf16 or f16. Arithmetic is in f32.
//
// A thread takes a piece of neighboring channels of one pixel:
//   gather_SOURCE(float* out, rows, const long* index, samples, count of rows, columns,
//                 float scale, float shift)
//       SOURCE is u8, f32 or f64; an index outside the rows gives NaN
//   im2col_BYTES(cols, x, n, h, w, groups, units, kernel, pad, stride)
//       copies in units of 2, 4, 8 or 16 bytes, `units` for a pixel's group; cols is (groups,
//       output pixels, kernel, kernel, units)
//   col2im_T(dx, const float* cols, n, h, w, groups, channels of a group, kernel, pad, stride)
//   max_pool_T(out, winner, x, n, h, w, c, size)
//   max_pool_backward_T(dx, dy, winner, n, h, w, c, size)
//   avg_pool_T(out, x, n, h, w, c, rows, columns)
//   avg_pool_backward_T(dx, dy, n, h, w, c, rows, columns)
//
// A block of 256 threads takes a slab: up to 32 channels of a part of an image, which has
// `part_size` pixels. Sums over an image go through arrays of f32, (images, parts, channels), so
// they have one order, and one image suffices to occupy many blocks.
//   pixel_sums_T(float* parts, x, n, pixels, c, part_size)
//   add_parts_T(out, second_out, const float* parts, n, count, c, float divisor)
//       out (n, c) = the sums of `count` parts each, divided; second_out may be null, or gets those
//       of the next n images
//   group_moments_T(float* parts, x, n, pixels, c, part_size)
//       two arrays of parts: the means, and the sums of squared distances from them
//   group_norm_T(y, float* mean, float* inverse, x, weight, bias, const float* parts, n, pixels, c,
//                part_size, groups, float epsilon)
//   group_slopes_T(float* parts, dy, x, mean, inverse, n, pixels, c, part_size)
//       two arrays of parts: the gradients of weight and bias
//   group_norm_backward_T(dx, dy, x, mean, inverse, weight, const float* parts, n, pixels, c,
//                         part_size, groups)
#include "rows.hpp"

namespace hpcai::images {

constexpr int kPiece = kColumns;
constexpr int kWarps = 8;
constexpr int kSlabChannels = 32;

HPCAI_TILE long ceil_div(long a, long b) { return (a + b - 1) / b; }
HPCAI_TILE long smaller(long a, long b) { return a < b ? a : b; }

// own = a piece of a pixel, from channel `at` on, with zeros behind its channels.
template <class T>
HPCAI_TILE void get(float* local, const T* x, long pixel, long channels, long at) {
    Row<const T>(x, pixel, channels).get(local, at);
}
template <class T>
HPCAI_TILE void put(T* x, const float* local, long pixel, long channels, long at) {
    Row<T>(x, pixel, channels).put(local, at);
}

template <class T>
HPCAI_TILE bool has_whole_pieces(const T* x, long channels) {
    return channels % kPiece == 0 && phase<kPiece>(x) == 0;
}

// work(index in each dim, flat index) for all elements of an array, in steps of the whole grid.
// Divisions would take longer than the loads, so a thread divides only at its start, and then adds
// the step digit by digit.
template <int kDims, class Work>
HPCAI_TILE void each_index(const long (&sizes)[kDims], Work work) {
    const unsigned threads = gridDim.x * blockDim.x;
    const unsigned first = blockIdx.x * blockDim.x + threadIdx.x;
    long index[kDims];
    unsigned step[kDims];
    unsigned rest = first;
    unsigned rest_of_step = threads;
#pragma unroll
    for (int dim = kDims - 1; dim > 0; --dim) {
        const unsigned size = unsigned(smaller(sizes[dim], 0xffffffffL));
        index[dim] = rest % size;
        rest /= size;
        step[dim] = rest_of_step % size;
        rest_of_step /= size;
    }
    index[0] = rest;
    step[0] = rest_of_step;
    for (long flat = first; index[0] < sizes[0]; flat += threads) {
        work(index, flat);
        bool carry = false;
#pragma unroll
        for (int dim = kDims - 1; dim >= 0; --dim) {
            index[dim] += long(step[dim]) + carry;
            carry = dim > 0 && index[dim] >= sizes[dim];
            if (carry) index[dim] -= sizes[dim];
        }
    }
}

// A batch from the rows of a data set.
template <class Source>
HPCAI_TILE void gather(float* out, const Source* rows, const long* chosen, long samples, long count,
                       long columns, float scale, float shift) {
    each_index({samples, ceil_div(columns, kPiece)}, [&](const long* index, long) {
        const long row = chosen[index[0]];
        const long at = index[1] * kPiece;
        Source stored[kPiece] = {};
        float local[kPiece];
        if (in_range(row, count))
            load<kPiece>(stored, rows + row * columns, at, columns,
                         has_whole_pieces(rows, columns));
        for (int k = 0; k < kPiece; ++k)
            local[k] =
                in_range(row, count) ? float(stored[k] * scale + shift) : float_of(0x7fc00000u);
        put(out, local, index[0], columns, at);
    });
}

// Convolutions.

HPCAI_TILE long output_side(long side, long kernel, long pad, long stride) {
    return (side + 2 * pad - kernel) / stride + 1;
}

template <int kHalves>
HPCAI_TILE void im2col(std::uint16_t* cols, const std::uint16_t* x, long n, long h, long w,
                       long groups, long units, long kernel, long pad, long stride) {
    const long out_h = output_side(h, kernel, pad, stride);
    const long out_w = output_side(w, kernel, pad, stride);
    using Unit = Vector<std::uint16_t, kHalves>;
    each_index({groups, n, out_h, out_w, kernel, kernel, units}, [&](const long* index, long flat) {
        const long i = index[2] * stride + index[4] - pad;
        const long j = index[3] * stride + index[5] - pad;
        Unit unit = {};
        if (in_range(i, h) && in_range(j, w)) {
            const long pixel = (index[1] * h + i) * w + j;
            unit = reinterpret_cast<const Unit*>(x)[(pixel * groups + index[0]) * units + index[6]];
        }
        store<kHalves>(cols + flat * kHalves, unit.element, 0, kHalves, true);
    });
}

// The first and the last output whose receptive field holds a place of the padded input.
struct Readers {
    long first, last;
    HPCAI_TILE Readers(long place, long outputs, long kernel, long stride) {
        const long lowest = place < kernel ? 0 : place - kernel + 1;
        first = stride == 1 ? lowest : ceil_div(lowest, stride);
        last = smaller(stride == 1 ? place : place / stride, outputs - 1);
    }
};

// Each pixel gathers its terms, in the order in which the CPU scatters them.
template <class T>
HPCAI_TILE void col2im(T* dx, const float* cols, long n, long h, long w, long groups, long c,
                       long kernel, long pad, long stride) {
    const long out_h = output_side(h, kernel, pad, stride);
    const long out_w = output_side(w, kernel, pad, stride);
    each_index({n, h, w, groups, ceil_div(c, kPiece)}, [&](const long* index, long) {
        const long image = index[0];
        const long i = index[1] + pad;
        const long j = index[2] + pad;
        const long group = index[3];
        const long at = index[4] * kPiece;
        const Readers down(i, out_h, kernel, stride);
        const Readers across(j, out_w, kernel, stride);
        float sum[kPiece] = {};
        float term[kPiece];
        for (long row = down.first; row <= down.last; ++row)
            for (long column = across.first; column <= across.last; ++column) {
                const long field = ((group * n + image) * out_h + row) * out_w + column;
                get(term, cols, (field * kernel + i - row * stride) * kernel + j - column * stride,
                    c, at);
                for (int k = 0; k < kPiece; ++k) sum[k] += term[k];
            }
        put(dx, sum, ((image * h + index[1]) * w + index[2]) * groups + group, c, at);
    });
}

// Pooling.

template <class T>
HPCAI_TILE void max_pool(T* out, std::uint8_t* winner, const T* x, long n, long h, long w, long c,
                         long size) {
    const long out_h = h / size;
    const long out_w = w / size;
    each_index({n, out_h, out_w, ceil_div(c, kPiece)}, [&](const long* index, long) {
        const long corner = (index[0] * h + index[1] * size) * w + index[2] * size;
        const long at = index[3] * kPiece;
        float largest[kPiece] = {};
        float value[kPiece];
        std::uint8_t place[kPiece] = {};
        for (int i = 0; i < size; ++i)
            for (int j = 0; j < size; ++j) {
                get(value, x, corner + i * w + j, c, at);
                // as on the CPU: the first of equal values, and the last NaN
                for (int k = 0; k < kPiece; ++k)
                    if (i + j == 0 || value[k] > largest[k] || value[k] != value[k]) {
                        largest[k] = value[k];
                        place[k] = std::uint8_t(i * size + j);
                    }
            }
        const long tile = (index[0] * out_h + index[1]) * out_w + index[2];
        put(out, largest, tile, c, at);
        store<kPiece>(winner + tile * c, place, at, c, has_whole_pieces(winner, c));
    });
}

// dx = what slopes(own, tile, place in the tile, first channel) gives for each piece, and zero
// outside all tiles.
template <class T, class Gradient>
HPCAI_TILE void unpool(T* dx, long n, long h, long w, long c, long rows, long columns,
                       Gradient douts) {
    const long out_h = h / rows;
    const long out_w = w / columns;
    each_index({n, ceil_div(h, rows), rows, ceil_div(w, columns), columns, ceil_div(c, kPiece)},
               [&](const long* index, long) {
                   const long i = index[1] * rows + index[2];
                   const long j = index[3] * columns + index[4];
                   const long at = index[5] * kPiece;
                   float local[kPiece] = {};
                   if (index[1] < out_h && index[3] < out_w)
                       douts(local, (index[0] * out_h + index[1]) * out_w + index[3],
                             index[2] * columns + index[4], at);
                   if (i < h && j < w) put(dx, local, (index[0] * h + i) * w + j, c, at);
               });
}

template <class T>
HPCAI_TILE void max_pool_backward(T* dx, const T* dy, const std::uint8_t* winner, long n, long h,
                                  long w, long c, long size) {
    unpool(dx, n, h, w, c, size, size, [&](float* local, long tile, long place, long at) {
        std::uint8_t winners[kPiece];
        get(local, dy, tile, c, at);
        load<kPiece>(winners, winner + tile * c, at, c, has_whole_pieces(winner, c));
        for (int k = 0; k < kPiece; ++k) local[k] = winners[k] == place ? local[k] : 0.0f;
    });
}

template <class T>
HPCAI_TILE void avg_pool(T* out, const T* x, long n, long h, long w, long c, long rows,
                         long columns) {
    const long out_h = h / rows;
    const long out_w = w / columns;
    each_index({n, out_h, out_w, ceil_div(c, kPiece)}, [&](const long* index, long) {
        const long corner = (index[0] * h + index[1] * rows) * w + index[2] * columns;
        const long at = index[3] * kPiece;
        float sum[kPiece] = {};
        float value[kPiece];
        for (long i = 0; i < rows; ++i)
            for (long j = 0; j < columns; ++j) {
                get(value, x, corner + i * w + j, c, at);
                for (int k = 0; k < kPiece; ++k) sum[k] += value[k];
            }
        for (int k = 0; k < kPiece; ++k) sum[k] /= float(rows * columns);
        put(out, sum, (index[0] * out_h + index[1]) * out_w + index[2], c, at);
    });
}

template <class T>
HPCAI_TILE void avg_pool_backward(T* dx, const T* dy, long n, long h, long w, long c, long rows,
                                  long columns) {
    unpool(dx, n, h, w, c, rows, columns, [&](float* local, long tile, long, long at) {
        get(local, dy, tile, c, at);
        for (int k = 0; k < kPiece; ++k) local[k] /= float(rows * columns);
    });
}

// Sums over pixels.

// A block's work. `lanes` neighboring threads share a pixel; with few channels a warp takes more
// pixels at a time.
struct Slab {
    long image, part, parts;
    long begin, end;  // pixels, counted over all images
    long first, at;   // the first channel of the block, and of this thread
    unsigned lanes;

    // work(pixel, this thread's piece of x, and of dy if kWithSlope). Four loads are in flight, to
    // hide the memory's latency.
    template <bool kWithSlope = false, class T, class Work>
    HPCAI_TILE void each_pixel(const T* x, const T* dy, long c, Work work) const {
        constexpr int kAhead = kWithSlope ? 2 : 4;
        const unsigned step = blockDim.x / lanes;
        const bool aligned = has_whole_pieces(x, c) && (!kWithSlope || has_whole_pieces(dy, c));
#pragma unroll 1
        for (long pixel = begin + threadIdx.x / lanes; pixel < end; pixel += kAhead * step) {
            T values[kAhead][kPiece];
            T douts[kAhead][kPiece] = {};
#pragma unroll
            for (int i = 0; i < kAhead; ++i) {
                const long row = smaller(pixel + i * step, end - 1) * c;
                load<kPiece>(values[i], x + row, at, c, aligned);
                if constexpr (kWithSlope) load<kPiece>(douts[i], dy + row, at, c, aligned);
            }
#pragma unroll
            for (int i = 0; i < kAhead; ++i) {
                float local[kPiece], dout[kPiece];
                for (int k = 0; k < kPiece; ++k) {
                    local[k] = to_f32(values[i][k]);
                    dout[k] = to_f32(douts[i][k]);
                }
                if (pixel + i * step >= end) break;
                if constexpr (kWithSlope)
                    work(pixel + i * step, local, dout);
                else
                    work(pixel + i * step, local);
            }
        }
    }
    template <class T, class Work>
    HPCAI_TILE void each_pixel(const T* x, long c, Work work) const {
        each_pixel(x, x, c, work);
    }

    // Replaces a piece by its sum over all threads with the same channels.
    HPCAI_TILE void sum(float* local) const {
        __shared__ float per_warp[kWarps][kSlabChannels];
        const unsigned channel = threadIdx.x % lanes * kPiece;
        for (unsigned other = 16; other >= lanes; other /= 2)
            for (int k = 0; k < kPiece; ++k)
                local[k] += __shfl_xor_sync(0xffffffffu, local[k], other);
        __syncthreads();  // a thread may still be reading the last call's sums
        if (threadIdx.x % 32 < lanes)
            for (int k = 0; k < kPiece; ++k) per_warp[threadIdx.x / 32][channel + k] = local[k];
        __syncthreads();
        for (int k = 0; k < kPiece; ++k) {
            local[k] = per_warp[0][channel + k];
            for (int warp = 1; warp < kWarps; ++warp) local[k] += per_warp[warp][channel + k];
        }
    }

    // Writes a piece, which all threads with the same channels have, to the slab's row of (images,
    // parts, channels).
    template <class T>
    HPCAI_TILE void put_once(T* out, const float* local, long channels) const {
        if (threadIdx.x < lanes) put(out, local, image * parts + part, channels, at);
    }
};

template <class Work>
HPCAI_TILE void each_slab(long n, long pixels, long c, long part_size, Work work) {
    Slab slab;
    slab.lanes = c > 4 * kPiece ? 8 : c > 2 * kPiece ? 4 : c > kPiece ? 2 : 1;
    slab.parts = ceil_div(pixels, part_size);
    const long slabs = ceil_div(c, kSlabChannels);
    for (long block = blockIdx.x; block < n * slab.parts * slabs; block += gridDim.x) {
        slab.image = block / slabs / slab.parts;
        slab.part = block / slabs % slab.parts;
        slab.begin = slab.image * pixels + slab.part * part_size;
        slab.end = smaller(slab.begin + part_size, (slab.image + 1) * pixels);
        slab.first = block % slabs * kSlabChannels;
        slab.at = slab.first + threadIdx.x % slab.lanes * kPiece;
        work(slab);
    }
}

// sum = the sums of this thread's channels over the slab's pixels.
template <class T>
HPCAI_TILE void sum_pixels(float* sum, const Slab& slab, const T* x, long c) {
    for (int k = 0; k < kPiece; ++k) sum[k] = 0.0f;
    slab.each_pixel(x, c, [&](long, const float* local) {
        for (int k = 0; k < kPiece; ++k) sum[k] += local[k];
    });
    slab.sum(sum);
}

template <class T>
HPCAI_TILE void pixel_sums(float* parts, const T* x, long n, long pixels, long c, long part_size) {
    each_slab(n, pixels, c, part_size, [&](const Slab& slab) {
        float sum[kPiece];
        sum_pixels(sum, slab, x, c);
        slab.put_once(parts, sum, c);
    });
}

template <class T>
HPCAI_TILE void add_parts(T* out, T* second_out, const float* parts, long n, long count, long c,
                          float divisor) {
    each_slab(second_out ? 2 * n : n, count, c, count, [&](const Slab& slab) {
        float sum[kPiece];
        sum_pixels(sum, slab, parts, c);
        for (int k = 0; k < kPiece; ++k) sum[k] /= divisor;
        if (threadIdx.x < slab.lanes)
            put(slab.image < n ? out : second_out, sum, slab.image % n, c, slab.at);
    });
}

// Group normalization.

// The second pass over the slab reads from the cache. Sums of x and of its squares would cancel if
// the mean is large.
template <class T>
HPCAI_TILE void group_moments(float* parts, const T* x, long n, long pixels, long c,
                              long part_size) {
    each_slab(n, pixels, c, part_size, [&](const Slab& slab) {
        float mean[kPiece];
        float squares[kPiece] = {};
        sum_pixels(mean, slab, x, c);
        for (int k = 0; k < kPiece; ++k) mean[k] /= float(slab.end - slab.begin);
        slab.each_pixel(x, c, [&](long, const float* local) {
            for (int k = 0; k < kPiece; ++k)
                squares[k] += (local[k] - mean[k]) * (local[k] - mean[k]);
        });
        slab.sum(squares);
        slab.put_once(parts, mean, c);
        slab.put_once(parts + n * slab.parts * c, squares, c);
    });
}

// A group of channels of one image, on which a warp works.
struct Group {
    long image, parts, first, size, c, pixels;

    // The sum of term(index in an array of parts, part, channel) over the group, divided by the
    // group's elements. In all lanes.
    template <class Term>
    HPCAI_TILE double mean(Term term) const {
        double sum = 0.0;
        // lanes that share a part
        const unsigned across = size > 8 ? 32 : size > 4 ? 8 : 4;
        const unsigned lane = threadIdx.x % 32;
#pragma unroll 1
        for (long channel = first + lane % across; channel < first + size; channel += across)
            for (long part = lane / across; part < parts; part += 32 / across)
                sum += term((image * parts + part) * c + channel, part, channel);
        for (int other = 16; other; other /= 2) sum += __shfl_xor_sync(0xffffffffu, sum, other);
        return sum / double(pixels * size);
    }
};

struct Pair {
    float first, second;
};

// (first, second)[k] = compute(group) for the group of each of this thread's channels. A warp
// computes a group for the block.
template <class Compute>
HPCAI_TILE void from_groups(float* first, float* second, const Slab& slab, long pixels, long c,
                            long size, Compute compute) {
    __shared__ Pair of_channels[kSlabChannels];
    const long end = smaller(slab.first + kSlabChannels, c);
    __syncthreads();  // a thread may still be reading the last slab's values
    for (long from = (slab.first / size + threadIdx.x / 32) * size; from < end;
         from += kWarps * size) {
        const Pair pair = compute(Group{slab.image, slab.parts, from, size, c, pixels});
        if (in_range(slab.first + threadIdx.x % 32 - from, size))
            of_channels[threadIdx.x % 32] = pair;
    }
    __syncthreads();
    for (int k = 0; k < kPiece; ++k) {
        const Pair pair = slab.at + k < c ? of_channels[slab.at + k - slab.first] : Pair{};
        first[k] = pair.first;
        second[k] = pair.second;
    }
}

// The parts' moments are combined as by Chan, Golub & LeVeque, The American Statistician 37, 1983.
template <class T>
HPCAI_TILE void group_norm(T* y, float* mean, float* inverse, const T* x, const T* weight,
                           const T* bias, const float* parts, long n, long pixels, long c,
                           long part_size, long groups, float epsilon) {
    each_slab(n, pixels, c, part_size, [&](const Slab& slab) {
        const float* means = parts;
        const float* squares = parts + n * slab.parts * c;
        const auto count = [&](long part) {
            return double(smaller(part_size, pixels - part * part_size));
        };
        float group_mean[kPiece], factor[kPiece], shift[kPiece], weights[kPiece];
        from_groups(group_mean, factor, slab, pixels, c, c / groups, [&](const Group& group) {
            const double center =
                group.mean([&](long i, long part, long) { return count(part) * means[i]; });
            const double variance = group.mean([&](long i, long part, long) {
                return squares[i] + count(part) * (means[i] - center) * (means[i] - center);
            });
            return Pair{float(center), 1.0f / std::sqrt(float(variance) + epsilon)};
        });
        if (slab.part == 0 && threadIdx.x < slab.lanes) {
            put(mean, group_mean, slab.image, c, slab.at);
            put(inverse, factor, slab.image, c, slab.at);
        }
        get(weights, weight, 0, c, slab.at);
        get(shift, bias, 0, c, slab.at);
        for (int k = 0; k < kPiece; ++k) factor[k] *= weights[k];
        slab.each_pixel(x, c, [&](long pixel, float* local) {
            for (int k = 0; k < kPiece; ++k)
                local[k] = (local[k] - group_mean[k]) * factor[k] + shift[k];
            put(y, local, pixel, c, slab.at);
        });
    });
}

template <class T>
HPCAI_TILE void group_slopes(float* parts, const T* dy, const T* x, const float* mean,
                             const float* inverse, long n, long pixels, long c, long part_size) {
    each_slab(n, pixels, c, part_size, [&](const Slab& slab) {
        float group_mean[kPiece];
        float factor[kPiece];
        float dweight[kPiece] = {};
        float dbias[kPiece] = {};
        get(group_mean, mean, slab.image, c, slab.at);
        slab.each_pixel<true>(x, dy, c, [&](long, const float* local, const float* dout) {
            for (int k = 0; k < kPiece; ++k) {
                dweight[k] += dout[k] * (local[k] - group_mean[k]);
                dbias[k] += dout[k];
            }
        });
        slab.sum(dweight);
        slab.sum(dbias);
        get(factor, inverse, slab.image, c, slab.at);
        for (int k = 0; k < kPiece; ++k) dweight[k] *= factor[k];
        slab.put_once(parts, dweight, c);
        slab.put_once(parts + n * slab.parts * c, dbias, c);
    });
}

template <class T>
HPCAI_TILE void group_norm_backward(T* dx, const T* dy, const T* x, const float* mean,
                                    const float* inverse, const T* weight, const float* parts,
                                    long n, long pixels, long c, long part_size, long groups) {
    each_slab(n, pixels, c, part_size, [&](const Slab& slab) {
        const float* dweight = parts;
        const float* dbias = parts + n * slab.parts * c;
        const float* inverses = inverse + slab.image * c;
        float shift[kPiece], projection[kPiece], group_mean[kPiece], factor[kPiece],
            weights[kPiece];
        from_groups(shift, projection, slab, pixels, c, c / groups, [&](const Group& group) {
            const auto factor_of = [&](long channel) {
                return inverses[channel] * to_f32(weight[channel]);
            };
            return Pair{
                float(group.mean([&](long i, long, long j) { return dbias[i] * factor_of(j); })),
                float(group.mean([&](long i, long, long j) {
                    return dweight[i] * (factor_of(j) * inverses[j]);
                }))};
        });
        get(group_mean, mean, slab.image, c, slab.at);
        get(factor, inverse, slab.image, c, slab.at);
        get(weights, weight, 0, c, slab.at);
        for (int k = 0; k < kPiece; ++k) factor[k] *= weights[k];
        slab.each_pixel<true>(x, dy, c, [&](long pixel, float* local, const float* dout) {
            for (int k = 0; k < kPiece; ++k)
                local[k] =
                    dout[k] * factor[k] - shift[k] - (local[k] - group_mean[k]) * projection[k];
            put(dx, local, pixel, c, slab.at);
        });
    });
}

}  // namespace hpcai::images

using namespace hpcai;

#define HPCAI_KERNEL extern "C" __global__ void __launch_bounds__(256, 2)

#define HPCAI_GATHER(NAME, Source)                                                              \
    HPCAI_KERNEL gather_##NAME(float* out, const Source* rows, const long* index, long samples, \
                               long count, long columns, float scale, float shift) {            \
        images::gather(out, rows, index, samples, count, columns, scale, shift);                \
    }
HPCAI_GATHER(u8, std::uint8_t)
HPCAI_GATHER(f32, float)
HPCAI_GATHER(f64, double)

#define HPCAI_IM2COL(BYTES)                                                                  \
    HPCAI_KERNEL im2col_##BYTES(std::uint16_t* cols, const std::uint16_t* x, long n, long h, \
                                long w, long groups, long units, long kernel, long pad,      \
                                long stride) {                                               \
        images::im2col<BYTES / 2>(cols, x, n, h, w, groups, units, kernel, pad, stride);     \
    }
HPCAI_IM2COL(2)
HPCAI_IM2COL(4)
HPCAI_IM2COL(8)
HPCAI_IM2COL(16)

#define HPCAI_IMAGES(NAME, T)                                                                      \
    HPCAI_KERNEL col2im_##NAME(T* dx, const float* cols, long n, long h, long w, long groups,      \
                               long c, long kernel, long pad, long stride) {                       \
        images::col2im(dx, cols, n, h, w, groups, c, kernel, pad, stride);                         \
    }                                                                                              \
    HPCAI_KERNEL max_pool_##NAME(T* out, std::uint8_t* winner, const T* x, long n, long h, long w, \
                                 long c, long size) {                                              \
        images::max_pool(out, winner, x, n, h, w, c, size);                                        \
    }                                                                                              \
    HPCAI_KERNEL max_pool_backward_##NAME(T* dx, const T* dy, const std::uint8_t* winner, long n,  \
                                          long h, long w, long c, long size) {                     \
        images::max_pool_backward(dx, dy, winner, n, h, w, c, size);                               \
    }                                                                                              \
    HPCAI_KERNEL avg_pool_##NAME(T* out, const T* x, long n, long h, long w, long c, long rows,    \
                                 long columns) {                                                   \
        images::avg_pool(out, x, n, h, w, c, rows, columns);                                       \
    }                                                                                              \
    HPCAI_KERNEL avg_pool_backward_##NAME(T* dx, const T* dy, long n, long h, long w, long c,      \
                                          long rows, long columns) {                               \
        images::avg_pool_backward(dx, dy, n, h, w, c, rows, columns);                              \
    }                                                                                              \
    HPCAI_KERNEL pixel_sums_##NAME(float* parts, const T* x, long n, long pixels, long c,          \
                                   long part_size) {                                               \
        images::pixel_sums(parts, x, n, pixels, c, part_size);                                     \
    }                                                                                              \
    HPCAI_KERNEL add_parts_##NAME(T* out, T* second_out, const float* parts, long n, long count,   \
                                  long c, float divisor) {                                         \
        images::add_parts(out, second_out, parts, n, count, c, divisor);                           \
    }                                                                                              \
    HPCAI_KERNEL group_moments_##NAME(float* parts, const T* x, long n, long pixels, long c,       \
                                      long part_size) {                                            \
        images::group_moments(parts, x, n, pixels, c, part_size);                                  \
    }                                                                                              \
    HPCAI_KERNEL group_norm_##NAME(T* y, float* mean, float* inverse, const T* x, const T* weight, \
                                   const T* bias, const float* parts, long n, long pixels, long c, \
                                   long part_size, long groups, float epsilon) {                   \
        images::group_norm(y, mean, inverse, x, weight, bias, parts, n, pixels, c, part_size,      \
                           groups, epsilon);                                                       \
    }                                                                                              \
    HPCAI_KERNEL group_slopes_##NAME(float* parts, const T* dy, const T* x, const float* mean,     \
                                     const float* inverse, long n, long pixels, long c,            \
                                     long part_size) {                                             \
        images::group_slopes(parts, dy, x, mean, inverse, n, pixels, c, part_size);                \
    }                                                                                              \
    HPCAI_KERNEL group_norm_backward_##NAME(                                                       \
        T* dx, const T* dy, const T* x, const float* mean, const float* inverse, const T* weight,  \
        const float* parts, long n, long pixels, long c, long part_size, long groups) {            \
        images::group_norm_backward(dx, dy, x, mean, inverse, weight, parts, n, pixels, c,         \
                                    part_size, groups);                                            \
    }
HPCAI_EACH_STORAGE(HPCAI_IMAGES)
