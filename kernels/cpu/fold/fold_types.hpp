// The element types that only the CPU folds: short and unsigned integers, and complex numbers.
// Include this file before hpcai/fold_ranks.hpp, whose loops find only the overloads that precede
// them.
#pragma once
#include <cstdint>
#include <limits>
#include <type_traits>

#include "hpcai/target.hpp"

namespace hpcai {

template <class T>
constexpr bool kCpuInteger = std::is_integral_v<T> && (std::is_unsigned_v<T> || sizeof(T) < 4);

template <class T, class = std::enable_if_t<kCpuInteger<T>>>
HPCAI_TILE T widen(T x) {
    return x;
}
template <class T, class = std::enable_if_t<kCpuInteger<T>>>
// a quotient of short integers is an int
HPCAI_TILE void narrow(decltype(+T{}) x, T& out) {
    out = T(x);
}

// They wrap, as in numpy. C++ would multiply short integers as int, which may overflow.
template <class T>
using Wrapping = std::conditional_t<sizeof(T) <= 4, std::uint32_t, std::uint64_t>;
struct WrappingSum {
    template <class T>
    HPCAI_TILE static T apply(T a, T b) {
        return T(Wrapping<T>(a) + Wrapping<T>(b));
    }
};
struct WrappingProd {
    template <class T>
    HPCAI_TILE static T apply(T a, T b) {
        return T(Wrapping<T>(a) * Wrapping<T>(b));
    }
};

template <class T>
struct Complex {
    T re, im;
};

// The product by numpy's formula, which does not rescue infinities as C's does. Every NaN is the
// positive quiet one.
template <class T>
HPCAI_TILE Complex<T> times(Complex<T> a, Complex<T> b) {
    const T re = a.re * b.re - a.im * b.im;
    const T im = a.re * b.im + a.im * b.re;
    const T nan = std::numeric_limits<T>::quiet_NaN();
    return {re != re ? nan : re, im != im ? nan : im};
}

}  // namespace hpcai
