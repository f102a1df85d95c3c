// The lossless codec of f32 and bf16: exponents get a code of variable length, signs and mantissas
// stay as they are. hpcai/ops/reference/lossless.py describes the payload.
//
// A word of 64 bits holds one bit of each of 64 elements, so no step branches on a single element.
#pragma once
#if defined(__AVX2__)
#include <immintrin.h>
#endif

#include <cstring>

#include "lossless_table.hpp"

namespace hpcai::cpu {
namespace {

using Byte = std::uint8_t;
using Word = std::uint64_t;

constexpr int kBlock = 256;
constexpr int kWords = kBlock / 64;
constexpr int kLevels = 5;
constexpr int kBelow = 2 * kLevels - 1;  // an exponent's place is exponent - center + kBelow
constexpr int kOutlier = 15;
constexpr int kFewZeros = 5;
constexpr int kMaskBytes = kBlock / 8;
constexpr int kDigitWords = 2 * kLevels * kWords;
// bytes that decoding a block may read
constexpr int kMaxBlockBytes = 2 + kMaskBytes + 4 * kBlock + 8 * (kDigitWords + 2);
enum Flag : Byte { MASKED = 1, SHORT = 2, ZERO = 4, RAW = 8 };

#define HPCAI_INLINE inline __attribute__((always_inline))

// The place of the exponent that has this digit at this level.
constexpr int place_of(int level, int digit) {
    return digit == 2 ? kBelow + 1 + level : kBelow - 2 * level - digit;
}

HPCAI_INLINE int popcount(Word bits) { return __builtin_popcountll(bits); }
HPCAI_INLINE Word low_mask(int n) { return n >= 64 ? ~Word(0) : (Word(1) << n) - 1; }

// extract: the bits of x under the mask, side by side. deposit: the reverse.
// plane: bit `bit` of each of 64 bytes. add_plane: sets that bit in 64 bytes.
#if defined(__AVX2__)
HPCAI_INLINE Word extract(Word x, Word mask) { return _pext_u64(x, mask); }
HPCAI_INLINE Word deposit(Word x, Word mask) { return _pdep_u64(x, mask); }

HPCAI_INLINE Word plane(const Byte* bytes, int bit) {
    const auto* halves = reinterpret_cast<const __m256i*>(bytes);
    const Word low =
        std::uint32_t(_mm256_movemask_epi8(_mm256_slli_epi16(_mm256_loadu_si256(halves), 7 - bit)));
    const Word high = std::uint32_t(
        _mm256_movemask_epi8(_mm256_slli_epi16(_mm256_loadu_si256(halves + 1), 7 - bit)));
    return low | high << 32;
}

HPCAI_INLINE void add_plane(Byte* bytes, int bit, Word bits) {
    constexpr long long kOnes = 0x0101010101010101;
    const __m256i source = _mm256_setr_epi64x(0, kOnes, 2 * kOnes, 3 * kOnes);
    const __m256i lane_bits = _mm256_set1_epi64x(0x8040201008040201);
    for (int half = 0; half < 2; ++half) {
        auto* at = reinterpret_cast<__m256i*>(bytes) + half;
        const __m256i spread =
            _mm256_shuffle_epi8(_mm256_set1_epi32(int(bits >> 32 * half)), source);
        const __m256i set = _mm256_cmpeq_epi8(_mm256_and_si256(spread, lane_bits), lane_bits);
        _mm256_storeu_si256(
            at, _mm256_or_si256(_mm256_loadu_si256(at),
                                _mm256_and_si256(set, _mm256_set1_epi8(char(1 << bit)))));
    }
}
#else
HPCAI_INLINE Word extract(Word x, Word mask) {
    if (!~mask) return x;
    Word bits = 0;
    for (int i = 0; mask; mask &= mask - 1, ++i) bits |= (x >> __builtin_ctzll(mask) & 1) << i;
    return bits;
}

HPCAI_INLINE Word deposit(Word x, Word mask) {
    if (!~mask) return x;
    Word bits = 0;
    for (; mask; mask &= mask - 1, x >>= 1) bits |= (x & 1) << __builtin_ctzll(mask);
    return bits;
}

constexpr Word kOnes = 0x0101010101010101u;

HPCAI_INLINE Word plane(const Byte* bytes, int bit) {
    Word bits = 0;
    Word chunk;
    for (int k = 0; k < 8; ++k) {
        std::memcpy(&chunk, bytes + 8 * k, 8);
        bits |= ((chunk >> bit & kOnes) * 0x0102040810204080u >> 56) << 8 * k;
    }
    return bits;
}

HPCAI_INLINE void add_plane(Byte* bytes, int bit, Word bits) {
    for (int k = 0; k < 8; ++k) {
        Word chunk;
        std::memcpy(&chunk, bytes + 8 * k, 8);
        const Word spread = ((bits >> 8 * k & 255) * kOnes) & 0x8040201008040201u;
        const Word ones = (spread + 0x7f * kOnes) >> 7 & kOnes;
        chunk |= ones << bit;
        std::memcpy(bytes + 8 * k, &chunk, 8);
    }
}
#endif

struct BitWriter {
    Word* words;
    Word open = 0;
    unsigned at = 0;

