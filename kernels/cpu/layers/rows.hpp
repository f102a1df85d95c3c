// Row-wise kernels: each row is read once from memory, and once or twice more from the L1 cache.
#pragma once
#include "vector.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

template <bool kByTanh>
void bias_gelu_rows(float* y, float* slope, const float* bias, std::size_t rows,
                    std::size_t columns) {
    for (std::size_t i = 0; i < rows; ++i, y += columns, slope += columns)
        for_each_vector(columns, [&](std::size_t j, auto get, auto put) INLINED {
            V out, d;
            gelu<kByTanh>(get(y + j) + get(bias + j), out, d);
            put(y + j, out);
            put(slope + j, d);
        });
}

void bias_gelu(float* y, float* slope, const float* bias, bool by_tanh, std::size_t rows,
               std::size_t columns) {
    const auto run = by_tanh ? bias_gelu_rows<true> : bias_gelu_rows<false>;
    run(y, slope, bias, rows, columns);
}

// e**x, which stays finite.
INLINE V bounded_exponential(V x) { return exponential(-larger(broadcast(-80.0f), -x)); }

void gate(float* y, const float* x, std::size_t rows, std::size_t columns, float a, float b) {
    for (std::size_t i = 0; i < rows; ++i, y += columns, x += 2 * columns)
        for_each_vector(columns, [&](std::size_t j, auto get, auto put) INLINED {
            const V g = get(x + j);
            put(y + j,
                g / (1.0f + bounded_exponential(-g * (a + b * g * g))) * get(x + columns + j));
        });
}

void multiply_and_sum(float* x, const float* by, float* sums, std::size_t rows,
                      std::size_t columns) {
    // rows whose products are added before the sums are touched
    constexpr std::size_t kRowsPerPass = 8;
    std::memset(sums, 0, columns * sizeof(float));
    for (std::size_t i = 0; i < rows;
         i += kRowsPerPass, x += kRowsPerPass * columns, by += kRowsPerPass * columns) {
        const std::size_t pass_rows = rows - i < kRowsPerPass ? rows - i : kRowsPerPass;
        for_each_vector(columns, [&](std::size_t j, auto get, auto put) INLINED {
            V sum = get(sums + j);
            for (std::size_t r = 0; r < pass_rows; ++r) {
                const V product = get(x + r * columns + j) * get(by + r * columns + j);
                put(x + r * columns + j, product);
                sum += product;
            }
            put(sums + j, sum);
        });
    }
}

void column_sums(float* sums, const float* x, std::size_t rows, std::size_t columns) {
    constexpr std::size_t kRowsPerPass = 8;
    std::memset(sums, 0, columns * sizeof(float));
    for (std::size_t i = 0; i < rows; i += kRowsPerPass, x += kRowsPerPass * columns) {
        const std::size_t pass_rows = rows - i < kRowsPerPass ? rows - i : kRowsPerPass;
        for_each_vector(columns, [&](std::size_t j, auto get, auto put) INLINED {
            V sum = get(sums + j);
            for (std::size_t r = 0; r < pass_rows; ++r) sum += get(x + r * columns + j);
            put(sums + j, sum);
        });
    }
}

void row_max(float* top, const float* x, std::size_t rows, std::size_t columns) {
    for (std::size_t i = 0; i < rows; ++i, x += columns) {
        V maxima = broadcast(x[0]);
        std::size_t j = 0;
        for (; j + kLane <= columns; j += kLane) maxima = larger(load(x + j), maxima);
        float maximum = max_of(maxima);
        for (; j < columns; ++j) maximum = x[j] > maximum ? x[j] : maximum;
        top[i] = maximum;
    }
}

void row_exponentials(float* out, double* sums, const float* x, const float* top, std::size_t rows,
                      std::size_t columns) {
    for (std::size_t i = 0; i < rows; ++i, x += columns, out += columns) {
        V total = {};
        std::size_t j = 0;
        for (; j + kLane <= columns; j += kLane) {
            const V e = exponential(load(x + j) - top[i]);
            store(out + j, e);
            total += e;
        }
        float sum = sum_of(total);
        if (const std::size_t rest = columns - j) {
            store_part(out + j, exponential(load_part(x + j, rest) - top[i]), rest);
            for (; j < columns; ++j) sum += out[j];
        }
        sums[i] = sum;
    }
}

