// Row-wise work of layers. Matrices are (rows, columns) and contiguous; the arguments after
// `columns` are scalars. Blocks consist of whole warps; hpcai/ops/rows.py and sequence.py say what
// each does. S is f32, bf16 or f16: the type of activations, their gradients and parameters.
// Arithmetic, statistics of rows and sums of columns are f32.
//
//   relu_S(out, x, n)
//   relu_backward_S(dx, dy, y, n)
//   gelu_S(out, x, n)
//   gelu_backward_S(dx, dy, x, n)
//   add_S(out, a, b, n)
//   repeat_row_S(out, row, rows, columns)
//   bias_gelu_S(y, slope, bias, rows, columns, bool by_tanh)
//   layer_norm_S(y, mean, inverse, x, weight, bias, rows, columns, float epsilon, float offset)
//       bias may be null: RMSNorm
//   layer_norm_backward_S(dx, dy, x, mean, inverse, weight, rows, columns, bool centered,
//       float offset)
//   row_max_S(top, x, rows, columns, long stride)
//       here and in the next two, rows begin every `stride` elements
//   exponentials_S(out, double* sums, double* picked, x, top, const long* labels, rows, columns,
//       long stride, long first)
//   cross_entropy_backward_S(out, const double* sums, const long* labels, rows, columns,
//       long stride, long first, float scale)
//   softmax_cross_entropy_S(dlogits, logits, const long* labels, const double* weights,
//       double* losses, long* right, rows, columns, double scale)
//       a row's loss and whether its largest logit is the label's; weights may be null. NaN where a
//       label is no class.
//   squared_errors_S(dy, y, target, bool is_f64, double* losses, long* right, n, long part_size,
//       float factor, double weight)
//       dy = factor * (y - target); a part's loss is its sum of squares times weight
//   sum_losses(double* total, long* correct, losses, right, rows)
//       one block
//   cross_entropy_totals(double* total, long* correct, sums, picked, rows)
//       one block
//
// Sums of columns have blocks of 256 threads, and PARTS stands for `float* partial, unsigned*
// ended, long part_size`; see Parts.
//   column_sums_S(sums, x, rows, columns, PARTS)
//   multiply_and_sum_S(x, by, sums, rows, columns, PARTS)
//   layer_norm_gradients_S(dweight, dbias, dy, x, mean, inverse, rows, columns, PARTS)
//       dbias may be null
#include "hpcai/exponential.hpp"
#include "rows.hpp"

