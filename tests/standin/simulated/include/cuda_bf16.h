// Stands in for CUDA's header, with what cupy's bfloat16 uses.
#pragma once

struct __nv_bfloat16 {
    unsigned short bits;

    __nv_bfloat16() = default;
    __nv_bfloat16(float value) {
        const unsigned wide = bit_cast<unsigned>(value);
        const unsigned to_even = 0x7fff + (wide >> 16 & 1);
        bits = isnan(value) ? 0x7fff : (wide + to_even) >> 16;
    }
    operator float() const { return bit_cast<float>(unsigned(bits) << 16); }

    __nv_bfloat16& operator+=(__nv_bfloat16 other) { return *this = float(*this) + float(other); }
    __nv_bfloat16& operator-=(__nv_bfloat16 other) { return *this = float(*this) - float(other); }
    __nv_bfloat16& operator*=(__nv_bfloat16 other) { return *this = float(*this) * float(other); }
    __nv_bfloat16& operator/=(__nv_bfloat16 other) { return *this = float(*this) / float(other); }
};

inline unsigned short __bfloat16_as_ushort(__nv_bfloat16 value) { return value.bits; }
inline __nv_bfloat16 __ushort_as_bfloat16(unsigned short bits) { return bit_cast<__nv_bfloat16>(bits); }
inline bool __hisnan(__nv_bfloat16 value) { return isnan(float(value)); }
inline int __hisinf(__nv_bfloat16 value) { return isinf(float(value)); }