    HPCAI_INLINE void put(Word bits, unsigned n) {
        const unsigned offset = at % 64;
        open |= bits << offset;
        words[at / 64] = open;
        open = offset + n >= 64 ? bits >> 1 >> (63 - offset) : open;
        at += n;
    }
    HPCAI_INLINE void close() { words[at / 64] = open; }
};

// The 64 bits from bit `at` on.
HPCAI_INLINE Word bits_at(const Byte* bytes, unsigned at) {
    Word low;
    std::memcpy(&low, bytes + at / 8, 8);
    return low >> at % 8 | Word(bytes[at / 8 + 8]) << 1 << (63 - at % 8);
}

// The elements whose 4 bits are those of `place`.
HPCAI_INLINE Word matching(const Word (&planes)[4], int place) {
    Word all = ~Word(0);
    for (int bit = 0; bit < 4; ++bit) all &= place >> bit & 1 ? planes[bit] : ~planes[bit];
    return all;
}

// Write the k > 0 values after a block's flags and mask. Returns the end, or null if it would not
// be before `limit`.
template <class T>
HPCAI_INLINE Byte* encode_values(Byte* __restrict out, const Byte* limit, const T* __restrict x,
                                 int k, Byte& flags) {
    alignas(32) Byte exponent[kBlock];
    alignas(32) Byte upper[kBlock];
    alignas(32) Byte place[kBlock] = {};
    alignas(32) Byte outliers[kBlock];
    alignas(32) std::uint16_t high[kBlock], low[kBlock];
    std::uint16_t any_low = 0;
    std::uint16_t sum = 0;
    std::uint16_t normal = 0;
    for (int i = 0; i < k; ++i) {
        high[i] = std::uint16_t(x[i] >> (8 * sizeof(T) - 16));
        low[i] = std::uint16_t(x[i]);
        any_low |= low[i];
    }
    for (int i = 0; i < k; ++i) {
        const std::uint16_t e = high[i] >> 7 & 255;
        exponent[i] = Byte(e);
        upper[i] = Byte((high[i] >> 8 & 128) | (high[i] & 127));
        sum += e;
        normal += e != 0;
    }
    const Byte center = Byte(normal ? (8u * sum + 7u * normal) / (8u * normal) : 0);
    for (int i = 0; i < k; ++i) {
        const Byte offset = Byte(exponent[i] - center + kBelow);
        place[i] = offset < kOutlier ? offset : Byte(kOutlier);
    }
    Word digits[kDigitWords + 1];
    BitWriter writer{digits};
    int outlier_count = 0;
    for (int at = 0; at < k; at += 64) {
        const Word planes[4] = {plane(place + at, 0), plane(place + at, 1), plane(place + at, 2),
                                plane(place + at, 3)};
        Word remaining = low_mask(k - at);
#pragma GCC unroll 5
        for (int level = 0; level < kLevels; ++level) {
            const Word zero = matching(planes, place_of(level, 0));
            const Word one = matching(planes, place_of(level, 1));
            const Word two = matching(planes, place_of(level, 2));
            writer.put(extract(~(zero | two), remaining), unsigned(popcount(remaining)));
            writer.put(extract(~(zero | one), remaining), unsigned(popcount(remaining)));
            remaining &= ~(zero | one | two);
        }
        for (; remaining; remaining &= remaining - 1)
            outliers[outlier_count++] = exponent[at + __builtin_ctzll(remaining)];
    }
    writer.close();
    const int low_bytes = sizeof(T) == 4 && any_low ? 2 * k : 0;
    const int digit_bytes = int(writer.at + 7) / 8;
    if (1 + k + low_bytes + digit_bytes + outlier_count >= limit - out) return nullptr;
    if (!low_bytes) flags |= SHORT;
    *out++ = center;
    std::memcpy(out, upper, std::size_t(k));
    out += k;
    std::memcpy(out, low, std::size_t(low_bytes));
    out += low_bytes;
    std::memcpy(out, digits, std::size_t(digit_bytes));
    out += digit_bytes;
    std::memcpy(out, outliers, std::size_t(outlier_count));
    return out + outlier_count;
}

template <class T>
HPCAI_INLINE const Byte* decode_values(T* __restrict out, const Byte* __restrict in, int k,
                                       Byte flags) {
    const bool has_low = sizeof(T) == 4 && !(flags & SHORT);
    const Byte center = *in;
    const Byte* upper = in + 1;
    const Byte* low = upper + k;
    const Byte* digits = low + (has_low ? 2 * k : 0);
    alignas(32) Byte exponent[kBlock] = {};
    Word outliers[kWords] = {};
    unsigned read = 0;
    for (int at = 0; at < k; at += 64) {
        Word remaining = low_mask(k - at);
        Word planes[4] = {};
#pragma GCC unroll 5
        for (int level = 0; level < kLevels; ++level) {
            const unsigned n = unsigned(popcount(remaining));
            const Word odd = deposit(bits_at(digits, read), remaining);
            const Word high = deposit(bits_at(digits, read + n), remaining);
            const Word with_digit[3] = {remaining & ~odd & ~high, odd & ~high, high & ~odd};
#pragma GCC unroll 12
            for (int i = 0; i < 12; ++i) {  // each bit of the place of each digit
                const int digit = i / 4;
                const int bit = i % 4;
                planes[bit] |= place_of(level, digit) >> bit & 1 ? with_digit[digit] : 0;
            }
            remaining = odd & high;
            read += 2 * n;
        }
        for (int bit = 0; bit < 4; ++bit) add_plane(exponent + at, bit, planes[bit]);
        outliers[at / 64] = remaining;
    }
    for (int i = 0; i < k; ++i) exponent[i] = Byte(exponent[i] + center - kBelow);
    in = digits + (read + 7) / 8;
    for (int word = 0; word < kWords; ++word)
        for (Word remaining = outliers[word]; remaining; remaining &= remaining - 1)
            exponent[64 * word + __builtin_ctzll(remaining)] = *in++;
    alignas(32) std::uint16_t high[kBlock];
    for (int i = 0; i < k; ++i)
        high[i] = std::uint16_t((upper[i] & 128) << 8 | exponent[i] << 7 | (upper[i] & 127));
    if (has_low) {
        for (int i = 0; i < k; ++i) {
            std::uint16_t half;
            std::memcpy(&half, low + 2 * i, 2);
            out[i] = T(std::uint32_t(high[i]) << 16 | half);
        }
    } else {
        for (int i = 0; i < k; ++i) out[i] = T(std::uint32_t(high[i]) << (8 * sizeof(T) - 16));
    }
    return in;
}

template <class T>
HPCAI_INLINE Byte* encode_block(Byte* out, const T* x, int n) {
    int zeros = 0;
    for (int i = 0; i < n; ++i) zeros += x[i] == 0;
    if (zeros == n) {
        *out = ZERO;
        return out + 1;
    }
    const std::size_t raw_bytes = std::size_t(n) * sizeof(T);
    Byte flags = 0;
    Byte* const limit = out + 1 + raw_bytes;
    Byte* end = nullptr;
    if (zeros <= kFewZeros) {
        end = encode_values(out + 1, limit, x, n, flags);
    } else if (raw_bytes > kMaskBytes) {
        alignas(32) Byte present[kBlock] = {};
        alignas(32) T values[kBlock];
        for (int i = 0; i < n; ++i) present[i] = x[i] != 0;
        for (int word = 0, k = 0; word < kWords; ++word) {
            Word mask = plane(present + 64 * word, 0);
            std::memcpy(out + 1 + 8 * word, &mask, 8);
            for (; mask; mask &= mask - 1) values[k++] = x[64 * word + __builtin_ctzll(mask)];
        }
        flags = MASKED;
        end = encode_values(out + 1 + kMaskBytes, limit, values, n - zeros, flags);
    }
    *out = end ? flags : Byte(RAW);
    if (!end) std::memcpy(out + 1, x, raw_bytes);
    return end ? end : limit;
}

// Reads at most kMaxBlockBytes bytes. Returns the end of the block, or null if the block is
// invalid.
template <class T>
HPCAI_INLINE const Byte* decode_block(T* out, const Byte* in, int n) {
    const std::size_t raw_bytes = std::size_t(n) * sizeof(T);
    const Byte flags = *in++;
    if (flags == RAW) {
        std::memcpy(out, in, raw_bytes);
        return in + raw_bytes;
    }
    if (flags == ZERO) {
        std::memset(out, 0, raw_bytes);
        return in;
    }
    if (flags > (MASKED | SHORT)) return nullptr;
    if (!(flags & MASKED)) return decode_values(out, in, n, flags);
    Word masks[kWords];
    std::memcpy(masks, in, kMaskBytes);
    int k = 0;
    for (int word = 0; word < kWords; ++word) {
        if (masks[word] & ~low_mask(n > 64 * word ? n - 64 * word : 0)) return nullptr;
        k += popcount(masks[word]);
    }
    alignas(32) T values[kBlock];
    in = decode_values(values, in + kMaskBytes, k, flags);
    std::memset(out, 0, raw_bytes);
    for (int word = 0, i = 0; word < kWords; ++word)
        for (Word mask = masks[word]; mask; mask &= mask - 1)
            out[64 * word + __builtin_ctzll(mask)] = values[i++];
    return in;
}

// Whole blocks are spelled out with a constant length, so that their loops unroll.
template <class T>
std::size_t encode_all(Byte* payload, const T* x, std::size_t n) {
    Byte* out = payload;
    for (; n >= kBlock; x += kBlock, n -= kBlock) out = encode_block(out, x, kBlock);
    if (n) out = encode_block(out, x, int(n));
    return std::size_t(out - payload);
}

template <class T>
bool decode_all(T* out, const Byte* in, std::size_t bytes, std::size_t n) {
    for (; n >= kBlock && bytes >= kMaxBlockBytes; out += kBlock, n -= kBlock) {
        const Byte* end = decode_block(out, in, kBlock);
        if (!end) return false;
        bytes -= std::size_t(end - in);
        in = end;
    }
    // The last bytes are decoded from a copy with room behind it.
    if (bytes >= kMaxBlockBytes) return false;
    Byte padded[2 * kMaxBlockBytes] = {};
    if (bytes) std::memcpy(padded, in, bytes);
    for (in = padded; n;) {
        const int length = n < kBlock ? int(n) : kBlock;
        in = decode_block(out, in, length);
        if (!in || in > padded + bytes) return false;
        out += length;
        n -= std::size_t(length);
    }
    return in == padded + bytes;
}

std::size_t encode_lossless(Byte* payload, const void* x, std::size_t n, int itemsize) {
    if (itemsize == 4) return encode_all(payload, static_cast<const std::uint32_t*>(x), n);
    return encode_all(payload, static_cast<const std::uint16_t*>(x), n);
}

bool decode_lossless(void* out, const Byte* payload, std::size_t bytes, std::size_t n,
                     int itemsize) {
    if (itemsize == 4) return decode_all(static_cast<std::uint32_t*>(out), payload, bytes, n);
    return decode_all(static_cast<std::uint16_t*>(out), payload, bytes, n);
}

#undef HPCAI_INLINE

constexpr Lossless kLossless = {encode_lossless, decode_lossless};

}  // namespace
}  // namespace hpcai::cpu