namespace hpcai {

HPCAI_TILE float exponential_of(float x) { return exponential<std::uint32_t>(x); }

// Columns are summed in parts of `part_size` rows. A block takes a strip of 128 columns of a part.
// The block that ends a strip's last part adds the parts in their order, so no block waits, and the
// result does not depend on which block that is.
struct Parts {
    float* partial;   // (sums, parts, columns); unused if there is one part
    unsigned* ended;  // for each strip the parts that have ended; 0 before and after the kernel
    long part_size;
};

constexpr int kStrip = 32 * kColumns;

// store(s, column, total) for each sum of `terms` over rows first..end in a strip. Warps take the
// rows in turn, and their sums are added in order.
template <int kSums, class Terms, class Store>
HPCAI_TILE void sum_strip(long strip, long first, long end, long columns, Terms terms,
                          Store store) {
    __shared__ float per_warp[8][kSums][kStrip];
    const unsigned lane = threadIdx.x % 32;
    const unsigned warp = threadIdx.x / 32;
    const unsigned warps = blockDim.x / 32;
    const long at = strip * kStrip + lane * kColumns;
    float sums[kSums][kColumns] = {};
    if (at < columns)
        for (long row = first + warp; row < end; row += warps) terms(row, at, sums);
    __syncthreads();  // the last call's sums have been read
    for (int s = 0; s < kSums; ++s)
        for (int k = 0; k < kColumns; ++k) per_warp[warp][s][lane * kColumns + k] = sums[s][k];
    __syncthreads();
    for (unsigned i = threadIdx.x; i < kStrip && strip * kStrip + i < columns; i += blockDim.x)
        for (int s = 0; s < kSums; ++s) {
            float total = per_warp[0][s][i];
            for (unsigned w = 1; w < warps; ++w) total += per_warp[w][s][i];
            store(s, strip * kStrip + i, total);
        }
}

// Whether this block has ended the last of a strip's parts. Volatile reads then show it what the
// other blocks wrote.
HPCAI_TILE bool ends_strip(unsigned* ended, long parts) {
    __shared__ bool is_last;
    __threadfence();
    __syncthreads();
    if (threadIdx.x == 0) {
        is_last = atomicAdd(ended, 1u) == parts - 1;
        if (is_last) *ended = 0;
        __threadfence();
    }
    __syncthreads();
    return is_last;
}

// totals[s] = the sums of `terms` over all rows, unless it is null.
template <int kSums, class Terms>
HPCAI_TILE void sum_columns(float* const* totals, long rows, long columns, Parts parts,
                            Terms terms) {
    const long strips = (columns + kStrip - 1) / kStrip;
    const long count = (rows + parts.part_size - 1) / parts.part_size;
    volatile float* const partial = parts.partial;
    const auto store_total = [&](int s, long column, float total) {
        if (totals[s]) totals[s][column] = total;
    };
    const auto add_part = [&](long part, long at, float (*sums)[kColumns]) {
        for (int s = 0; s < kSums; ++s)
            for (int k = 0; k < kColumns; ++k)
                if (at + k < columns) sums[s][k] += partial[(s * count + part) * columns + at + k];
    };
    for (long block = blockIdx.x; block < count * strips; block += gridDim.x) {
        const long part = block / strips;
        const long strip = block % strips;
        const long first = part * parts.part_size;
        const long end = part + 1 < count ? first + parts.part_size : rows;
        sum_strip<kSums>(strip, first, end, columns, terms, [&](int s, long column, float total) {
            if (count == 1)
                store_total(s, column, total);
            else
                partial[(s * count + part) * columns + column] = total;
        });
        if (count > 1 && ends_strip(parts.ended + strip, count))
            sum_strip<kSums>(strip, 0, count, columns, add_part, store_total);
    }
}

// A float as an integer of the same order, followed by a column, where the lower column counts as
// larger. NaN is the largest.
HPCAI_TILE std::uint64_t ranked(float x, long column) {
    const std::uint32_t bits = bits_as<std::uint32_t>(x);
    const std::uint32_t key = bits >> 31 ? ~bits : bits | 0x80000000u;
    return std::uint64_t(key) << 32 | std::uint32_t(~column);
}
HPCAI_TILE float value_of(std::uint64_t rank) {
    const auto key = std::uint32_t(rank >> 32);
    return bits_as<float>(key >> 31 ? key & 0x7fffffffu : ~key);
}

// out = work(the elements of the inputs, as f32); a thread takes 16 bytes at a time.
template <class T, class Work, class... Inputs>
HPCAI_TILE void map_elements(T* out, long n, Work work, const Inputs*... inputs) {
    constexpr int V = 16 / sizeof(T);
    each_piece<V>(
        n,
        [work](T* to, const Inputs*... local) {
#pragma unroll
            for (int k = 0; k < V; ++k) to[k] = from_f32<T>(work(to_f32(local[k])...));
        },
        writes(out), reads(inputs)...);
}

struct Relu {
    HPCAI_TILE float operator()(float x) const { return x < 0.0f ? 0.0f : x; }
    HPCAI_TILE float operator()(float dy, float y) const { return y > 0.0f ? dy : 0.0f; }
};

struct Gelu {
    HPCAI_TILE float operator()(float x) const {
        float y, slope;
        gelu<std::uint32_t>(x, y, slope);
        return y;
    }
    HPCAI_TILE float operator()(float dy, float x) const {
        float y, slope;
        gelu<std::uint32_t>(x, y, slope);
        return dy * slope;
    }
};

template <class T>
HPCAI_TILE void repeat_row(T* out, const T* row, long rows, long columns) {
    each_column(columns, [&](long at) {
        float local[kColumns];
        Row<const T>(row, 0, columns).get(local, at);
        each_row(rows, [&](long i) { Row<T>(out, i, columns).put(local, at); });
    });
}

template <class T>
HPCAI_TILE void bias_gelu(T* y, T* slope, const T* bias, long rows, long columns, bool by_tanh) {
    each_row(rows, [&](long i) {
        const Row<T> out(y, i, columns);
        const Row<T> slopes(slope, i, columns);
        const Row<const T> shift(bias, 0, columns);
        each_column(columns, [&](long at) {
            float x[kColumns], biases[kColumns], d[kColumns];
            out.get(x, at);
            shift.get(biases, at);
            for (int k = 0; k < kColumns; ++k) {
                const float sum = x[k] + biases[k];
                if (by_tanh)
                    gelu_by_tanh<std::uint32_t>(sum, x[k], d[k]);
                else
                    gelu<std::uint32_t>(sum, x[k], d[k]);
            }
            out.put(x, at);
            slopes.put(d, at);
        });
    });
}

template <class T>
HPCAI_TILE void layer_norm(T* y, float* mean, float* inverse, const T* x, const T* weight,
                           const T* bias, long rows, long columns, float epsilon, float offset) {
    const Row<const T> factors(weight, 0, columns);
    const Row<const T> shifts(bias, 0, columns);
    each_row(rows, [&](long i) {
        const Row<const T> in(x, i, columns);
        const Row<T> out(y, i, columns);
        float local[kColumns];
        float row_mean = 0.0f;
        float squares = 0.0f;
        if (bias) {
            each_column(columns, [&](long at) {
                in.get(local, at);
                for (int k = 0; k < kColumns; ++k) row_mean += local[k];
            });
            row_mean = block_reduce<Add>(row_mean) / float(columns);
        }
        each_column(columns, [&](long at) {
            in.get(local, at);
            for (int k = 0; k < kColumns; ++k)
                squares += at + k < columns ? (local[k] - row_mean) * (local[k] - row_mean) : 0.0f;
        });
        const float inv_std =
            1.0f / std::sqrt(block_reduce<Add>(squares) / float(columns) + epsilon);
        each_column(columns, [&](long at) {
            float weights[kColumns];
            float biases[kColumns] = {};
            in.get(local, at);
            factors.get(weights, at);
            if (bias) shifts.get(biases, at);
            for (int k = 0; k < kColumns; ++k)
                local[k] = (local[k] - row_mean) * inv_std * (weights[k] + offset) + biases[k];
            out.put(local, at);
        });
        if (threadIdx.x == 0) {
            mean[i] = row_mean;
            inverse[i] = inv_std;
        }
    });
}

template <class T>
HPCAI_TILE void layer_norm_backward(T* dx, const T* dy, const T* x, const float* mean,
                                    const float* inverse, const T* weight, long rows, long columns,
                                    bool centered, float offset) {
    const Row<const T> factors(weight, 0, columns);
    each_row(rows, [&](long i) {
        const Row<const T> in(x, i, columns);
        const Row<const T> douts(dy, i, columns);
        const Row<T> out(dx, i, columns);
        const float row_mean = mean[i];
        const float inv_std = inverse[i];
        float normalized[kColumns];
        float dout[kColumns];
        float weights[kColumns];
        float sum = 0.0f;
        float dot = 0.0f;
        const auto get = [&](long at) {
            in.get(normalized, at);
            douts.get(dout, at);
            factors.get(weights, at);
            for (int k = 0; k < kColumns; ++k) {
                normalized[k] = (normalized[k] - row_mean) * inv_std;
                dout[k] *= weights[k] + offset;
            }
        };
        each_column(columns, [&](long at) {
            get(at);
            for (int k = 0; k < kColumns; ++k) {
                sum += dout[k];
                dot += dout[k] * normalized[k];
            }
        });
        const float shift = centered ? block_reduce<Add>(sum) / float(columns) : 0.0f;
        const float projection = block_reduce<Add>(dot) / float(columns);
        each_column(columns, [&](long at) {
            get(at);
            for (int k = 0; k < kColumns; ++k)
                dout[k] = (dout[k] - shift - normalized[k] * projection) * inv_std;
            out.put(dout, at);
        });
    });
}

template <class T>
HPCAI_TILE void row_max(float* top, const T* x, long rows, long columns, long stride) {
    each_row(rows, [&](long i) {
        const Row<const T> in(x, i, columns, stride);
        float local[kColumns];
        float maximum = to_f32(in.x[0]);
        each_column(columns, [&](long at) {
            in.get(local, at);
            for (int k = 0; k < kColumns; ++k)
                maximum = at + k < columns && local[k] > maximum ? local[k] : maximum;
        });
        maximum = block_reduce<Larger>(maximum);
        if (threadIdx.x == 0) top[i] = maximum;
    });
}

// The sum of a row with a negative label: infinity, which makes its gradient 0.
HPCAI_TILE double not_counted() { return double(bits_as<float>(0x7f800000u)); }

template <class T>
HPCAI_TILE void exponentials(T* out, double* sums, double* picked, const T* x, const float* top,
                             const long* labels, long rows, long columns, long stride, long first) {
    each_row(rows, [&](long i) {
        const Row<const T> in(x, i, columns, stride);
        const Row<T> to(out, i, columns, stride);
        const float maximum = top[i];
        const long label = labels[i] - first;
        if (threadIdx.x == 0)
            picked[i] =
                in_range(label, columns) ? double(to_f32(in.x[label])) - double(maximum) : 0.0;
        __syncthreads();  // out may be x
        float local[kColumns];
        float sum = 0.0f;
        each_column(columns, [&](long at) {
            in.get(local, at);
            for (int k = 0; k < kColumns; ++k) {
                local[k] = exponential_of(local[k] - maximum);
                sum += at + k < columns ? local[k] : 0.0f;
            }
            to.put(local, at);
        });
        const double total = block_reduce<Add>(double(sum));
        if (threadIdx.x == 0) sums[i] = labels[i] < 0 ? not_counted() : total;
    });
}

template <class T>
HPCAI_TILE void cross_entropy_backward(T* out, const double* sums, const long* labels, long rows,
                                       long columns, long stride, long first, float scale) {
    each_row(rows, [&](long i) {
        const Row<T> to(out, i, columns, stride);
        const float factor = float(double(scale) / sums[i]);
        const long label = labels[i] - first;
        each_column(columns, [&](long at) {
            float local[kColumns];
            to.get(local, at);
            for (int k = 0; k < kColumns; ++k)
                local[k] = local[k] * factor - (at + k == label ? scale : 0.0f);
            to.put(local, at);
        });
    });
}

// A block takes a part of the flat arrays, since a field is one long row.
template <class T, class Target>
HPCAI_TILE void squared_errors(T* dy, const T* y, const Target* target, double* losses, long* right,
                               long n, long part_size, float factor, double weight) {
    each_row((n + part_size - 1) / part_size, [&](long i) {
        const long length = n - i * part_size < part_size ? n - i * part_size : part_size;
        const Row<const T> predicted(y, i, length, part_size);
        const Row<const Target> wanted(target, i, length, part_size);
        const Row<T> to(dy, i, length, part_size);
        float sum = 0.0f;
        each_column(length, [&](long at) {
            float local[kColumns];
            Target goal[kColumns];
            predicted.get(local, at);
            load<kColumns>(goal, wanted.x, at, length, wanted.aligned);
            for (int k = 0; k < kColumns; ++k) {
                const float error = local[k] - float(goal[k]);
                sum += error * error;
                local[k] = error * factor;
            }
            to.put(local, at);
        });
        const double total = block_reduce<Add>(double(sum));
        if (threadIdx.x == 0) {
            losses[i] = total * weight;
            right[i] = 0;
        }
    });
}

template <class T>
HPCAI_TILE void softmax_cross_entropy(T* dlogits, const T* logits, const long* labels,
                                      const double* weights, double* losses, long* right, long rows,
                                      long columns, double scale) {
    each_row(rows, [&](long i) {
        const Row<const T> in(logits, i, columns);
        const Row<T> out(dlogits, i, columns);
        const long label = labels[i];
        const bool known = label >= 0 && label < columns;
        std::uint64_t best = 0;
        float local[kColumns];
        float sum = 0.0f;
        each_column(columns, [&](long at) {
            in.get(local, at);
            for (int k = 0; k < kColumns; ++k) {
                // adding 0 turns -0 into 0
                const std::uint64_t rank = ranked(local[k] + 0.0f, at + k);
                if (at + k < columns && rank > best) best = rank;
            }
        });
        best = block_reduce<Larger>(best);
        const float max_logit = value_of(best);
        each_column(columns, [&](long at) {
            in.get(local, at);
            for (int k = 0; k < kColumns; ++k)
                sum += at + k < columns ? exponential_of(local[k] - max_logit) : 0.0f;
        });
        const double total = block_reduce<Add>(double(sum));
        double weight = double(bits_as<float>(0x7fc00000u));  // NaN for a label that is no class
        if (known) weight = weights ? weights[label] : 1.0;
        const float softmax_scale = float(weight * scale / total);
        const float label_scale = float(weight * scale);
        each_column(columns, [&](long at) {
            in.get(local, at);
            for (int k = 0; k < kColumns; ++k)
                local[k] = exponential_of(local[k] - max_logit) * softmax_scale -
                           (at + k == label ? label_scale : 0.0f);
            out.put(local, at);
        });
        if (threadIdx.x == 0) {
            losses[i] = weight * (std::log(total) -
                                  (known ? double(to_f32(in.x[label])) - double(max_logit) : 0.0));
            right[i] = known && std::uint32_t(~label) == std::uint32_t(best);
        }
    });
}

template <class T>
HPCAI_TILE void column_sums(float* totals, const T* x, long rows, long columns, Parts parts) {
    sum_columns<1>(&totals, rows, columns, parts, [&](long i, long at, float (*sums)[kColumns]) {
        float local[kColumns];
        Row<const T>(x, i, columns).get(local, at);
        for (int k = 0; k < kColumns; ++k) sums[0][k] += local[k];
    });
}

template <class T>
HPCAI_TILE void multiply_and_sum(T* x, const T* by, float* totals, long rows, long columns,
                                 Parts parts) {
    sum_columns<1>(&totals, rows, columns, parts, [&](long i, long at, float (*sums)[kColumns]) {
        float local[kColumns], factors[kColumns];
        const Row<T> row(x, i, columns);
        row.get(local, at);
        Row<const T>(by, i, columns).get(factors, at);
        for (int k = 0; k < kColumns; ++k) {
            local[k] *= factors[k];
            sums[0][k] += local[k];
        }
        row.put(local, at);
    });
}

template <class T>
HPCAI_TILE void layer_norm_gradients(float* dweight, float* dbias, const T* dy, const T* x,
                                     const float* mean, const float* inverse, long rows,
                                     long columns, Parts parts) {
    float* const totals[] = {dweight, dbias};
    sum_columns<2>(totals, rows, columns, parts, [&](long i, long at, float (*sums)[kColumns]) {
        float local[kColumns], dout[kColumns];
        Row<const T>(x, i, columns).get(local, at);
        Row<const T>(dy, i, columns).get(dout, at);
        for (int k = 0; k < kColumns; ++k) {
            sums[0][k] += dout[k] * ((local[k] - mean[i]) * inverse[i]);
            sums[1][k] += dout[k];
        }
    });
}

// total and correct = the sums of what row(i, loss, hits) adds for each row.
template <class Work>
HPCAI_TILE void sum_rows(double* total, long* correct, long rows, Work row) {
    double loss = 0.0;
    long hits = 0;
    for (long i = threadIdx.x; i < rows; i += blockDim.x) row(i, loss, hits);
    loss = block_reduce<Add>(loss);
    hits = block_reduce<Add>(hits);
    if (threadIdx.x == 0) {
        *total = loss;
        *correct = hits;
    }
}

}  // namespace hpcai

