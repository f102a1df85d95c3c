// The loops that fused.cpp offers to Python. Each does the operations of its twin in Numba, in the
// same order and precision.
#pragma once
#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <numeric>
#include <utility>

#include "hpcai/counter.hpp"
#include "hpcai/exponential.hpp"
#include "../base/parallel.hpp"

// An output may be an input, but no iteration reads what another writes.
#if defined(__clang__)
#define HPCAI_INDEPENDENT _Pragma("clang loop vectorize(assume_safety)")
#else
#define HPCAI_INDEPENDENT _Pragma("GCC ivdep")
#endif

namespace hpcai::cpu::fused {

using Index = std::ptrdiff_t;

constexpr int kMaxDims = 5;

// A contiguous array of numpy, or a thread's rows of it. Every thread gets all rows of a Table.
template <class T, bool kIsTable = false>
struct Array {
    T* data;
    Index shape[kMaxDims];
    Index size;
    Index first_row;  // in the whole array

    HPCAI_TILE T& operator[](Index i) const { return data[i]; }
    HPCAI_TILE T* row(Index i) const { return data + i * shape[1]; }
};

template <class T = float>
using Table = Array<const T, true>;
using Out = Array<float>;
using In = Array<const float>;
using Integers = Array<const std::int64_t>;
using Doubles = Array<const double>;

// Data.

template <class T>
HPCAI_TILE void gather(Out out, Table<T> rows, Integers index, float scale, float shift) {
    const Index width = out.shape[1];
    for (Index i = 0; i < out.shape[0]; i++) {
        float* to = out.row(i);
        const T* from = rows.row(index[i]);
        parallel_for(width, 4, [=](Index first, Index count) {  // a row may be a whole field
            HPCAI_INDEPENDENT
            for (Index j = first; j < first + count; j++) to[j] = float(from[j] * scale + shift);
        });
    }
}

HPCAI_TILE void embed(Out y, Integers tokens, Table<> table, Index first, Table<> positions,
                      Index begin) {
    const Index width = y.shape[1];
    for (Index i = 0; i < tokens.size; i++) {
        float* to = y.row(i);
        if (tokens[i] >= first && tokens[i] - first < table.shape[0])
            std::copy_n(table.row(tokens[i] - first), width, to);
        else
            std::fill_n(to, width, 0.0f);
        if (positions.shape[1] == 0) continue;
        const float* position = positions.row((begin + y.first_row + i) % positions.shape[0]);
        for (Index j = 0; j < width; j++) to[j] += position[j];
    }
}

HPCAI_TILE void embed_backward(Out dtable, Out dpositions, In dy, Integers tokens, Index first) {
    const Index width = dy.shape[1];
    for (const Out& sums : {dtable, dpositions})
        parallel_for(sums.size, 4,
                     [=](Index i, Index count) { std::fill_n(sums.data + i, count, 0.0f); });
    for (Index i = 0; i < tokens.size; i++) {
        const float* from = dy.row(i);
        if (tokens[i] >= first && tokens[i] - first < dtable.shape[0]) {
            float* to = dtable.row(tokens[i] - first);
            for (Index j = 0; j < width; j++) to[j] += from[j];
        }
        if (dpositions.shape[1] == 0) continue;
        float* position = dpositions.row(i % dpositions.shape[0]);
        for (Index j = 0; j < width; j++) position[j] += from[j];
    }
}

HPCAI_TILE void im2col(Out cols, In x, Index kernel, Index pad, Index stride) {
    const Index h = x.shape[1];
    const Index w = x.shape[2];
    const Index c = x.shape[3];
    const Index out_h = (h + 2 * pad - kernel) / stride + 1;
    const Index out_w = (w + 2 * pad - kernel) / stride + 1;
    float* to = cols.data;
    for (Index row = 0; row < x.shape[0] * out_h * out_w; row++) {
        const Index image = row / (out_h * out_w);
        const Index pixel = row % (out_h * out_w);
        const Index top = pixel / out_w * stride - pad;
        const Index left = pixel % out_w * stride - pad;
        for (Index i = top; i < top + kernel; i++) {
            if (i < 0 || i >= h) {
                to = std::fill_n(to, kernel * c, 0.0f);
                continue;
            }
            const Index before = std::clamp<Index>(-left, 0, kernel);  // pixels of padding
            const Index after = std::clamp<Index>(left + kernel - w, 0, kernel - before);
            const Index inside = kernel - before - after;
            to = std::fill_n(to, before * c, 0.0f);
            if (inside)
                to =
                    std::copy_n(x.data + ((image * h + i) * w + left + before) * c, inside * c, to);
            to = std::fill_n(to, after * c, 0.0f);
        }
    }
}

// Activations.

// Unlike hpcai::exponential, this rounds ties upwards and limits x on both sides, as _exp_f32 in
// sequence.py does.
HPCAI_TILE float exp_f32(float x) {
    x = x < -87.0f ? -87.0f : x;
    x = x > 88.0f ? 88.0f : x;
    const float n = std::floor(x * 1.44269504f + 0.5f);
    const float r = x - n * 0.693359375f + n * 2.12194440e-4f;
    float p = 1.9875691500e-4f;
    p = p * r + 1.3981999507e-3f;
    p = p * r + 8.3334519073e-3f;
    p = p * r + 4.1665795894e-2f;
    p = p * r + 1.6666665459e-1f;
    p = p * r + 5.0000001201e-1f;
    p = p * r * r + r + 1.0f;
    // n is in the last bits of the sum
    const auto exponent = bits_as<std::uint32_t>(n + 12582912.0f) + 127;
    return p * bits_as<float>(exponent << 23);
}

struct Normal {
    float cdf, density;
};

HPCAI_TILE Normal normal_f32(float x) {
    const float density = exp_f32(-0.5f * x * x);
    const float t = 1.0f / (1.0f + 0.2316419f * std::fabs(x));
    const float p =
        t * (0.127414796f +
             t * (-0.142248368f + t * (0.7107068705f + t * (-0.7265760135f + t * 0.5307027145f))));
    const float tail = p * density;
    return {x < 0.0f ? tail : 1.0f - tail, density * 0.3989422804f};
}

HPCAI_TILE void gelu_f32(Out out, In x) {
    HPCAI_INDEPENDENT
    for (Index i = 0; i < x.size; i++) out[i] = x[i] * normal_f32(x[i]).cdf;
}

HPCAI_TILE void gelu_backward_f32(Out dx, In dy, In x) {
    HPCAI_INDEPENDENT
    for (Index i = 0; i < x.size; i++) {
        const Normal normal = normal_f32(x[i]);
        dx[i] = dy[i] * (normal.cdf + x[i] * normal.density);
    }
}

HPCAI_TILE void relu_backward(Out dx, In dy, In y) {
    HPCAI_INDEPENDENT
    for (Index i = 0; i < y.size; i++) {
        const float dout = dy[i];
        dx[i] = y[i] > 0.0f ? dout : 0.0f;
    }
}

HPCAI_TILE void dropout(Out y, In x, std::uint64_t key, std::uint64_t first, std::uint64_t limit,
                        float scale) {
    HPCAI_INDEPENDENT
    for (Index i = 0; i < x.size; i++) {
        const float kept = x[i] * scale;
        y[i] = splitmix_bits(key, first + std::uint64_t(x.first_row + i)) >= limit ? kept : 0.0f;
    }
}

HPCAI_TILE void gate(Out y, In x, float a, float b) {
    const Index n = y.shape[1];
    for (Index i = 0; i < y.shape[0]; i++) {
        float* out = y.row(i);
        const float* gates = x.row(i);
        const float* up = gates + n;
        HPCAI_INDEPENDENT
        for (Index j = 0; j < n; j++) {
            const float g = gates[j];
            out[j] = g / (1.0f + exp_f32(-g * (a + b * g * g))) * up[j];
        }
    }
}

HPCAI_TILE void gate_backward(Out dx, In dy, In x, float a, float b) {
    const Index n = dy.shape[1];
    for (Index i = 0; i < dy.shape[0]; i++) {
        float* dgate = dx.row(i);
        float* dup = dgate + n;
        const float* gates = x.row(i);
        const float* up = gates + n;
        const float* dout = dy.row(i);
        HPCAI_INDEPENDENT
        for (Index j = 0; j < n; j++) {
            const float g = gates[j];
            const float sigmoid = 1.0f / (1.0f + exp_f32(-g * (a + b * g * g)));
            dgate[j] =
                dout[j] * up[j] * sigmoid * (1.0f + g * (1.0f - sigmoid) * (a + 3.0f * b * g * g));
            dup[j] = dout[j] * g * sigmoid;
        }
    }
}

// Rotary positions. A row of x is (kv_heads, group + 2, d), and one of y is
// (3, kv_heads, group, d).

enum Kind { QUERY, KEY, VALUE, KINDS };

// One head of y, and the head of x that it is made of.
struct Head {
    Index in_x, in_y;
    Index rotated_pairs;  // pairs of elements that are rotated
    float factor;
};

HPCAI_TILE Head head_at(const Index* shape, Index row, Index kv_head, Index query, int kind,
                        Index half, float scale) {
    const Index kv_heads = shape[1];
    const Index members = shape[2];
    const Index d = shape[3];
    const Index group = members - 2;
    const Index member = kind == QUERY ? query : group + kind - KEY;
    const Index in_x = ((row * kv_heads + kv_head) * members + member) * d;
    const Index in_y = (((row * KINDS + kind) * kv_heads + kv_head) * group + query) * d;
    const Index rotated_pairs = kind == VALUE ? 0 : half;
    const float factor = kind == QUERY ? scale : 1.0f;
    return {in_x, in_y, rotated_pairs, factor};
}

HPCAI_TILE void rotate(float* out, const float* in, const float* c, const float* s, Head head,
                       Index d) {
    const Index half = head.rotated_pairs;
    HPCAI_INDEPENDENT
    for (Index j = 0; j < half; j++) {
        out[j] = (in[j] * c[j] - in[half + j] * s[j]) * head.factor;
        out[half + j] = (in[half + j] * c[j] + in[j] * s[j]) * head.factor;
    }
    for (Index j = 2 * half; j < d; j++) out[j] = in[j] * head.factor;
}

HPCAI_TILE void add_rotated_back(float* out, const float* in, const float* c, const float* s,
                                 Head head, Index d) {
    const Index half = head.rotated_pairs;
    HPCAI_INDEPENDENT
    for (Index j = 0; j < half; j++) {
        out[j] += (in[j] * c[j] + in[half + j] * s[j]) * head.factor;
        out[half + j] += (in[half + j] * c[j] - in[j] * s[j]) * head.factor;
    }
    for (Index j = 2 * half; j < d; j++) out[j] += in[j] * head.factor;
}

// Forward, `out` is y and `in` is x. Backward, `out` is dx and `in` is dy.
template <bool kBackward>
HPCAI_TILE void rotary(Out out, In in, Table<> cos, Table<> sin, float scale) {
    const Index* shape = kBackward ? out.shape : in.shape;
    if (kBackward) std::fill_n(out.data, out.size, 0.0f);
    for (Index row = 0; row < shape[0]; row++) {
        const Index position = (in.first_row + row) % cos.shape[0];
        const float* c = cos.row(position);
        const float* s = sin.row(position);
        for (Index kv_head = 0; kv_head < shape[1]; kv_head++) {
            for (Index query = 0; query < shape[2] - 2; query++) {
                for (int kind = QUERY; kind < KINDS; kind++) {
                    const Head head =
                        head_at(shape, row, kv_head, query, kind, cos.shape[1], scale);
                    if (kBackward)
                        add_rotated_back(out.data + head.in_x, in.data + head.in_y, c, s, head,
                                         shape[3]);
                    else
                        rotate(out.data + head.in_y, in.data + head.in_x, c, s, head, shape[3]);
                }
            }
        }
    }
}

// Losses.

// The sum of the losses, and the number of rows whose largest logit is the label's.
using Score = std::pair<double, std::int64_t>;

HPCAI_TILE Score cross_entropy_of_row(float* dlogits, const float* logits, Index classes,
                                      Index label, double scale) {
    Index argmax = 0;
    for (Index j = 0; j < classes; j++) {
        if (logits[j] > logits[argmax]) argmax = j;
    }
    const double max_logit = logits[argmax];
    double sum_exp = 0;
    for (Index j = 0; j < classes; j++) sum_exp += std::exp(logits[j] - max_logit);
    const double log_sum_exp = std::log(sum_exp);
    const double loss = log_sum_exp - (logits[label] - max_logit);
    for (Index j = 0; j < classes; j++) {
        const double probability = std::exp(logits[j] - max_logit - log_sum_exp);
        dlogits[j] = float((probability - double(j == label)) * scale);
    }
    return {loss, argmax == label};
}

HPCAI_TILE Score softmax_cross_entropy(Out dlogits, In logits, Integers labels, double scale) {
    Score total;
    for (Index i = 0; i < logits.shape[0]; i++) {
        const auto [loss, correct] =
            cross_entropy_of_row(dlogits.row(i), logits.row(i), logits.shape[1], labels[i], scale);
        total.first += loss;
        total.second += correct;
    }
    return total;
}

HPCAI_TILE Score weighted_softmax_cross_entropy(Out dlogits, In logits, Integers labels,
                                                Doubles weights, double scale) {
    Score total;
    for (Index i = 0; i < logits.shape[0]; i++) {
        const double weight = weights[labels[i]];
        const auto [loss, correct] = cross_entropy_of_row(
            dlogits.row(i), logits.row(i), logits.shape[1], labels[i], scale * weight);
        total.first += weight * loss;
        total.second += correct;
    }
    return total;
}

HPCAI_TILE void cross_entropy_backward(Out out, Doubles sums, Integers labels, Index first,
                                       float scale) {
    const Index columns = out.shape[1];
    for (Index i = 0; i < out.shape[0]; i++) {
        float* row = out.row(i);
        const float factor = float(scale / sums[i]);
        for (Index j = 0; j < columns; j++) row[j] *= factor;
        if (labels[i] >= first && labels[i] - first < columns) row[labels[i] - first] -= scale;
    }
}

// Optimizers.

HPCAI_TILE void sgd(Out p, In g, float lr, float scale, float decay) {
    HPCAI_INDEPENDENT
    for (Index i = 0; i < p.size; i++) p[i] -= lr * (scale * g[i] + decay * p[i]);
}

HPCAI_TILE void momentum(Out p, In g, Out m, float lr, float mu, float scale, float decay) {
    HPCAI_INDEPENDENT
    for (Index i = 0; i < p.size; i++) {
        const float velocity = mu * m[i] + (scale * g[i] + decay * p[i]);
        m[i] = velocity;
        p[i] -= lr * velocity;
    }
}

HPCAI_TILE void nesterov(Out p, In g, Out m, float lr, float mu, float scale, float decay) {
    HPCAI_INDEPENDENT
    for (Index i = 0; i < p.size; i++) {
        const float gradient = scale * g[i] + decay * p[i];
        const float velocity = mu * m[i] + gradient;
        m[i] = velocity;
        p[i] -= lr * (gradient + mu * velocity);
    }
}

HPCAI_TILE void adam(Out p, In g, Out m, Out v, float lr, float beta1, float beta2,
                     float one_minus_beta1, float one_minus_beta2, float eps, float correction1,
                     float correction2, float scale, float coupled, float decoupled) {
    HPCAI_INDEPENDENT
    for (Index i = 0; i < p.size; i++) {
        const float gradient = scale * g[i] + coupled * p[i];
        const float mean = beta1 * m[i] + one_minus_beta1 * gradient;
        const float square = beta2 * v[i] + one_minus_beta2 * gradient * gradient;
        m[i] = mean;
        v[i] = square;
        p[i] -= lr *
                ((mean / correction1) / (std::sqrt(square / correction2) + eps) + decoupled * p[i]);
    }
}

HPCAI_TILE void lamb_direction(Out u, In p, In g, Out m, Out v, float beta1, float beta2,
                               float one_minus_beta1, float one_minus_beta2, float eps,
                               float correction1, float correction2, float scale, float decay) {
    HPCAI_INDEPENDENT
    for (Index i = 0; i < p.size; i++) {
        const float gradient = scale * g[i];
        const float mean = beta1 * m[i] + one_minus_beta1 * gradient;
        const float square = beta2 * v[i] + one_minus_beta2 * gradient * gradient;
        m[i] = mean;
        v[i] = square;
        u[i] = (mean / correction1) / (std::sqrt(square / correction2) + eps) + decay * p[i];
    }
}

HPCAI_TILE void lamb_step(Out p, In u, float step) {
    HPCAI_INDEPENDENT
    for (Index i = 0; i < p.size; i++) p[i] -= step * u[i];
}

// dy = factor * (y - target). Returns the sum of the squared errors, whose parts do not depend on
// the threads. Its twin is numpy, which sums in another order.
template <class T>
HPCAI_TILE double squared_errors(Out dy, In y, Array<const T> target, double factor) {
    constexpr int kParts = 64;
    constexpr Index kSums = 8;
    double totals[kParts];
    run_parts(kParts, [=, &totals](int part) {
        const auto [first, end] = cut(y.size, kSums, kParts, part);
        double sums[kSums] = {};
        const auto add = [&](Index i, Index lane) {
            const double error = double(y[i]) - double(target[i]);
            dy[i] = float(error * factor);
            sums[lane] += error * error;
        };
        Index i = first;
        for (; i + kSums <= Index(end); i += kSums) {
            HPCAI_INDEPENDENT
            for (Index lane = 0; lane < kSums; lane++) add(i + lane, lane);
        }
        for (; i < Index(end); i++) add(i, 0);
        totals[part] = std::accumulate(sums, sums + kSums, 0.0);
    });
    return std::accumulate(totals, totals + kParts, 0.0);
}

}  // namespace hpcai::cpu::fused
