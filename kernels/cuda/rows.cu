// Row-wise work of layers on f32; matrices are (rows, columns), contiguous, and what stands after `columns` are scalars. Blocks are of
// whole warps; hpcai/ops/rows.py and sequence.py say what each does.
//
//   relu(out, x, n), relu_backward(dx, dy, y, n), gelu(out, x, n), gelu_backward(dx, dy, x, n)
//   bias_gelu(y, slope, bias, rows, columns, bool by_tanh)
//   layer_norm(y, mean, inverse, x, weight, bias, rows, columns, float epsilon)            bias may be null: RMSNorm
//   layer_norm_backward(dx, dy, x, mean, inverse, weight, rows, columns, bool centred)
//   row_max(top, x, rows, columns)
//   exponentials(out, double* sums, double* picked, x, top, const long* labels, rows, columns, long first)
//   cross_entropy_backward(out, const double* sums, const long* labels, rows, columns, long first, float scale)
//   softmax_cross_entropy(dlogits, logits, const long* labels, const double* weights, double* losses, long* right, rows, columns,
//                         double scale)
//       a row's loss and whether its largest logit is the label's; weights may be null. NaN where a label is no class.
//
// Sums of columns go through parts of some rows, whose sums are then summed by the same kernels, so that they have one order:
//   column_sums(parts, x, rows, columns, long of_part)
//   multiply_and_sum(x, by, parts, rows, columns, long of_part)
//   layer_norm_gradients(of_weight, of_bias, dy, x, mean, inverse, rows, columns, long of_part)      of_bias may be null
#include "hpcai/exponential.hpp"
#include "rows.hpp"

namespace hpcai {

HPCAI_TILE float exponential_of(float x) { return exponential<std::uint32_t>(x); }

// Sums of `terms` over rows, four columns a thread. A block takes 128 columns of a part, and its warps take the rows in turn; the
// warps' sums are added in order.
template <int kSums, class Terms>
HPCAI_TILE void sum_columns(float* const* parts, long rows, long columns, long of_part, Terms terms) {
    __shared__ float of_warps[8][kSums][128];
    const long groups = (columns + 127) / 128, all = (rows + of_part - 1) / of_part * groups;
    const unsigned lane = threadIdx.x % 32, warp = threadIdx.x / 32, warps = blockDim.x / 32;
    for (long block = blockIdx.x; block < all; block += gridDim.x) {
        const long part = block / groups, at = block % groups * 128 + lane * kColumns;
        const long end = (part + 1) * of_part < rows ? (part + 1) * of_part : rows;
        float sums[kSums][kColumns] = {};
        if (at < columns)
            for (long row = part * of_part + warp; row < end; row += warps) terms(row, at, sums);
        __syncthreads();  // the last block's sums have been read
        for (int s = 0; s < kSums; ++s)
            for (int k = 0; k < kColumns; ++k) of_warps[warp][s][lane * kColumns + k] = sums[s][k];
        __syncthreads();
        for (unsigned i = threadIdx.x; i < 128; i += blockDim.x)
            for (int s = 0; s < kSums; ++s) {
                float total = of_warps[0][s][i];
                for (unsigned w = 1; w < warps; ++w) total += of_warps[w][s][i];
                if (parts[s] && block % groups * 128 + i < columns) parts[s][part * columns + block % groups * 128 + i] = total;
            }
    }
}

// A float as an integer of the same order, followed by a column, where the lower column counts as larger. NaN is the largest.
HPCAI_TILE std::uint64_t ranked(float x, long column) {
    const std::uint32_t bits = bits_as<std::uint32_t>(x), key = bits >> 31 ? ~bits : bits | 0x80000000u;
    return std::uint64_t(key) << 32 | std::uint32_t(~column);
}
HPCAI_TILE float value_of(std::uint64_t rank) {
    const auto key = std::uint32_t(rank >> 32);
    return bits_as<float>(key >> 31 ? key & 0x7fffffffu : ~key);
}

}  // namespace hpcai

using namespace hpcai;

extern "C" __global__ void relu(float* out, const float* x, long n) {
    each_piece<4>(n, [](float* to, const float* own) {
        for (int k = 0; k < 4; ++k) to[k] = own[k] < 0.0f ? 0.0f : own[k];
    }, writes(out), reads(x));
}

extern "C" __global__ void relu_backward(float* dx, const float* dy, const float* y, long n) {
    each_piece<4>(n, [](float* to, const float* slope, const float* own) {
        for (int k = 0; k < 4; ++k) to[k] = own[k] > 0.0f ? slope[k] : 0.0f;
    }, writes(dx), reads(dy), reads(y));
}

extern "C" __global__ void gelu(float* out, const float* x, long n) {
    each_piece<4>(n, [](float* to, const float* own) {
        float slope;
        for (int k = 0; k < 4; ++k) gelu<std::uint32_t>(own[k], to[k], slope);
    }, writes(out), reads(x));
}

