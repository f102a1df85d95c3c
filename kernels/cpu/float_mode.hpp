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

class DefaultFloatMode {
public:
    DefaultFloatMode() : before_(read()) {
        if (differs()) write(kDefault);
    }
    ~DefaultFloatMode() {
        if (differs()) write(before_);
    }
    DefaultFloatMode(const DefaultFloatMode&) = delete;
    DefaultFloatMode& operator=(const DefaultFloatMode&) = delete;

private:
    using Mode = unsigned long;
#if defined(__x86_64__)
    // The mode is the register MXCSR.
    static constexpr Mode kDefault = 0x1f80;
    static constexpr Mode kStatusBits = 0x3f;
    static Mode read() { return _mm_getcsr(); }
    static void write(Mode mode) { _mm_setcsr(unsigned(mode)); }
#elif defined(__aarch64__)
    // The mode is the register FPCR.
    static constexpr Mode kDefault = 0;
    static constexpr Mode kStatusBits = 0;
    static Mode read() {
        Mode mode;
        asm volatile("mrs %0, fpcr" : "=r"(mode));
        return mode;
    }
    static void write(Mode mode) { asm volatile("msr fpcr, %0" : : "r"(mode) : "memory"); }
#else
    static constexpr Mode kDefault = FE_TONEAREST;
    static constexpr Mode kStatusBits = 0;
    static Mode read() { return Mode(std::fegetround()); }
    static void write(Mode mode) { std::fesetround(int(mode)); }
#endif
    bool differs() const { return (before_ & ~kStatusBits) != kDefault; }

    const Mode before_;
};

}  // namespace hpcai::cpu
