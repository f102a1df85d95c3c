// Plain loops of constant length, which the compiler vectorizes for each instruction set.
//
// A *block* of 256 elements travels as a *record*: a scale, and words with a *field* of a few bits
// for each element (hpcai/wire.hpp). *Terms* are other nodes' records, which are added. The
// *residual* keeps the rounding error if kKeeps. A *piece* is a stretch of one array. All versions
// must give the bits of kernels/cuda/wire.cu and of hpcai/ops/reference/wire.py.
#include "wire.hpp"

#if defined(HPCAI_AVX2)
#include <immintrin.h>
#endif

#include <algorithm>
#include <type_traits>

#include "hpcai/wire.hpp"
#include "../base/parallel.hpp"
#include "../base/simd.hpp"

namespace hpcai::cpu {
namespace {

using namespace wire;
// Records lie in buffers of bytes, which strict aliasing would not let us read as words.
typedef std::uint32_t Word __attribute__((may_alias));
constexpr int kBlock = kTileElements;

// Hardware prefetching stops at each page, and rests while a block is rounded. So the loops
// prefetch a share of a later block for each cache line of a record, and memory is always busy.
constexpr int kAhead = 3 * kBlock;
constexpr int kRecordsAhead = 8;

template <class Format>
constexpr int kLineWords = std::min(16, kWords<Format>);

// Prefetch as much of a later block as one cache line of the record stands for; see kAhead.
template <class Format>
HPCAI_TILE void prefetch_share(const float* block, int word) {
    constexpr int kFields = 32 / Format::kBits;
    for (int i = 0; i < kLineWords<Format> * kFields; i += 16)
        __builtin_prefetch(block + kAhead + word * kFields + i);
}

// Prefetch all that a later block's encoding reads and writes.
template <class Format, bool kKeeps>
HPCAI_TILE void prefetch_for_encoding(const float* x, const float* residual, const Word* record,
                                      int word) {
    prefetch_share<Format>(x, word);
    if (kKeeps) prefetch_share<Format>(residual, word);
    // Whoever sent the last records from here may still have their cache lines.
    __builtin_prefetch(record + word + kRecordsAhead * kWords<Format>, 1);
}

// As integers, magnitudes keep their order, and a NaN is larger than all. So one integer maximum
// finds both the scale and any NaN.
HPCAI_TILE std::int32_t magnitude_bits(float x) { return std::int32_t(bits_of(x) & ~kSignBit); }

// The records of one block in all terms.
struct Terms {
    const unsigned char* scratch;
    const std::int64_t* offsets;
    std::int64_t count;

