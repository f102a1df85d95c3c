// Differences between the compilers: the host's, nvcc, and NVRTC, whose only standard library is
// C's functions. HPCAI_TILE marks functions that run on CPU and GPU and are always inlined.
#pragma once
#if defined(__CUDACC_RTC__)
namespace std {
using size_t = decltype(sizeof 0);
using int8_t = signed char;
using uint8_t = unsigned char;
using uint16_t = unsigned short;
using int32_t = int;
using uint32_t = unsigned int;
using int64_t = long;
using uint64_t = unsigned long;
using uintptr_t = unsigned long;
using ::memcpy;
__device__ __forceinline__ float fabs(float x) { return ::fabsf(x); }
__device__ __forceinline__ float floor(float x) { return ::floorf(x); }
__device__ __forceinline__ float sqrt(float x) { return ::sqrtf(x); }
__device__ __forceinline__ double sqrt(double x) { return ::sqrt(x); }
__device__ __forceinline__ float log(float x) { return ::logf(x); }
__device__ __forceinline__ double log(double x) { return ::log(x); }
__device__ __forceinline__ float nearbyint(float x) { return ::nearbyintf(x); }
__device__ __forceinline__ double nearbyint(double x) { return ::nearbyint(x); }
}  // namespace std
#else
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstring>
#endif

#if defined(__CUDACC__)
#define HPCAI_TILE __device__ __forceinline__
#define HPCAI_INDEPENDENT_LOOP
#else
#define HPCAI_TILE inline __attribute__((always_inline))
// Precedes a loop whose iterations access different memory.
#if defined(__clang__)
#define HPCAI_INDEPENDENT_LOOP _Pragma("clang loop vectorize(assume_safety)")
#else
#define HPCAI_INDEPENDENT_LOOP _Pragma("GCC ivdep")
#endif
#endif
