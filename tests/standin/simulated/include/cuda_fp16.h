// Stands in for CUDA's header, with what cupy's float16 uses. Not all compilers have _Float16.
#pragma once

struct __half_raw {
    unsigned short x;
};

struct half {
    unsigned short bits;

    half() = default;
    half(__half_raw raw) : bits(raw.x) {}
    template <class T>
    half(T value) : bits(rounded(double(value))) {}
    operator __half_raw() const { return {bits}; }

    operator float() const {
        const int exponent = bits >> 10 & 31, mantissa = bits & 1023;
        float size = ldexpf(mantissa, -24);
        if (exponent > 0) size = ldexpf(1024 + mantissa, exponent - 25);
        if (exponent == 31) size = mantissa ? NAN : INFINITY;
        return bits >> 15 ? -size : size;
    }

    static unsigned short rounded(double value) {
        if (isnan(value)) return 0x7fff;
        const int sign = signbit(value) ? 0x8000 : 0;
        const double size = fabs(value);
        if (size >= 65520) return sign | 0x7c00;
        const int exponent = size < 0x1p-14 ? -14 : ilogb(size);
        return sign | (((exponent + 14) << 10) + int(nearbyint(ldexp(size, 10 - exponent))));  // the leading 1 adds to the exponent
    }
};

inline unsigned short __half_as_ushort(half value) { return value.bits; }
inline half __ushort_as_half(unsigned short bits) { return __half_raw{bits}; }
