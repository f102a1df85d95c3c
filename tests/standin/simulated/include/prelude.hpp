// What cupy's kernels need of CUDA besides tests/cuda/emulator.hpp, and cupy's common headers. This file is precompiled.
#pragma once
#include <assert.h>
#include <math.h>
#include <stddef.h>
#include <stdlib.h>

#include "emulator.hpp"

#undef __global__
#define __global__
#define __constant__
#define __align__(bytes) __attribute__((aligned(bytes)))
#define __CUDACC_VER_MAJOR__ 13
constexpr int warpSize = 32;

template <class To, class From>
To bit_cast(From value) {
    To result;
    memcpy(&result, &value, sizeof result);
    return result;
}
inline int __float_as_int(float value) { return bit_cast<int>(value); }
inline float __int_as_float(int bits) { return bit_cast<float>(bits); }
inline long long __double_as_longlong(double value) { return bit_cast<long long>(value); }
inline double __longlong_as_double(long long bits) { return bit_cast<double>(bits); }
inline double __hiloint2double(int high, int low) { return bit_cast<double>(std::uint64_t(unsigned(high)) << 32 | unsigned(low)); }
inline int __popcll(unsigned long long bits) { return __builtin_popcountll(bits); }
inline float rsqrtf(float value) { return 1 / sqrtf(value); }
inline float rsqrt(float value) { return 1 / sqrtf(value); }
inline double rsqrt(double value) { return 1 / sqrt(value); }

#define MIN_AND_MAX(T)                               \
    inline T min(T a, T b) { return a < b ? a : b; } \
    inline T max(T a, T b) { return a > b ? a : b; }
MIN_AND_MAX(int)
MIN_AND_MAX(unsigned)
MIN_AND_MAX(long)
MIN_AND_MAX(unsigned long)
MIN_AND_MAX(long long)
MIN_AND_MAX(unsigned long long)
inline float min(float a, float b) { return fminf(a, b); }
inline float max(float a, float b) { return fmaxf(a, b); }
inline double min(double a, double b) { return fmin(a, b); }
inline double max(double a, double b) { return fmax(a, b); }

// Unlike the emulator's templates, these overloads convert their arguments, as CUDA's do.
#define ATOMICS(T)                                   \
    inline T atomicAdd(T* place, T more) {           \
        const T before = *place;                     \
        *place = before + more;                      \
        return before;                               \
    }                                                \
    inline T atomicCAS(T* place, T expected, T to) { \
        const T before = *place;                     \
        if (before == expected) *place = to;         \
        return before;                               \
    }
ATOMICS(int)
ATOMICS(unsigned)
ATOMICS(unsigned long long)
ATOMICS(float)
ATOMICS(double)

// cupy gives shuffles a width, which is always that of a warp.
template <class T>
T __shfl_sync(unsigned mask, T value, int lane, int) { return __shfl_sync(mask, value, lane); }
template <class T>
T __shfl_up_sync(unsigned mask, T value, unsigned by, int) { return __shfl_up_sync(mask, value, by); }
template <class T>
T __shfl_xor_sync(unsigned mask, T value, int other, int) { return __shfl_xor_sync(mask, value, other); }

#include <cupy/complex.cuh>
#include <cupy/carray.cuh>
#include <cupy/atomics.cuh>
#include <cupy/math_constants.h>

// cupy compiles with -ftz=true. The processor's mode flushes subnormal doubles too, which a GPU keeps.
struct FlushToZero {
#ifdef __x86_64__
    const unsigned before = __builtin_ia32_stmxcsr();
    FlushToZero() { __builtin_ia32_ldmxcsr(before | 0x8040); }
    ~FlushToZero() { __builtin_ia32_ldmxcsr(before); }
#endif
};

template <bool has_barriers>
const char* launch_as_cupy(const emulated::Launch& launch) {
    const FlushToZero mode;
    if constexpr (has_barriers) return emulated::launch_on_fibers(launch);
    else return emulated::launch_in_order(launch);
}