void layer_norm(float* y, float* mean, float* inverse, const float* x, const float* weight,
                const float* bias, std::size_t rows, std::size_t columns, float epsilon) {
    for (std::size_t i = 0; i < rows; ++i, y += columns, x += columns) {
        float row_mean = 0;
        if (bias) {
            V total = {};
            for_each_vector(columns,
                            [&](std::size_t j, auto get, auto) INLINED { total += get(x + j); });
            row_mean = sum_of(total) / float(columns);
        }
        V squares = {};
        for (std::size_t j = 0; j + kLane <= columns; j += kLane) {
            const V deviation = load(x + j) - row_mean;
            squares += deviation * deviation;
        }
        float square = sum_of(squares);
        for (std::size_t j = columns / kLane * kLane; j < columns; ++j)
            square += (x[j] - row_mean) * (x[j] - row_mean);
        const float inv_std = 1.0f / __builtin_sqrtf(square / float(columns) + epsilon);
        mean[i] = row_mean;
        inverse[i] = inv_std;
        for_each_vector(columns, [&](std::size_t j, auto get, auto put) INLINED {
            const V normalized = (get(x + j) - row_mean) * inv_std;
            put(y + j,
                bias ? normalized * get(weight + j) + get(bias + j) : normalized * get(weight + j));
        });
    }
}

void layer_norm_backward(float* dx, const float* dy, const float* x, const float* mean,
                         const float* inverse, const float* weight, bool centered, std::size_t rows,
                         std::size_t columns) {
    for (std::size_t i = 0; i < rows; ++i, dx += columns, dy += columns, x += columns) {
        const float row_mean = mean[i];
        const float inv_std = inverse[i];
        V sums = {};
        V dots = {};
        for_each_vector(columns, [&](std::size_t j, auto get, auto) INLINED {
            const V dout = get(dy + j) * get(weight + j);
            sums += dout;
            dots += dout * (get(x + j) - row_mean);
        });
        const float shift = centered ? sum_of(sums) / float(columns) : 0.0f;
        const float projection = sum_of(dots) * inv_std / float(columns);
        for_each_vector(columns, [&](std::size_t j, auto get, auto put) INLINED {
            const V normalized = (get(x + j) - row_mean) * inv_std;
            put(dx + j,
                (get(dy + j) * get(weight + j) - shift - normalized * projection) * inv_std);
        });
    }
}

void layer_norm_gradients(float* dweight, float* dbias, const float* dy, const float* x,
                          const float* mean, const float* inverse, std::size_t rows,
                          std::size_t columns) {
    constexpr std::size_t kRowsPerPass = 8;
    std::memset(dweight, 0, columns * sizeof(float));
    if (dbias) std::memset(dbias, 0, columns * sizeof(float));
    for (std::size_t i = 0; i < rows;
         i += kRowsPerPass, dy += kRowsPerPass * columns, x += kRowsPerPass * columns) {
        const std::size_t pass_rows = rows - i < kRowsPerPass ? rows - i : kRowsPerPass;
        for_each_vector(columns, [&](std::size_t j, auto get, auto put) INLINED {
            V weights = get(dweight + j);
            V biases = {};
            for (std::size_t r = 0; r < pass_rows; ++r) {
                const V dout = get(dy + r * columns + j);
                weights += dout * ((get(x + r * columns + j) - mean[i + r]) * inverse[i + r]);
                biases += dout;
            }
            put(dweight + j, weights);
            if (dbias) put(dbias + j, get(dbias + j) + biases);
        });
    }
}

// Sums of every 32nd square, and then of these: the same bits with any instruction set, as the
// square of a float is exact in double.
double sum_of_squares(const float* x, std::size_t n) {
    constexpr std::size_t kSums = 32;
    constexpr std::size_t kDoubles = kRegister / 2;
    constexpr std::size_t kParts = kSums / kDoubles;
    typedef double D __attribute__((vector_size(8 * kDoubles)));
    typedef float F __attribute__((vector_size(4 * kDoubles), aligned(4), may_alias));
    D sum[kParts] = {};
    std::size_t i = 0;
    for (; i + kSums <= n; i += kSums)
        for (std::size_t part = 0; part < kParts; ++part) {
            const D wide =
                __builtin_convertvector(*reinterpret_cast<const F*>(x + i + part * kDoubles), D);
            sum[part] += wide * wide;
        }
    double total = 0;
    for (; i < n; ++i) total += double(x[i]) * double(x[i]);
    for (std::size_t part = 0; part < kParts; ++part)
        for (std::size_t j = 0; j < kDoubles; ++j) total += sum[part][j];
    return total;
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