    const Word* operator[](std::int64_t term) const {
        return reinterpret_cast<const Word*>(scratch + offsets[term]);
    }
};

#if defined(HPCAI_AVX2)
// The low halves of eight words, and then their high halves.
// F16C converts only adjacent 16-bit values.
__attribute__((target(HPCAI_AVX2))) HPCAI_TILE __m256i halves_of(const Word* words) {
    const __m256i x = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(words));
    const __m256i order = _mm256_broadcastsi128_si256(
        _mm_setr_epi8(0, 1, 4, 5, 8, 9, 12, 13, 2, 3, 6, 7, 10, 11, 14, 15));
    return _mm256_permute4x64_epi64(_mm256_shuffle_epi8(x, order), 0xd8);
}

// One field of each half as fp16. The bits of an fp8, moved right by one, are those of an fp16 that
// is 256 times smaller.
template <class Format>
__attribute__((target(HPCAI_AVX2))) HPCAI_TILE __m256i as_fp16(__m256i halves, int field) {
    if (Format::kBits == 16) return halves;
    const __m256i fields = field ? halves : _mm256_slli_epi16(halves, 8);
    return _mm256_and_si256(_mm256_srai_epi16(fields, 1), _mm256_set1_epi16(short(0xbf80)));
}

// decode_records for small floats, which the processor converts in half the instructions.
template <class Format, bool kAdds, class... Record>
__attribute__((target(HPCAI_AVX2))) void decode_by_f16c(float* out, float weight,
                                                        const Record*... records) {
    constexpr int W = kWords<Format>;
    constexpr float kUnit = Format::kBits == 8 ? 256 : 1;
    const float scales[] = {weight * float_of(records[0]) * kUnit...};
    for (int w = 0; w < W; w += 8) {
        if (w % kLineWords<Format> == 0) {
            if (!kAdds) prefetch_share<Format>(out, w);
            (__builtin_prefetch(records + w + kRecordsAhead * W), ...);
        }
        const __m256i halves[] = {halves_of(records + 1 + w)...};
        for (int field = 0; field < 16 / Format::kBits; ++field) {
            float* const at = out + field * W + w;
            __m256 low = kAdds ? _mm256_loadu_ps(at) : _mm256_set1_ps(-0.0f);
            __m256 high = kAdds ? _mm256_loadu_ps(at + kBlock / 2) : low;
            for (std::size_t t = 0; t < sizeof...(Record); ++t) {
                alignas(32) __m128i fields[2];
                _mm256_store_si256(reinterpret_cast<__m256i*>(fields),
                                   as_fp16<Format>(halves[t], field));
                asm(""
                    : "+m"(fields));  // from a register, a conversion would take two more shuffles
                low += scales[t] * _mm256_cvtph_ps(fields[0]);
                high += scales[t] * _mm256_cvtph_ps(fields[1]);
            }
            _mm256_storeu_ps(at, low);
            _mm256_storeu_ps(at + kBlock / 2, high);
        }
    }
}

// The rounding loop of encode_block for fp8, with the same bits. Packing the codes and the signs
// of four fields at once takes fewer instructions than the compiler's shifts.
template <bool kKeeps>
__attribute__((target(HPCAI_AVX2))) void round_to_fp8(const float* values, float scale,
                                                      const float* x, float* residual,
                                                      Word* words) {
    constexpr int W = kWords<E4m3>;
    // As in E4m3::round, but the anchor lies amid its binade, and so serves both signs. The low
    // half of the sum is the signed count of steps, whose borrow stays below bit 20.
    constexpr int kToAnchor = (E4m3::kDropped << 23) + 0x480000;
    // A binade times this is its anchor. The product is exact, so fusing it changes no bit.
    const __m256 to_anchor = _mm256_set1_ps(float_of(bits_of(1.0f) + kToAnchor));
    const __m256i smallest = _mm256_set1_epi32(E4m3::kSmallestNormal);
    const __m256i code_of_zero = _mm256_set1_epi16((E4m3::kSmallestNormal + kToAnchor) >> 20);
    const __m256i high_plus_16_low = _mm256_set1_epi32(1 << 16 | 16);
    const __m256i by_word = _mm256_broadcastsi128_si256(
        _mm_setr_epi8(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15));
    const float inverse = inverse_of(scale);
    for (int w = 0; w < W; w += 8) {
        if (w % kLineWords<E4m3> == 0) prefetch_for_encoding<E4m3, kKeeps>(x, residual, words, w);
        // The four fields go through each stage together, which hides the stages' latencies.
        __m256 scaled[4], binades[4], sums[4];
        __m256i sixteenths[4], codes[2], signs[2];
        for (int f = 0; f < 4; ++f) scaled[f] = _mm256_load_ps(values + f * W + w) * inverse;
        for (int f = 0; f < 4; ++f) {
            const __m256i exponent = __m256i(scaled[f]) & _mm256_set1_epi32(kInfinity);
            binades[f] = __m256(_mm256_max_epi32(exponent, smallest));
        }
        for (int f = 0; f < 4; ++f) sums[f] = _mm256_fmadd_ps(binades[f], to_anchor, scaled[f]);
        for (int f = 0; f < 4; ++f) {
            const int e = f * W + w;
            const __m256 level = _mm256_fnmadd_ps(binades[f], to_anchor, sums[f]);
            if (kKeeps) _mm256_storeu_ps(residual + e, _mm256_load_ps(values + e) - scale * level);
            sixteenths[f] = _mm256_madd_epi16(_mm256_abs_epi16(__m256i(sums[f])), high_plus_16_low);
        }
        for (int f = 0; f < 4; f += 2) {
            const __m256i both = _mm256_packs_epi32(sixteenths[f], sixteenths[f + 1]);
            codes[f / 2] = _mm256_sub_epi16(_mm256_srli_epi16(both, 4), code_of_zero);
            signs[f / 2] = _mm256_packs_epi32(__m256i(scaled[f]), __m256i(scaled[f + 1]));
        }
        const __m256i sign_bits = _mm256_packs_epi16(signs[0], signs[1]) & _mm256_set1_epi8(-128);
        const __m256i bytes = _mm256_packs_epi16(codes[0], codes[1]) | sign_bits;
        _mm256_storeu_si256(reinterpret_cast<__m256i*>(words + w),
                            _mm256_shuffle_epi8(bytes, by_word));
    }
}
#endif

// out = weight * the decoded records, added in their order; with kAdds, to what `out` holds.
// Several records in one call share a pass over `out`. A sum starts at -0, which unlike +0 changes
// no term, not even a negative zero.
template <class Format, bool kAdds, class... Record>
HPCAI_TILE void decode_records(float* __restrict out, float weight,
                               const Record* __restrict... records) {
    constexpr int W = kWords<Format>;
#if defined(HPCAI_AVX2)
    if constexpr (std::is_base_of_v<E4m3, Format> || std::is_same_v<Format, Half>)
        if (simd() != Simd::BASELINE) return decode_by_f16c<Format, kAdds>(out, weight, records...);
#endif
#pragma GCC unroll 1
    for (int line = 0; line < W; line += kLineWords<Format>) {
        if (!kAdds) prefetch_share<Format>(out, line);
        (__builtin_prefetch(records + line + kRecordsAhead * W), ...);
        HPCAI_INDEPENDENT_LOOP
#pragma GCC unroll 1
        for (int w = line; w < line + kLineWords<Format>; ++w) {
#pragma GCC unroll 32
            for (int field = 0; field < kBlock / W; ++field) {
                float sum = kAdds ? out[field * W + w] : -0.0f;
                ((sum += weight * wire::stored_scale<Format>(records[0]) *
                         field_value<Format>(records[1 + w], field)),
                 ...);
                out[field * W + w] = sum;
            }
        }
    }
}

// The scale of the 1-bit format. It adds in the order of a warp's sum, so that a GPU gets the same
// bits. The magnitudes are divided by 256, so that their sum cannot overflow.
HPCAI_TILE float mean_magnitude(const float* values, int n) {
    float part[32] = {};
    for (int j = 0; j < kBlock; j += 32)
        for (int k = 0; k < 32; ++k) part[k] += std::fabs(values[j + k]) * 0x1p-8f;
#pragma GCC unroll 5
    for (int half = 16; half; half /= 2)
        for (int k = 0; k < half; ++k) part[k] += part[k + half];
    return part[0] / (float(n) * 0x1p-8f);
}

// Encode 256 elements, of which those from n on are zeros.
template <class Format, bool kKeeps>
HPCAI_TILE void encode_block(const float* __restrict x, float* __restrict residual, int n,
                             Terms terms, Word* __restrict record, std::uint32_t random) {
    constexpr int W = kWords<Format>;
    alignas(64) float values[kBlock];
    std::int32_t top = 0;
    // Without terms, the loop that loads the values also finds their maximum, which saves a pass.
    if (!terms.count) {
#pragma GCC unroll 8
        for (int e = 0; e < kBlock; ++e) {
            values[e] = kKeeps ? x[e] + residual[e] : x[e];
            top = std::max(top, magnitude_bits(values[e]));
        }
    } else {
#pragma GCC unroll 8
        for (int e = 0; e < kBlock; ++e) values[e] = kKeeps ? x[e] + residual[e] : x[e];
        std::int64_t t = 0;
        if constexpr (std::is_same_v<Format, E4m3>)  // a round of radix 4 has three terms
            for (; t + 3 <= terms.count; t += 3)
                decode_records<Format, true>(values, 1.0f, terms[t], terms[t + 1], terms[t + 2]);
        for (; t < terms.count; ++t) {
            decode_records<Format, true>(values, 1.0f, terms[t]);
            asm volatile("" ::: "memory");  // else GCC joins two turns, and vectorizes neither
        }
        // The terms' padding need not decode to zero, as in the 1-bit format, and must not set the
        // scale.
        std::fill(values + n, values + kBlock, 0.0f);
#pragma GCC unroll 8
        for (int e = 0; e < kBlock; ++e) top = std::max(top, magnitude_bits(values[e]));
    }
    // An error here would leave the other ranks waiting, so the block decodes to NaN on all of
    // them. The residual stays as it is, or the NaN would spoil all later steps.
    if (__builtin_expect(std::uint32_t(top) >= kOverflow, 0)) {
        record[0] = kNan;
        std::memset(record + 1, 0, W * sizeof(Word));
        return;
    }
    const float statistic = Format::kBits > 1 ? float_of(top) : mean_magnitude(values, n);
    const float scale = wire::scale_of<Format>(statistic);
    record[0] = bits_of(scale);
#if defined(HPCAI_AVX2)
    if constexpr (std::is_same_v<Format, E4m3>)
        if (simd() == Simd::AVX2)
            return round_to_fp8<kKeeps>(values, scale, x, residual, record + 1);
#endif
    const float inverse = inverse_of(scale);
#pragma GCC unroll 1
    for (int line = 0; line < W; line += kLineWords<Format>) {
        prefetch_for_encoding<Format, kKeeps>(x, residual, record, line);
        HPCAI_INDEPENDENT_LOOP
#pragma GCC unroll 1
        for (int w = line; w < line + kLineWords<Format>; ++w) {
            std::uint32_t word = 0;
#pragma GCC unroll 32
            for (int field = 0; field < kBlock / W; ++field) {
                const int e = field * W + w;
                const Level level =
                    Format::round(values[e] * inverse, random_of(random, field * W));
                word |= level.code << (Format::kBits * field);
                if (kKeeps) residual[e] = values[e] - scale * level.value;
            }
            record[1 + w] = word;
            random = random_of(random, 1);
        }
    }
}

// A short last block goes through padded copies, so that all loops keep their constant length.
// Random numbers depend on the position alone, so neither threads nor messages change a bit.
template <class Format, bool kKeeps>
HPCAI_TILE void encode_piece(Piece piece, Terms terms, const float* x, float* residual,
                             unsigned char* out, std::uint32_t key) {
    constexpr int kRecordBytes = 4 + 4 * kWords<Format>;
    float padded[2][kBlock];
    terms.scratch += piece.first_block * kRecordBytes;
    out += piece.first_block * kRecordBytes;
    for (std::int64_t at = 0; at < piece.length; at += kBlock) {
        const int n = int(std::min<std::int64_t>(kBlock, piece.length - at));
        const float* const values = x + piece.offset + at;
        float* const errors = kKeeps ? residual + piece.position + at : nullptr;
        const bool is_short = n < kBlock;
        if (is_short) {
            std::memset(padded, 0, sizeof padded);
            std::copy_n(values, n, padded[0]);
            if (kKeeps) std::copy_n(errors, n, padded[1]);
        }
        encode_block<Format, kKeeps>(is_short ? padded[0] : values, is_short ? padded[1] : errors,
                                     n, terms, reinterpret_cast<Word*>(out),
                                     random_bits(key, std::uint32_t(piece.position + at)));
        if (kKeeps && is_short) std::copy_n(padded[1], n, errors);
        terms.scratch += kRecordBytes;
        out += kRecordBytes;
    }
}

// One term is a complete sum, and two are the records that two nodes have exchanged. A short last
// block is decoded into a copy, since a whole one would overwrite what follows the piece.
template <class Format>
HPCAI_TILE void decode_piece(Piece piece, Terms terms, float* x, float weight) {
    constexpr int kRecordBytes = 4 + 4 * kWords<Format>;
    float padded[kBlock];
    terms.scratch += piece.first_block * kRecordBytes;
    for (std::int64_t at = 0; at < piece.length; at += kBlock) {
        float* const values = x + piece.offset + at;
        float* const out = piece.length - at < kBlock ? padded : values;
        if (terms.count == 1)
            decode_records<Format, false>(out, weight, terms[0]);
        else
            decode_records<Format, false>(out, weight, terms[0], terms[1]);
        if (out == padded) std::copy_n(padded, piece.length - at, values);
        terms.scratch += kRecordBytes;
    }
}

// The weight multiplies the decoded values, and not the scale, since a GPU applies it in a pass of
// its own and must get the same bits.
template <class Format>
HPCAI_TILE void decode_weighted_blocks(const Word* record, float* __restrict x, std::size_t n,
                                       float weight, bool adds) {
    alignas(64) float values[kBlock];
    for (std::size_t at = 0; at < n; at += kBlock, record += 1 + kWords<Format>) {
        for (int w = 0; w < kWords<Format>; w += kLineWords<Format>)
            prefetch_share<Format>(x + at, w);
        std::fill_n(values, kBlock, -0.0f);
        decode_records<Format, true>(values, 1.0f, record);
        const std::size_t count = std::min<std::size_t>(kBlock, n - at);
        if (adds)
            for (std::size_t e = 0; e < count; ++e) x[at + e] += weight * values[e];
        else
            for (std::size_t e = 0; e < count; ++e) x[at + e] = weight * values[e];
    }
}

// Each format has its own instances, so that no inner loop tests the format or the residual.
struct Coder {
    // [without a residual, with one]
    void (*encode[2])(Piece, Terms, const float*, float*, unsigned char*, std::uint32_t);
    void (*decode)(Piece, Terms, float*, float);
    void (*decode_weighted)(const Word*, float*, std::size_t, float, bool);
    int record_words;
};

#define CODER(NAME, FORMAT)                                                             \
    {{vectorized<encode_piece<FORMAT, false>>, vectorized<encode_piece<FORMAT, true>>}, \
     vectorized<decode_piece<FORMAT>>,                                                  \
     vectorized<decode_weighted_blocks<FORMAT>>,                                        \
     1 + kWords<FORMAT>},
constexpr Coder kCoders[] = {HPCAI_WIRE_FORMATS(CODER)};

// The search for NaN before a step is encoded: the result is NaN if any element is.
HPCAI_TILE float absmax_loop(const float* x, std::size_t n) {
    // Several streams keep more requests to memory in flight than one.
    constexpr int kStreams = 8;
    const std::size_t part = n / kStreams;
    std::int32_t top = 0;
    for (std::size_t i = 0; i < part; ++i) {
        std::int32_t of_streams = 0;
        for (int s = 0; s < kStreams; ++s)
            of_streams = std::max(of_streams, magnitude_bits(x[s * part + i]));
        top = std::max(top, of_streams);
    }
    for (std::size_t i = kStreams * part; i < n; ++i) top = std::max(top, magnitude_bits(x[i]));
    return float_of(top);
}

// Call code(piece) for all pieces of a step. Threads share its blocks, so they may cut a piece.
template <class Code>
void each_piece(Table table, const Code& code) {
    const auto blocks_of = [](Piece piece) { return (piece.length + kBlock - 1) / kBlock; };
    std::int64_t blocks = 0;
    for (std::int64_t i = 0; i < table.piece_count(); ++i) blocks += blocks_of(table.piece(i));
    parallel_for(blocks, 4 * kBlock, [&](std::int64_t to_skip, std::int64_t to_code) {
        for (std::int64_t i = 0; to_code > 0; ++i) {
            const Piece piece = table.piece(i);
            const std::int64_t skipped = std::min(to_skip, blocks_of(piece));
            const std::int64_t coded = std::min(to_code, blocks_of(piece) - skipped);
            const std::int64_t at = skipped * kBlock;
            if (coded)
                code({piece.first_block + skipped, piece.offset + at, piece.position + at,
                      std::min(coded * kBlock, piece.length - at)});
            to_skip -= skipped;
            to_code -= coded;
        }
    });
}

}  // namespace

