#include "simd.hpp"

#if defined(HPCAI_AVX2)
#include <cpuid.h>
#endif

#include <algorithm>
#include <cstdlib>
#include <stdexcept>
#include <string>

namespace hpcai::cpu {
namespace {

// Tests every extension that the compiler may use: virtual machines hide single extensions.
Simd supported() {
#if defined(HPCAI_AVX2)
    unsigned eax, ebx, ecx, edx;
    // older compilers have no builtin for it
    const bool f16c = __get_cpuid(1, &eax, &ebx, &ecx, &edx) && (ecx & bit_F16C);
    const bool avx2 = f16c && __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma") &&
                      __builtin_cpu_supports("bmi") && __builtin_cpu_supports("bmi2") &&
                      __builtin_cpu_supports("popcnt");
    const bool avx512 = __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
                        __builtin_cpu_supports("avx512cd") && __builtin_cpu_supports("avx512dq") &&
                        __builtin_cpu_supports("avx512vl");
    if (avx2) return avx512 ? Simd::AVX512 : Simd::AVX2;
#endif
    return Simd::BASELINE;
}

}  // namespace

Simd detect_simd() {
    const char* variable = std::getenv(kSimdVariable);
    const std::string value = variable ? variable : "";
    if (value.empty()) return supported();
    if (value == kAskAvx2) return std::min(supported(), Simd::AVX2);
    if (value == kAskBaseline) return Simd::BASELINE;
    throw std::invalid_argument(std::string(kSimdVariable) + ": expected " + kAskAvx2 + " or " +
                                kAskBaseline + ", got '" + value + "'");
}

const char* simd_name() {
    if (simd() == Simd::AVX512) return "AVX-512";
    if (simd() == Simd::AVX2) return "AVX2, F16C";
#if defined(__aarch64__)
    return "NEON";
#else
    return "scalar, as the compiler vectorises it";
#endif
}

}  // namespace hpcai::cpu
