// A tile of a matrix product, whose sums stay in registers. Its factors should be in the L2 cache;
// meanwhile the tile prefetches those of later tiles, since hardware prefetching stops at the ends
// of short rows.
//
// Names: m rows and n columns of the result, k products in each sum.
#pragma once
#include <new>
#include <type_traits>

#include "layers_table.hpp"
#include "vector.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

constexpr int kTileRows = 6;
constexpr int kTileRegisters = kRegister == 16 ? 4 : 2;
constexpr Offset kTileColumns = kTileRegisters * kRegister;
constexpr std::size_t kLine = 64;  // bytes

template <class T>
INLINE T smaller(T a, T b) {
    return a < b ? a : b;
}

// Memory that a thread keeps from call to call.
template <class T>
class KeptMemory {
public:
    ~KeptMemory() { release(); }
    T* of(Offset count) {
        if (count > size_) {
            release();
            at_ = static_cast<T*>(::operator new(count * sizeof(T), std::align_val_t(kLine)));
            size_ = count;
        }
        return at_;
    }

private:
    void release() {
        ::operator delete(at_, std::align_val_t(kLine));
        at_ = nullptr;
        size_ = 0;
    }
    T* at_ = nullptr;
    Offset size_ = 0;
};

// Memory to prefetch: `runs` runs of `bytes` bytes, at a distance of `stride` bytes.
struct Prefetcher2d {
    std::uintptr_t at = 0;
    std::uintptr_t end = 0;
    Offset bytes = 0;
    Offset runs = 0;
    Offset stride = 0;
    Prefetcher2d() = default;
    // The first m rows and n columns of x.
    Prefetcher2d(Matrix x, Offset m, Offset n) {
        const bool by_row = x.column == 1;
        if (m <= 0 || n <= 0 || !(by_row || x.row == 1)) return;
        at = reinterpret_cast<std::uintptr_t>(x.at);
        bytes = (by_row ? n : m) * sizeof(float) + at % kLine;
        runs = by_row ? m : n;
        stride = (by_row ? x.row : x.column) * sizeof(float);
        at -= at % kLine;
        end = at + bytes;
    }
    INLINE void prefetch() {
        if (!runs) return;
        __builtin_prefetch(reinterpret_cast<const void*>(at), 0, 2);
        at += kLine;
        if (at < end) return;
        end += stride;
        at = end - bytes;
        --runs;
    }
};

struct PrefetcherPair {
    Prefetcher2d first, second;
    INLINE void prefetch() {
        first.prefetch();
        second.prefetch();
    }
};

// The factors of a tile. The rows of b are contiguous. start: the first value of each row's sums.
struct Factors {
    Matrix a;
    const float* b;
    Offset ldb, k;
    const float* start;
};

alignas(kLine) constexpr float kZeros[kTileColumns] = {};

// c = start + a b, or c + (start + a b) if `add`. Each sum adds its products in their order,
// whatever the tile's shape.
template <int ROWS, int REGISTERS, class Next>
void tile_into(float* c, Offset ldc, const Factors& factors, bool add, Next& next) {
    // With AVX-512 a tile reads its panel from the L2 cache faster than the processor prefetches it.
    // Packed weights wait for memory instead.
    constexpr bool kWaitsForCache = kRegister == 16 && std::is_same_v<Next, PrefetcherPair>;
    // products of each sum between two prefetches: about 100 cycles
    constexpr Offset kTermsPerPrefetch = kWaitsForCache ? 8 : (kRegister == 16 ? 4 : 16);
    const Offset row = factors.a.row;
    const Offset step = factors.a.column;
    const Offset ldb = factors.ldb;
    const float* a = factors.a.at;
    const float* lower = ROWS > 3 ? a + 3 * row : a;
    const float* b = factors.b;
    R sum[ROWS][REGISTERS];
#pragma GCC unroll 8
    for (int r = 0; r < ROWS; ++r)
#pragma GCC unroll 4
        for (int j = 0; j < REGISTERS; ++j) {
            sum[r][j] = load<R>(factors.start + j * kRegister);
            __builtin_prefetch(c + r * ldc + j * kRegister, 1);
        }
    const auto add_products = [&]() INLINED {
        R right[REGISTERS];
        for (int j = 0; j < REGISTERS; ++j) right[j] = load<R>(b + j * kRegister);
#pragma GCC unroll 8
        for (int r = 0; r < ROWS; ++r) {
            // GCC 12's UBSan miscompiles an index after a conditional
            const float* half = r < 3 ? a : lower;
            const R left = in_register(half[r % 3 * row]);
            for (int j = 0; j < REGISTERS; ++j) sum[r][j] += left * right[j];
        }
        if constexpr (kWaitsForCache) {
            for (int j = 0; j < REGISTERS; ++j)
                __builtin_prefetch(b + 6 * kTileColumns + j * kRegister);
            __builtin_prefetch(lower + 8 * step);
        }
        a += step;
        lower += step;
        b += ldb;
        // else the compiler keeps a pointer for each row, on the stack
        asm("" : "+r"(a), "+r"(lower), "+r"(b));
    };
    Offset k = factors.k;
    for (; k >= kTermsPerPrefetch; k -= kTermsPerPrefetch) {
        next.prefetch();
#pragma GCC unroll 1
        for (Offset i = 0; i < kTermsPerPrefetch; ++i) add_products();
    }
    for (; k > 0; --k) add_products();
    if (add) {
#pragma GCC unroll 8
        for (int r = 0; r < ROWS; ++r)
#pragma GCC unroll 4
            for (int j = 0; j < REGISTERS; ++j)
                sum[r][j] = load<R>(c + r * ldc + j * kRegister) + sum[r][j];
    }
#pragma GCC unroll 8
    for (int r = 0; r < ROWS; ++r)
#pragma GCC unroll 4
        for (int j = 0; j < REGISTERS; ++j) store(c + r * ldc + j * kRegister, sum[r][j]);
}

template <class Next, int... TILES>
INLINE auto tile_of(Offset rows, Offset registers, std::integer_sequence<int, TILES...>) {
    using Tile = void (*)(float*, Offset, const Factors&, bool, Next&);
    static constexpr Tile kTiles[] = {
        tile_into<TILES / kTileRegisters + 1, TILES % kTileRegisters + 1, Next>...};
    return kTiles[(rows - 1) * kTileRegisters + registers - 1];
}

// The same for up to kTileRows rows and kTileColumns columns. b and start are read up to the end of
// a register.
template <class Next>
INLINE void tile_into(float* c, Offset ldc, const Factors& factors, Offset m, Offset n, bool add,
                      Next& next) {
    const auto tile = tile_of<Next>(m, (n + kRegister - 1) / kRegister,
                                    std::make_integer_sequence<int, kTileRows * kTileRegisters>());
    if (n % kRegister == 0) return tile(c, ldc, factors, add, next);
    float edge[kTileRows * kTileColumns];
    tile(edge, kTileColumns, factors, false, next);
    for (Offset r = 0; r < m; ++r)
        for (Offset j = 0; j < n; ++j)
            c[r * ldc + j] =
                add ? c[r * ldc + j] + edge[r * kTileColumns + j] : edge[r * kTileColumns + j];
}

// The rows of the next tile, if `m` are left: four and four rather than six and two, whose sums
// would wait for each other.
INLINE Offset tile_rows(Offset m) {
    return m > kTileRows && m < kTileRows + 3 ? 4 : smaller<Offset>(m, kTileRows);
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
