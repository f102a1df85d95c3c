// Products of f32 rows with the weights of a language model in bf16, int8 or int4, which need no
// calibration.
//
// Integer weights have a bf16 scale for each group of 32 inputs. Each group of a row becomes int8
// with a scale of its own, so the sum of a group is an exact integer; groups are summed in f32, in
// order. For bf16 weights the row is rounded to bf16. A row has the same bits in any batch.
//
// Packed (ops/reference/generation.py): panels of 32 columns, in blocks of 64 inputs. A block
// consists of lines with a word of 32 bits for each column. bf16: a word has 2 weights. Integers:
// the words of the first line have the 2 scales; the other words have 4 levels plus 128, or 8
// levels plus 8, of which the first 4 are the low halves of the bytes. Products read the matrix
// from front to back.
//
// Names: m rows and n columns of the result, k products in each sum.
#pragma once
#include <new>
#include <type_traits>
#if LAYERS_REGISTER > 4
#include <immintrin.h>
#endif

#include "lowbit_table.hpp"
#include "../layers/vector.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

constexpr std::size_t kColumns = 32;
constexpr std::size_t kGroup = 32;
constexpr std::size_t kBlock = 64;
constexpr std::size_t kLineBytes = 4 * kColumns;
constexpr std::size_t kCacheLine = 64;
constexpr std::size_t kRows = kRegister == 16 ? 4 : 2;  // of a tile, which is two registers wide
constexpr std::size_t kRowsPerPass = 128;               // rows that are kept rounded at a time
constexpr std::size_t kAhead = 3072;                    // bytes that a single tile prefetches ahead
// adding it rounds to even, and leaves the integer in the low bits
constexpr float kRoundingMagic = 0x1.8p23f;
constexpr float kSmallest = 0x1p-126f;  // the smallest normal f32

constexpr std::size_t block_bytes(int bits) {
    return kLineBytes * (bits == 16 ? 32 : 1 + 2 * bits);
}

INLINE U load_words(const std::uint8_t* from) {
    U v;
    std::memcpy(&v, from, sizeof v);
    return v;
}
INLINE U broadcast_word(const void* word) {
    std::uint32_t one;
    std::memcpy(&one, word, sizeof one);
    return one + U{};
}
INLINE R first_bf16(U pair) { return R(pair << 16); }
INLINE R second_bf16(U pair) { return R(pair & 0xffff0000u); }
INLINE R magnitude(R x) { return R(U(x) & 0x7fffffffu); }

// The instructions of each set. add_dot4: sums += the products of the 4 bytes of each word;
// `weights` are stored levels, `inputs` are signed. kOffset: the number that add_dot4 leaves added
// to each weight.
#if LAYERS_REGISTER == 16
INLINE R multiply_add(R a, R b, R c) { return _mm512_fmadd_ps(a, b, c); }
template <int BITS>
constexpr int kOffset = 1 << (BITS - 1);
// Assembly, since GCC copies the sums to another register around each use of the intrinsic.
template <int BITS>
INLINE void add_dot4(I& sums, U weights, U inputs) {
    asm("vpdpbusd %2, %1, %0" : "+v"(sums) : "v"(weights), "v"(inputs));
}
#elif LAYERS_REGISTER == 8
INLINE R multiply_add(R a, R b, R c) { return _mm256_fmadd_ps(a, b, c); }
template <int BITS>
constexpr int kOffset = BITS == 4 ? 8 : 0;
template <int BITS>
INLINE void add_dot4(I& sums, U weights, U inputs) {
    __m256i left = __m256i(weights);
    __m256i right = __m256i(inputs);
    // two products of 255 and 127 would saturate 16 bits; the inputs take the weights' signs
    // instead
    if constexpr (BITS == 8) {
        const __m256i levels = __m256i(weights ^ 0x80808080u);
        left = _mm256_abs_epi8(levels);
        right = _mm256_sign_epi8(right, levels);
    }
    sums += I(_mm256_madd_epi16(_mm256_maddubs_epi16(left, right), _mm256_set1_epi16(1)));
    asm("" : "+x"(sums));  // else GCC reorders the additions, and spills their terms
}
#else
INLINE R multiply_add(R a, R b, R c) { return a * b + c; }
template <int BITS>
constexpr int kOffset = 1 << (BITS - 1);
template <int BITS>
INLINE void add_dot4(I& sums, U weights, U inputs) {
    typedef std::int16_t Shorts __attribute__((vector_size(sizeof(U))));
    const Shorts even = Shorts(weights & 0x00ff00ffu) * (Shorts(inputs << 8 & 0xff00ff00u) >> 8);
    const Shorts odd = Shorts(weights >> 8 & 0x00ff00ffu) * (Shorts(inputs) >> 8);
    sums += (I(U(even) << 16) >> 16) + (I(even) >> 16) + (I(U(odd) << 16) >> 16) + (I(odd) >> 16);
}
#endif

