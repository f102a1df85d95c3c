// One binary for every x86-64: kernels are compiled for three instruction sets, and the newest that
// the processor has is used. Other processors run the baseline. CMakeLists.txt lists the extensions
// of each set, as HPCAI_AVX2 and HPCAI_AVX512.
#pragma once

namespace hpcai::cpu {

enum class Simd { BASELINE, AVX2, AVX512 };

// The environment variable that selects an older instruction set, and its values.
constexpr char kSimdVariable[] = "HPCAI_LANES";
constexpr char kAskAvx2[] = "v3";
constexpr char kAskBaseline[] = "none";

// Throws std::invalid_argument if the variable has an unknown value.
Simd detect_simd();
const char* simd_name();

inline Simd simd() {
    static const Simd detected = detect_simd();
    return detected;
}

template <auto Loop>
struct Vectorized;

template <class Result, class... Arguments, Result (*Loop)(Arguments...)>
struct Vectorized<Loop> {
    __attribute__((noinline)) static Result baseline(Arguments... arguments) {
        return Loop(arguments...);
    }
#if defined(HPCAI_AVX2)
    __attribute__((target(HPCAI_AVX2))) static Result avx2(Arguments... arguments) {
        return Loop(arguments...);
    }
    __attribute__((target(HPCAI_AVX512))) static Result avx512(Arguments... arguments) {
        return Loop(arguments...);
    }
#endif
    static Result call(Arguments... arguments) {
        [[maybe_unused]] const Simd set = simd();
#if defined(HPCAI_AVX2)
        if (set == Simd::AVX512) return avx512(arguments...);
        if (set == Simd::AVX2) return avx2(arguments...);
#endif
        return baseline(arguments...);
    }
};

// A plain loop, as the compiler vectorizes it for this processor. The loop must be always inlined
// (HPCAI_TILE).
template <auto Loop>
constexpr auto vectorized = &Vectorized<Loop>::call;

}  // namespace hpcai::cpu