extern "C" __global__ void gelu_backward(float* dx, const float* dy, const float* x, long n) {
    each_piece<4>(n, [](float* to, const float* slope, const float* own) {
        for (int k = 0; k < 4; ++k) {
            float y, own_slope;
            gelu<std::uint32_t>(own[k], y, own_slope);
            to[k] = slope[k] * own_slope;
        }
    }, writes(dx), reads(dy), reads(x));
}

extern "C" __global__ void bias_gelu(float* y, float* slope, const float* bias, long rows, long columns, bool by_tanh) {
    each_row(rows, [&](long i) {
        const Row<float> out(y, i, columns), slopes(slope, i, columns);
        const Row<const float> shift(bias, 0, columns);
        each_column(columns, [&](long at) {
            float x[kColumns], more[kColumns], d[kColumns];
            out.get(x, at), shift.get(more, at);
            for (int k = 0; k < kColumns; ++k) {
                const float sum = x[k] + more[k];
                by_tanh ? gelu_by_tanh<std::uint32_t>(sum, x[k], d[k]) : gelu<std::uint32_t>(sum, x[k], d[k]);
            }
            out.put(x, at), slopes.put(d, at);
        });
    });
}

extern "C" __global__ void layer_norm(float* y, float* mean, float* inverse, const float* x, const float* weight, const float* bias,
                                      long rows, long columns, float epsilon) {
    const Row<const float> factors(weight, 0, columns), shifts(bias, 0, columns);
    each_row(rows, [&](long i) {
        const Row<const float> in(x, i, columns);
        const Row<float> out(y, i, columns);
        float own[kColumns], middle = 0.0f, squares = 0.0f;
        if (bias) {
            each_column(columns, [&](long at) {
                in.get(own, at);
                for (int k = 0; k < kColumns; ++k) middle += own[k];
            });
            middle = over_block<Add>(middle) / float(columns);
        }
        each_column(columns, [&](long at) {
            in.get(own, at);
            for (int k = 0; k < kColumns; ++k) squares += at + k < columns ? (own[k] - middle) * (own[k] - middle) : 0.0f;
        });
        const float factor = 1.0f / std::sqrt(over_block<Add>(squares) / float(columns) + epsilon);
        each_column(columns, [&](long at) {
            float by[kColumns], more[kColumns] = {};
            in.get(own, at), factors.get(by, at);
            if (bias) shifts.get(more, at);
            for (int k = 0; k < kColumns; ++k) own[k] = (own[k] - middle) * factor * by[k] + more[k];
            out.put(own, at);
        });
        if (threadIdx.x == 0) mean[i] = middle, inverse[i] = factor;
    });
}

extern "C" __global__ void layer_norm_backward(float* dx, const float* dy, const float* x, const float* mean, const float* inverse,
                                               const float* weight, long rows, long columns, bool centred) {
    const Row<const float> factors(weight, 0, columns);
    each_row(rows, [&](long i) {
        const Row<const float> in(x, i, columns), slopes(dy, i, columns);
        const Row<float> out(dx, i, columns);
        const float middle = mean[i], factor = inverse[i];
        float normal[kColumns], slope[kColumns], by[kColumns], sum = 0.0f, dot = 0.0f;
        const auto get = [&](long at) {
            in.get(normal, at), slopes.get(slope, at), factors.get(by, at);
            for (int k = 0; k < kColumns; ++k) normal[k] = (normal[k] - middle) * factor, slope[k] *= by[k];
        };
        each_column(columns, [&](long at) {
            get(at);
            for (int k = 0; k < kColumns; ++k) sum += slope[k], dot += slope[k] * normal[k];
        });
        const float shift = centred ? over_block<Add>(sum) / float(columns) : 0.0f, along = over_block<Add>(dot) / float(columns);
        each_column(columns, [&](long at) {
            get(at);
            for (int k = 0; k < kColumns; ++k) slope[k] = (slope[k] - shift - normal[k] * along) * factor;
            out.put(slope, at);
        });
    });
}

extern "C" __global__ void row_max(float* top, const float* x, long rows, long columns) {
    each_row(rows, [&](long i) {
        const Row<const float> in(x, i, columns);
        float own[kColumns], most = in.x[0];
        each_column(columns, [&](long at) {
            in.get(own, at);
            for (int k = 0; k < kColumns; ++k) most = at + k < columns && own[k] > most ? own[k] : most;
        });
        most = over_block<Larger>(most);
        if (threadIdx.x == 0) top[i] = most;
    });
}