#if LAYERS_REGISTER == 16 && !defined(__clang__) && __GNUC__ >= 11
#define HPCAI_BF16_PRODUCTS
#endif

// Round to bf16, to the nearest even, for one number or a register. NaN stays NaN.
template <class Bits>
INLINE Bits bf16_bits(Bits bits) {
    const Bits quiet_nan = bits | 0x400000u;
    const Bits rounded = bits + 0x7fffu + (bits >> 16 & 1);
    return ((bits & 0x7fffffffu) > 0x7f800000u ? quiet_nan : rounded) & 0xffff0000u;
}

// Packing.

// Candidates for the level of a group's largest weight. With 4 bits, the scale's sign makes that
// level negative, where -8 exists.
constexpr float kPeakLevels4[] = {-7.0f, -7.4f, -7.7f, -8.0f, -8.3f, -8.6f, -9.0f, -9.5f};

template <int BITS>
INLINE R level_of(R x, R inverse) {
    const R low = (BITS == 4 ? -8.0f : -127.0f) - R{};
    const R high = (BITS == 4 ? 7.0f : 127.0f) - R{};
    const R level = larger(x * inverse, low);
    return ((level < high ? level : high) + kRoundingMagic) - kRoundingMagic;
}
INLINE R inverse_of(R scale) { return magnitude(scale) >= kSmallest ? 1.0f / scale : R{}; }

// The scale of a group of each column that gives the smallest squared error; NaN if a weight is not
// finite.
template <int BITS>
INLINE R scale_of(const R* x) {
    R peak = {};
    R invalid = {};
    for (std::size_t i = 0; i < kGroup; ++i) {
        peak = magnitude(x[i]) > magnitude(peak) ? x[i] : peak;
        invalid += x[i] * 0.0f;
    }
    R best = R(bf16_bits(U(peak / (BITS == 4 ? kPeakLevels4[0] : 127.0f))));
    R min_error = __builtin_inff() - R{};
    if constexpr (BITS == 4)
        for (const float level : kPeakLevels4) {
            const R scale = R(bf16_bits(U(peak / level)));
            const R inverse = inverse_of(scale);
            R error = {};
            for (std::size_t i = 0; i < kGroup; ++i) {
                const R difference = x[i] - level_of<BITS>(x[i], inverse) * scale;
                error += difference * difference;
            }
            best = error < min_error ? scale : best;
            min_error = error < min_error ? error : min_error;
        }
    return invalid == 0.0f ? best : __builtin_nanf("") - R{};
}

// Pack a block of as many columns as a register has.
template <int BITS>
void pack_block(std::uint8_t* out, const R* x) {
    U lines[block_bytes(BITS) / kLineBytes] = {};
    if constexpr (BITS == 16)
        for (std::size_t i = 0; i < kBlock; i += 2)
            lines[i / 2] = bf16_bits(U(x[i])) >> 16 | bf16_bits(U(x[i + 1]));
    else
        for (std::size_t first = 0; first < kBlock; first += kGroup) {
            const R scale = scale_of<BITS>(x + first);
            const R inverse = inverse_of(scale);
            lines[0] |= first ? U(scale) : U(scale) >> 16;
            for (std::size_t i = first; i < first + kGroup; ++i) {
                const U level = U(__builtin_convertvector(level_of<BITS>(x[i], inverse), I) +
                                  (1 << (BITS - 1)));
                lines[1 + i * BITS / 32] |= level << unsigned(i % 4 * 8 + (BITS == 4 ? i & 4 : 0));
            }
        }
    for (const U& line : lines) {
        std::memcpy(out, &line, sizeof line);
        out += kLineBytes;
    }
}

