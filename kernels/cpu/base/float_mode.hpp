// While a DefaultFloatMode lives, its thread keeps subnormal numbers, rounds to nearest and traps
// nothing. A library that was built with -ffast-math changes the mode when it is loaded, and ranks
// with different modes would compute different sums.
#pragma once
#if defined(__x86_64__)
#include <xmmintrin.h>
#elif !defined(__aarch64__)
#include <cfenv>
#endif

namespace hpcai::cpu {

// Sets this thread's mode while it lives.
class FloatMode {
public:
    using Bits = unsigned long;

    explicit FloatMode(Bits mode) : mode_(mode), before_(current()) {
        if (differs()) write(mode);
    }
    ~FloatMode() {
        if (differs()) write(before_);
    }
    FloatMode(const FloatMode&) = delete;
    FloatMode& operator=(const FloatMode&) = delete;

#if defined(__x86_64__)
    // The mode is the register MXCSR.
    static constexpr Bits kDefault = 0x1f80;
    static constexpr Bits kStatusBits = 0x3f;
    static Bits current() { return _mm_getcsr(); }
    static void write(Bits mode) { _mm_setcsr(unsigned(mode)); }
#elif defined(__aarch64__)
    // The mode is the register FPCR.
    static constexpr Bits kDefault = 0;
    static constexpr Bits kStatusBits = 0;
    static Bits current() {
        Bits mode;
        asm volatile("mrs %0, fpcr" : "=r"(mode));
        return mode;
    }
    static void write(Bits mode) { asm volatile("msr fpcr, %0" : : "r"(mode) : "memory"); }
#else
    static constexpr Bits kDefault = FE_TONEAREST;
    static constexpr Bits kStatusBits = 0;
    static Bits current() { return Bits(std::fegetround()); }
    static void write(Bits mode) { std::fesetround(int(mode)); }
#endif

private:
    bool differs() const { return (before_ ^ mode_) & ~kStatusBits; }

    const Bits mode_, before_;
};

struct DefaultFloatMode : FloatMode {
    DefaultFloatMode() : FloatMode(kDefault) {}
};

}  // namespace hpcai::cpu