using namespace hpcai;

extern "C" __global__ void sum_losses(double* total, long* correct, const double* losses,
                                      const long* right, long rows) {
    sum_rows(total, correct, rows, [&](long i, double& loss, long& hits) {
        loss += losses[i];
        hits += right[i];
    });
}

extern "C" __global__ void cross_entropy_totals(double* total, long* correct, const double* sums,
                                                const double* picked, long rows) {
    sum_rows(total, correct, rows, [&](long i, double& loss, long& hits) {
        if (sums[i] == not_counted()) return;
        loss += std::log(sums[i]) - picked[i];
        hits += picked[i] == 0.0;
    });
}

#define PARTS float *partial, unsigned *ended, long part_size
#define KERNELS(S, T)                                                                              \
    extern "C" __global__ void relu_##S(T* out, const T* x, long n) {                              \
        map_elements(out, n, Relu{}, x);                                                           \
    }                                                                                              \
    extern "C" __global__ void relu_backward_##S(T* dx, const T* dy, const T* y, long n) {         \
        map_elements(dx, n, Relu{}, dy, y);                                                        \
    }                                                                                              \
    extern "C" __global__ void gelu_##S(T* out, const T* x, long n) {                              \
        map_elements(out, n, Gelu{}, x);                                                           \
    }                                                                                              \
    extern "C" __global__ void gelu_backward_##S(T* dx, const T* dy, const T* x, long n) {         \
        map_elements(dx, n, Gelu{}, dy, x);                                                        \
    }                                                                                              \
    extern "C" __global__ void add_##S(T* out, const T* a, const T* b, long n) {                   \
        map_elements(out, n, Add{}, a, b);                                                         \
    }                                                                                              \
    extern "C" __global__ void repeat_row_##S(T* out, const T* row, long rows, long columns) {     \
        repeat_row(out, row, rows, columns);                                                       \
    }                                                                                              \
    extern "C" __global__ void bias_gelu_##S(T* y, T* slope, const T* bias, long rows,             \
                                             long columns, bool by_tanh) {                         \
        bias_gelu(y, slope, bias, rows, columns, by_tanh);                                         \
    }                                                                                              \
    extern "C" __global__ void layer_norm_##S(T* y, float* mean, float* inverse, const T* x,       \
                                              const T* weight, const T* bias, long rows,           \
                                              long columns, float epsilon, float offset) {         \
        layer_norm(y, mean, inverse, x, weight, bias, rows, columns, epsilon, offset);             \
    }                                                                                              \
    extern "C" __global__ void layer_norm_backward_##S(                                            \
        T* dx, const T* dy, const T* x, const float* mean, const float* inverse, const T* weight,  \
        long rows, long columns, bool centered, float offset) {                                    \
        layer_norm_backward(dx, dy, x, mean, inverse, weight, rows, columns, centered, offset);    \
    }                                                                                              \
    extern "C" __global__ void row_max_##S(float* top, const T* x, long rows, long columns,        \
                                           long stride) {                                          \
        row_max(top, x, rows, columns, stride);                                                    \
    }                                                                                              \
    extern "C" __global__ void exponentials_##S(T* out, double* sums, double* picked, const T* x,  \
                                                const float* top, const long* labels, long rows,   \
                                                long columns, long stride, long first) {           \
        exponentials(out, sums, picked, x, top, labels, rows, columns, stride, first);             \
    }                                                                                              \
    extern "C" __global__ void cross_entropy_backward_##S(                                         \
        T* out, const double* sums, const long* labels, long rows, long columns, long stride,      \
        long first, float scale) {                                                                 \
        cross_entropy_backward(out, sums, labels, rows, columns, stride, first, scale);            \
    }                                                                                              \
    extern "C" __global__ void squared_errors_##S(                                                 \
        T* dy, const T* y, const void* target, bool is_f64, double* losses, long* right, long n,   \
        long part_size, float factor, double weight) {                                             \
        if (is_f64)                                                                                \
            squared_errors(dy, y, static_cast<const double*>(target), losses, right, n, part_size, \
                           factor, weight);                                                        \
        else                                                                                       \
            squared_errors(dy, y, static_cast<const float*>(target), losses, right, n, part_size,  \
                           factor, weight);                                                        \
    }                                                                                              \
    extern "C" __global__ void softmax_cross_entropy_##S(                                          \
        T* dlogits, const T* logits, const long* labels, const double* weights, double* losses,    \
        long* right, long rows, long columns, double scale) {                                      \
        softmax_cross_entropy(dlogits, logits, labels, weights, losses, right, rows, columns,      \
                              scale);                                                              \
    }                                                                                              \
    extern "C" __global__ void __launch_bounds__(256)                                              \
        column_sums_##S(float* sums, const T* x, long rows, long columns, PARTS) {                 \
        column_sums(sums, x, rows, columns, {partial, ended, part_size});                          \
    }                                                                                              \
    extern "C" __global__ void __launch_bounds__(256)                                              \
        multiply_and_sum_##S(T* x, const T* by, float* sums, long rows, long columns, PARTS) {     \
        multiply_and_sum(x, by, sums, rows, columns, {partial, ended, part_size});                 \
    }                                                                                              \
    extern "C" __global__ void __launch_bounds__(256) layer_norm_gradients_##S(                    \
        float* dweight, float* dbias, const T* dy, const T* x, const float* mean,                  \
        const float* inverse, long rows, long columns, PARTS) {                                    \
        layer_norm_gradients(dweight, dbias, dy, x, mean, inverse, rows, columns,                  \
                             {partial, ended, part_size});                                         \
    }
HPCAI_EACH_STORAGE(KERNELS)