void pack(std::uint8_t* packed, const float* weight, std::ptrdiff_t row, std::ptrdiff_t column,
          std::size_t n, std::size_t k, int bits) {
    const auto pack_one = bits == 16 ? pack_block<16> : bits == 8 ? pack_block<8> : pack_block<4>;
    for (std::size_t panel = 0; panel < n; panel += kColumns)
        for (std::size_t done = 0; done < k; done += kBlock, packed += block_bytes(bits))
            for (std::size_t first = panel; first < panel + kColumns; first += kRegister) {
                R x[kBlock] = {};
                for (std::size_t j = first; j < first + kRegister && j < n; ++j)
                    for (std::size_t i = done; i < done + kBlock && i < k; ++i)
                        x[i - done][j - first] =
                            weight[std::ptrdiff_t(i) * row + std::ptrdiff_t(j) * column];
                pack_one(packed + 4 * (first - panel), x);
            }
}

// Products. A format has Inputs, a group of a row as `round` writes it, and `add`, which adds the
// products of a block's group.

template <int BITS>
struct Integers {
    static constexpr int kBits = BITS;
    struct Inputs {
        std::int8_t levels[kGroup];
        float scale;
        std::int32_t start;  // of the sum: cancels the offset of the weights
    };

    static INLINE void round(Inputs& out, const float* x) {
        std::uint32_t bits[kGroup];
        std::uint32_t absmax_bits = 0;
        std::memcpy(bits, x, sizeof bits);
#pragma GCC unroll 1  // unrolled loops are not vectorized
        for (std::size_t i = 0; i < kGroup; ++i)
            absmax_bits = larger(bits[i] & 0x7fffffffu, absmax_bits);
        float absmax, rounded[kGroup];
        std::memcpy(&absmax, &absmax_bits, sizeof absmax);
        const float scale =
            absmax_bits < 0x7f800000u ? larger(absmax / 127, kSmallest) : __builtin_nanf("");
        const float inverse = 1 / scale;
        for (std::size_t i = 0; i < kGroup; i += kRegister)
            store(rounded + i, load<R>(x + i) * inverse + kRoundingMagic);
        std::memcpy(bits, rounded, sizeof bits);
        std::int32_t sum = 0;
#pragma GCC unroll 1
        for (std::size_t i = 0; i < kGroup; ++i) {
            out.levels[i] = std::int8_t(bits[i]);
            sum += out.levels[i];
        }
        out.scale = scale;
        out.start = -kOffset<BITS> * sum;
    }

    template <std::size_t ROWS>
    static INLINE void add(R (&totals)[ROWS][2], const Inputs* left, const std::uint8_t* block,
                           std::size_t group) {
        I sums[ROWS][2];
        for (std::size_t r = 0; r < ROWS; ++r) sums[r][0] = sums[r][1] = left[r].start + I{};
        const std::uint8_t* line = block + (1 + group * BITS) * kLineBytes;
#pragma GCC unroll 8
        for (std::size_t i = 0; i < kGroup; i += 4) {
            U right[2];
            for (std::size_t c = 0; c < 2; ++c) {
                right[c] = load_words(line + i * BITS / 32 * kLineBytes + c * sizeof(U));
                if constexpr (BITS == 4) right[c] = right[c] >> unsigned(i & 4) & 0x0f0f0f0fu;
            }
#pragma GCC unroll 8
            for (std::size_t r = 0; r < ROWS; ++r) {
                const U inputs = broadcast_word(left[r].levels + i);
                add_dot4<BITS>(sums[r][0], right[0], inputs);
                add_dot4<BITS>(sums[r][1], right[1], inputs);
            }
        }
#pragma GCC unroll 2
        for (std::size_t c = 0; c < 2; ++c) {
            const U both = load_words(block + c * sizeof(U));
            const R scales = group ? second_bf16(both) : first_bf16(both);
#pragma GCC unroll 8
            for (std::size_t r = 0; r < ROWS; ++r)
                totals[r][c] = multiply_add(__builtin_convertvector(sums[r][c], R),
                                            scales * left[r].scale, totals[r][c]);
        }
    }
};

// bf16 weights, widened to f32.
struct Widened {
    static constexpr int kBits = 16;
    struct Inputs {
        std::uint32_t bits[kGroup];
    };