// Blocks are independent, so threads can share them in any way without changing a bit.
void encode_wire(int format, const std::int64_t* numbers, const unsigned char* scratch,
                 const float* x, float* residual, unsigned char* out, std::uint32_t key) {
    const Table table{numbers};
    const Terms terms{scratch, table.terms(), table.term_count()};
    const auto encode = kCoders[format].encode[residual != nullptr];
    each_piece(table, [&](Piece piece) { encode(piece, terms, x, residual, out, key); });
}

void decode_wire(int format, const std::int64_t* numbers, const unsigned char* scratch, float* x,
                 long divisor) {
    const Table table{numbers};
    const Terms terms{scratch, table.terms(), table.term_count()};
    // The mean's division is folded into each record's scale, and costs no pass.
    const float weight = 1.0f / float(divisor);
    each_piece(table, [&](Piece piece) { kCoders[format].decode(piece, terms, x, weight); });
}

void decode_weighted(int format, const unsigned char* records, float* x, std::size_t n,
                     float weight, bool adds) {
    const Coder& coder = kCoders[format];
    parallel_for(n, 4, [&](std::size_t at, std::size_t count) {
        const Word* first =
            reinterpret_cast<const Word*>(records) + at / kBlock * coder.record_words;
        coder.decode_weighted(first, x + at, count, weight, adds);
    });
}

// The parts' maxima go through the same loop, since std::max of floats could lose a NaN.
float absmax(const float* x, std::size_t n) {
    float of_parts[kMaxParts];
    const int parts = parts_for(n, 4);
    run_parts(parts, [&](int part) {
        const auto [first, end] = cut(n, kBlock, parts, part);
        of_parts[part] = vectorized<absmax_loop>(x + first, end - first);
    });
    return vectorized<absmax_loop>(of_parts, parts);
}

}  // namespace hpcai::cpu
