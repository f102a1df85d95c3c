// e**x, the normal distribution and GELU on V: a float on a GPU, a vector of floats on a CPU. Bits
// is the unsigned integer, or vector of them, of the same size.
#pragma once
#include "hpcai/target.hpp"

namespace hpcai {

template <class To, class From>
HPCAI_TILE To bits_as(From from) {
    To to;
    std::memcpy(&to, &from, sizeof to);
    return to;
}

// e**x for x <= 88, as 2**n e**r like in hpcai/ops/sequence.py. Adding 1.5 * 2**23 rounds n to an
// integer.
template <class Bits, class V>
HPCAI_TILE V exponential(V x) {
    const V low = V{} - 87.0f;
    x = x < low ? low : x;
    const V shifted = x * 1.44269504f + 12582912.0f;
    const V n = shifted - 12582912.0f;
    const V r = x - n * 0.693359375f + n * 2.12194440e-4f;
    V p = r * 1.9875691500e-4f + 1.3981999507e-3f;
    p = p * r + 8.3334519073e-3f;
    p = p * r + 4.1665795894e-2f;
    p = p * r + 1.6666665459e-1f;
    p = p * r + 5.0000001201e-1f;
    p = p * r * r + r + 1.0f;
    // unsigned: of a NaN it may wrap
    return bits_as<V>(bits_as<Bits>(p) + (bits_as<Bits>(shifted) << 23));
}

// Phi(x) and phi(x) of the standard normal distribution: Abramowitz & Stegun 26.2.17, absolute
// error 7.5e-8.
template <class Bits, class V>
HPCAI_TILE void normal_distribution(V x, V& cdf, V& density) {
    const V e = exponential<Bits>(-0.5f * x * x);
    const V magnitude = x < V{} ? -x : x;
    const V t = 1.0f / (1.0f + 0.2316419f * magnitude);
    const V polynomial =
        0.127414796f +
        t * (-0.142248368f + t * (0.7107068705f + t * (-0.7265760135f + t * 0.5307027145f)));
    const V tail = e * t * polynomial;
    cdf = x < V{} ? tail : 1.0f - tail;
    density = e * 0.3989422804f;
}

// y = GELU(x) = x Phi(x), and slope = its derivative.
template <class Bits, class V>
HPCAI_TILE void gelu(V x, V& y, V& slope) {
    V cdf, density;
    normal_distribution<Bits>(x, cdf, density);
    y = x * cdf;
    slope = cdf + x * density;
}

// The same with (1 + tanh(u / 2)) / 2 = 1 / (1 + e**-u) for Phi(x), u = sqrt(8 / pi) (x + 0.044715
// x**3).
template <class Bits, class V>
HPCAI_TILE void gelu_by_tanh(V x, V& y, V& slope) {
    const V square = x * x;
    const V u = x * (1.5957691216f + 0.0713548163f * square);
    const V e = exponential<Bits>(u < V{} ? u : -u);
    const V sigmoid = 1.0f / (1.0f + e);
    const V cdf = u < V{} ? e * sigmoid : sigmoid;
    y = x * cdf;
    slope = cdf + x * e * sigmoid * sigmoid * (1.5957691216f + 0.2140644488f * square);
}

}  // namespace hpcai