extern "C" __global__ void exponentials(float* out, double* sums, double* picked, const float* x, const float* top, const long* labels,
                                        long rows, long columns, long first) {
    each_row(rows, [&](long i) {
        const Row<const float> in(x, i, columns);
        const Row<float> to(out, i, columns);
        const float most = top[i];
        float own[kColumns], sum = 0.0f;
        each_column(columns, [&](long at) {
            in.get(own, at);
            for (int k = 0; k < kColumns; ++k) {
                own[k] = exponential_of(own[k] - most);
                sum += at + k < columns ? own[k] : 0.0f;
            }
            to.put(own, at);
        });
        const double total = over_block<Add>(double(sum));
        const long label = labels[i] - first;
        if (threadIdx.x == 0) sums[i] = total, picked[i] = label >= 0 && label < columns ? double(in.x[label]) - double(most) : 0.0;
    });
}

extern "C" __global__ void cross_entropy_backward(float* out, const double* sums, const long* labels, long rows, long columns, long first,
                                                  float scale) {
    each_row(rows, [&](long i) {
        const Row<float> to(out, i, columns);
        const float factor = float(double(scale) / sums[i]);
        const long label = labels[i] - first;
        each_column(columns, [&](long at) {
            float own[kColumns];
            to.get(own, at);
            for (int k = 0; k < kColumns; ++k) own[k] = own[k] * factor - (at + k == label ? scale : 0.0f);
            to.put(own, at);
        });
    });
}

extern "C" __global__ void softmax_cross_entropy(float* dlogits, const float* logits, const long* labels, const double* weights,
                                                 double* losses, long* right, long rows, long columns, double scale) {
    each_row(rows, [&](long i) {
        const Row<const float> in(logits, i, columns);
        const Row<float> out(dlogits, i, columns);
        const long label = labels[i];
        const bool known = label >= 0 && label < columns;
        std::uint64_t best = 0;
        float own[kColumns], sum = 0.0f;
        each_column(columns, [&](long at) {
            in.get(own, at);
            for (int k = 0; k < kColumns; ++k)
                if (const std::uint64_t rank = ranked(own[k] + 0.0f, at + k); at + k < columns && rank > best) best = rank;  // -0 is 0
        });
        best = over_block<Larger>(best);
        const float top = value_of(best);
        each_column(columns, [&](long at) {
            in.get(own, at);
            for (int k = 0; k < kColumns; ++k) sum += at + k < columns ? exponential_of(own[k] - top) : 0.0f;
        });
        const double total = over_block<Add>(double(sum));
        const double nan = double(bits_as<float>(0x7fc00000u)), weight = !known ? nan : weights ? weights[label] : 1.0;
        const float each = float(weight * scale / total), hit = float(weight * scale);
        each_column(columns, [&](long at) {
            in.get(own, at);
            for (int k = 0; k < kColumns; ++k) own[k] = exponential_of(own[k] - top) * each - (at + k == label ? hit : 0.0f);
            out.put(own, at);
        });
        if (threadIdx.x == 0) {
            losses[i] = weight * (std::log(total) - (known ? double(in.x[label]) - double(top) : 0.0));
            right[i] = known && std::uint32_t(~label) == std::uint32_t(best);
        }
    });
}

extern "C" __global__ void __launch_bounds__(256) column_sums(float* parts, const float* x, long rows, long columns, long of_part) {
    sum_columns<1>(&parts, rows, columns, of_part, [&](long i, long at, float (*sums)[kColumns]) {
        float own[kColumns];
        Row<const float>(x, i, columns).get(own, at);
        for (int k = 0; k < kColumns; ++k) sums[0][k] += own[k];
    });
}

extern "C" __global__ void __launch_bounds__(256) multiply_and_sum(float* x, const float* by, float* parts, long rows, long columns,
                                                                   long of_part) {
    sum_columns<1>(&parts, rows, columns, of_part, [&](long i, long at, float (*sums)[kColumns]) {
        float own[kColumns], factors[kColumns];
        const Row<float> row(x, i, columns);
        row.get(own, at), Row<const float>(by, i, columns).get(factors, at);
        for (int k = 0; k < kColumns; ++k) own[k] *= factors[k], sums[0][k] += own[k];
        row.put(own, at);
    });
}

extern "C" __global__ void __launch_bounds__(256) layer_norm_gradients(float* of_weight, float* of_bias, const float* dy, const float* x,
                                                                       const float* mean, const float* inverse, long rows, long columns,
                                                                       long of_part) {
    float* const parts[] = {of_weight, of_bias};
    sum_columns<2>(parts, rows, columns, of_part, [&](long i, long at, float (*sums)[kColumns]) {
        float own[kColumns], slope[kColumns];
        Row<const float>(x, i, columns).get(own, at), Row<const float>(dy, i, columns).get(slope, at);
        for (int k = 0; k < kColumns; ++k) sums[0][k] += slope[k] * ((own[k] - mean[i]) * inverse[i]), sums[1][k] += slope[k];
    });
}