    static INLINE void round(Inputs& out, const float* x) {
        std::memcpy(out.bits, x, sizeof out.bits);
        for (std::uint32_t& bits : out.bits) bits = bf16_bits(bits);
    }

    template <std::size_t ROWS>
    static INLINE void add(R (&totals)[ROWS][2], const Inputs* left, const std::uint8_t* block,
                           std::size_t group) {
        for (std::size_t i = 0; i < kGroup; i += 2)
            for (std::size_t c = 0; c < 2; ++c) {
                const U pair =
                    load_words(block + (group * kGroup + i) / 2 * kLineBytes + c * sizeof(U));
                for (std::size_t r = 0; r < ROWS; ++r) {
                    totals[r][c] = multiply_add(R(broadcast_word(left[r].bits + i + 1)),
                                                second_bf16(pair), totals[r][c]);
                    totals[r][c] = multiply_add(R(broadcast_word(left[r].bits + i)),
                                                first_bf16(pair), totals[r][c]);
                }
            }
    }
};

#if defined(HPCAI_BF16_PRODUCTS)
// bf16 weights on processors with AVX-512 BF16, which multiply two pairs in one instruction.
struct Pairs {
    static constexpr int kBits = 16;
    struct Inputs {
        std::uint16_t halves[kGroup];
    };

    static INLINE void round(Inputs& out, const float* x) {
        std::uint32_t bits[kGroup];
        std::memcpy(bits, x, sizeof bits);
#pragma GCC unroll 1
        for (std::size_t i = 0; i < kGroup; ++i)
            out.halves[i] = std::uint16_t(bf16_bits(bits[i]) >> 16);
    }

    template <std::size_t ROWS>
    static INLINE void add(R (&totals)[ROWS][2], const Inputs* left, const std::uint8_t* block,
                           std::size_t group) {
#pragma GCC unroll 16
        for (std::size_t i = 0; i < kGroup; i += 2) {
            const std::uint8_t* line = block + (group * kGroup + i) / 2 * kLineBytes;
            const U right[2] = {load_words(line), load_words(line + sizeof(U))};
#pragma GCC unroll 8
            for (std::size_t r = 0; r < ROWS; ++r) {
                const U inputs = broadcast_word(left[r].halves + i);
                asm("vdpbf16ps %2, %1, %0" : "+v"(totals[r][0]) : "v"(right[0]), "v"(inputs));
                asm("vdpbf16ps %2, %1, %0" : "+v"(totals[r][1]) : "v"(right[1]), "v"(inputs));
            }
        }
    }
};
#endif

// Prefetches consecutive cache lines, `lines` at a time. An address may lie beyond the matrix,
// where the next matrix begins.
struct Prefetcher {
    std::uintptr_t at;
    std::size_t lines;
    INLINE void prefetch() {
        for (std::size_t i = 0; i < lines; ++i, at += kCacheLine)
            __builtin_prefetch(reinterpret_cast<const void*>(at), 0, 3);
    }
};

struct Tile {
    float* out;
    const std::uint8_t* weights;
    const float* bias;
    std::size_t n, columns, blocks;  // columns: those of the tile that exist
};

// left: for each group, the inputs of kRows rows.
template <class Format, std::size_t ROWS = kRows>
void tile_into(const Tile& tile, const typename Format::Inputs* left, std::size_t rows,
               Prefetcher& shared) {
    if constexpr (ROWS > 1)
        if (rows < ROWS) return tile_into<Format, ROWS - 1>(tile, left, rows, shared);
    R totals[ROWS][2] = {};
    Prefetcher ahead = shared;
    const std::uint8_t* block = tile.weights;
    for (std::size_t b = 0; b < tile.blocks;
         ++b, block += block_bytes(Format::kBits), left += 2 * kRows) {
        ahead.prefetch();
        Format::add(totals, left, block, 0);
        ahead.prefetch();
        Format::add(totals, left + kRows, block, 1);
    }
    shared = ahead;
#pragma GCC unroll 8
    for (std::size_t r = 0; r < ROWS; ++r) {
        float* out = tile.out + r * tile.n;
        float part[2 * kRegister];
        float* to = tile.columns == 2 * kRegister ? out : part;
        store(to, totals[r][0]);
        store(to + kRegister, totals[r][1]);
        if (to == part) std::memcpy(out, part, tile.columns * sizeof(float));
    }
    if (tile.bias)
        for (std::size_t r = 0; r < ROWS; ++r)
            for (std::size_t j = 0; j < tile.columns; ++j) tile.out[r * tile.n + j] += tile.bias[j];
}

// The rounded rows of a thread. No std::vector: its code would be shared with files for older
// processors.
struct Rounded {
    void* memory = nullptr;
    std::size_t bytes = 0;
    ~Rounded() { ::operator delete(memory); }
    void* of(std::size_t needed) {
        if (bytes < needed) {
            ::operator delete(std::exchange(memory, nullptr));
            bytes = 0;
            memory = ::operator new(needed);
            bytes = needed;
        }
        return memory;
    }
};

INLINE std::size_t smaller(std::size_t a, std::size_t b) { return a < b ? a : b; }

template <class Format>
void round_rows(typename Format::Inputs* left, const float* x, std::size_t rows, std::size_t k,
                std::size_t groups) {
    for (std::size_t r = 0; r < rows; ++r, x += k) {
        typename Format::Inputs* out = left + r / kRows * kRows * groups + r % kRows;
        std::size_t g = 0;
        for (; g < k / kGroup; ++g) Format::round(out[g * kRows], x + g * kGroup);
        for (; g < groups; ++g) {
            float padded[kGroup] = {};
            if (g * kGroup < k)
                std::memcpy(padded, x + g * kGroup, (k - g * kGroup) * sizeof(float));
            Format::round(out[g * kRows], padded);
        }
    }
}

template <class Format>
void product_of(float* out, const float* x, const std::uint8_t* packed, const float* bias,
                std::size_t m, std::size_t n, std::size_t k) {
    using Inputs = typename Format::Inputs;
    constexpr std::size_t kWide = 2 * kRegister;
    constexpr std::size_t kBytes = block_bytes(Format::kBits);
    static thread_local Rounded memory;
    const std::size_t blocks = (k + kBlock - 1) / kBlock;
    const std::size_t groups = 2 * blocks;
    const std::size_t panel_bytes = blocks * kBytes;
    Inputs* left = static_cast<Inputs*>(
        memory.of(round_up(smaller(m, kRowsPerPass), kRows) * groups * sizeof(Inputs)));
    for (std::size_t i = 0; i < m; i += kRowsPerPass) {
        const std::size_t rows = smaller(m - i, kRowsPerPass);
        const std::size_t tiles = (rows + kRows - 1) / kRows * (kColumns / kWide);
        const std::size_t lines = (kBytes / kCacheLine / 2 + tiles - 1) / tiles;
        round_rows<Format>(left, x + i * k, rows, k, groups);
        for (std::size_t first = 0; first < n; first += kColumns) {
            // The tiles of a panel share the prefetching of the next panel, so that the memory is
            // busy all the time.
            const std::uint8_t* panel = packed + first / kColumns * panel_bytes;
            Prefetcher ahead{
                reinterpret_cast<std::uintptr_t>(panel) + (tiles == 1 ? kAhead : panel_bytes),
                lines};
            for (std::size_t j = first; j < first + kColumns && j < n; j += kWide)
                for (std::size_t r = 0; r < rows; r += kRows) {
                    const float* tile_bias = bias ? bias + j : nullptr;
                    const Tile tile{out + (i + r) * n + j,
                                    panel + 4 * (j - first),
                                    tile_bias,
                                    n,
                                    smaller(kWide, n - j),
                                    blocks};
                    tile_into<Format>(tile, left + r * groups, rows - r, ahead);
                }
        }
    }
}

void product(float* out, const float* x, const std::uint8_t* packed, const float* bias,
             std::size_t m, std::size_t n, std::size_t k, int bits) {
    auto kernel = bits == 4   ? product_of<Integers<4>>
                  : bits == 8 ? product_of<Integers<8>>
                              : product_of<Widened>;
#if defined(HPCAI_BF16_PRODUCTS)
    if (bits == 16 && __builtin_cpu_supports("avx512bf16")) kernel = product_of<Pairs>;
#endif
    kernel(out, x, packed, bias, m, n, k);
}

}  // namespace

extern const LowBit kTable;
const LowBit kTable = {pack, product};

}  // namespace hpcai::cpu::LAYERS
