// The kernels of a compressed mean. One launch works on all arrays of a stage, where they lie, in
// f32 or 16 bits. hpcai/comm/gpu/wire_tables.py makes the tables, and explains their words.
//
//   stage_in(table, long count, arrays, memory, unsigned factor, float* verdict)
//       copies `count` blocks, times the factor, to the places in `memory` that their pieces name.
//       A value that must not be compressed sets the verdict, unless that is null.
//   encode_stage_FORMAT(table, long first, long count, operands, arrays, bases, memory,
//                       unsigned factor, const float* verdict, unsigned char* out, unsigned key)
//       out = these records of the sources' sum + the residual + the terms
//   decode_stage_FORMAT(table, long first, long count, operands, arrays, bases, memory,
//                       long divisor)
//       the arrays = the terms of these records / divisor
//
// arrays: the values of the call's arrays (kernels/cpu/gpu/replay.hpp). memory: the call's own.
// bases: each rank's `memory`; null if no operand names another rank. factor: the bits of an f32.
#include "wire_warp.hpp"

namespace hpcai::wire {

constexpr float kMaxCoded = 1e30f;  // MAX_CODED of hpcai/reduce/buckets/bucket.py

// As in wire_tables.py.
enum ElementType : long { F32, BF16, F16 };
constexpr long kNone = -1;     // no place, or no residual
constexpr long kOwnRank = -1;  // in an operand
constexpr long kNoBlock = 0xffffffff;

struct StagePiece {
    long first_block, array, offset, length, stored, type, residual, position, staged, staged_type;
};
struct Source {
    long rank, is_staged, offset;
};
struct Term {
    long rank, offset, first, stop;
};
struct ArrayValues {
    std::uint8_t* address;
    std::uint8_t* const* bases;
    long offset;
};

HPCAI_TILE long itemsize(long type) { return type == F32 ? 4 : 2; }

// Two counts, the pieces, and the order: of each stretch, its first record << 32 | its first block.
struct StageTable {
    const long* numbers;

    HPCAI_TILE const StagePiece* pieces() const {
        return reinterpret_cast<const StagePiece*>(numbers + 2);
    }
    // kNoBlock or more for a record that only pads a message.
    HPCAI_TILE long block_of(long record) const {
        const long* const order = reinterpret_cast<const long*>(pieces() + numbers[0]);
        const long row =
            order[find_row(numbers[1], record, [=](long i) { return order[i] >> 32; })];
        return (row & kNoBlock) + record - (row >> 32);
    }
    // The rest of a piece from this block on.
    HPCAI_TILE StagePiece from_block(long block) const {
        const StagePiece* const rows = pieces();
        StagePiece p =
            rows[find_row(numbers[0], block, [=](long i) { return rows[i].first_block; })];
        const long skipped = (block - p.first_block) * kTileElements;
        p.offset += skipped;
        p.position += skipped;
        p.length -= skipped;
        p.stored -= skipped;
        if (p.staged != kNone) p.staged += skipped * itemsize(p.staged_type);
        return p;
    }
};

// Two counts, the sources, and the terms.
struct Operands {
    const long* numbers;
    const ArrayValues* arrays;
    std::uint8_t* const* bases;
    std::uint8_t* memory;

    HPCAI_TILE long source_count() const { return numbers[0]; }
    HPCAI_TILE const Source* sources() const {
        return reinterpret_cast<const Source*>(numbers + 2);
    }
    HPCAI_TILE std::uint8_t* memory_of(long rank) const {
        return rank == kOwnRank ? memory : global(bases[rank]);
    }
    // In the CPU's order, for the same bits.
    template <class Format>
    HPCAI_TILE void add_terms(float* values, long record, long length, float weight) const {
        const Term* const terms = reinterpret_cast<const Term*>(sources() + source_count());
        for (const Term* term = terms; term < terms + numbers[1]; ++term) {
            if (record < term->first || record >= term->stop) continue;
            const long at = term->offset + (record - term->first) * kRecordBytes<Format>;
            add_record<Format>(values, memory_of(term->rank) + at, length, weight);
        }
    }
};

HPCAI_TILE std::uint8_t* in_array(const ArrayValues* arrays, const StagePiece& piece, long rank) {
    const ArrayValues& x = arrays[piece.array];
    std::uint8_t* const start = rank == kOwnRank ? x.address : x.bases[rank] + x.offset;
    return global(start) + piece.offset * itemsize(piece.type);
}

template <class T>
HPCAI_TILE void read_as(float* values, const std::uint8_t* address, long count) {
    const T* const x = reinterpret_cast<const T*>(address);
    for (int j = 0; j < kPerLane; ++j)
        values[j] = element_of(j) < count ? to_f32(x[element_of(j)]) : 0.0f;
}

// Elements from `count` on are zeros. All lanes take the same branch.
HPCAI_TILE void read(float* values, const std::uint8_t* address, long type, long count) {
    if (type == F32) read_as<float>(values, address, count);
    if (type == BF16) read_as<bf16>(values, address, count);
    if (type == F16) read_as<fp16>(values, address, count);
}

template <class T>
HPCAI_TILE void write_as(std::uint8_t* address, const float* values, long count) {
    T* const x = reinterpret_cast<T*>(address);
    for (int j = 0; j < kPerLane; ++j)
        if (element_of(j) < count) x[element_of(j)] = from_f32<T>(values[j]);
}

HPCAI_TILE void write(std::uint8_t* address, long type, const float* values, long count) {
    if (type == F32) write_as<float>(address, values, count);
    if (type == BF16) write_as<bf16>(address, values, count);
    if (type == F16) write_as<fp16>(address, values, count);
}

// A factor of 0 also clears NaN: that rank has no samples.
HPCAI_TILE void scale(float* values, float factor) {
    for (int j = 0; j < kPerLane; ++j) values[j] = factor == 0.0f ? 0.0f : factor * values[j];
}

HPCAI_TILE void stage_block(const StagePiece& piece, const ArrayValues* arrays,
                            std::uint8_t* memory, float factor, float* verdict) {
    float values[kPerLane];
    read(values, in_array(arrays, piece, kOwnRank), piece.type, piece.stored);
    bool can_compress = true;
    for (int j = 0; j < kPerLane; ++j) can_compress &= std::fabs(values[j]) < kMaxCoded;
    // All that write it write the same value, so they need no atomic operation.
    if (verdict && !can_compress && factor != 0.0f) *verdict = 1.0f;
    if (piece.staged == kNone) return;
    scale(values, factor);
    write(memory + piece.staged, piece.staged_type, values, piece.stored);
}

template <class Format>
HPCAI_TILE void encode_record(const StagePiece& piece, long record, const Operands& operands,
                              float factor, bool keeps_error, std::uint8_t* out,
                              std::uint32_t key) {
    // The node's sum, in the order of its ranks. A staged source has its rank's factor already.
    float sum[kPerLane], values[kPerLane];
    begin_sum(sum);
    for (long i = 0; i < operands.source_count(); ++i) {
        const Source source = operands.sources()[i];
        if (source.is_staged) {
            std::uint8_t* const staged = operands.memory_of(source.rank) + piece.staged;
            read(values, staged + source.offset, piece.staged_type, piece.stored);
        } else {
            read(values, in_array(operands.arrays, piece, source.rank), piece.type, piece.stored);
            scale(values, factor);
        }
        for (int j = 0; j < kPerLane; ++j) sum[j] += values[j];
    }
    std::uint8_t* const residuals = keeps_error ? operands.arrays[piece.residual].address : nullptr;
    float* const residual =
        residuals ? reinterpret_cast<float*>(global(residuals)) + piece.position : nullptr;
    add_residual(sum, residual, piece.length);
    operands.add_terms<Format>(sum, record, piece.length, 1.0f);
    write_record<Format>(out, sum, piece.length, residual,
                         random_bits(key, std::uint32_t(piece.position)));
}

template <class Format>
HPCAI_TILE void decode_record(const StagePiece& piece, long record, const Operands& operands,
                              float divisor) {
    float values[kPerLane];
    if (piece.residual == kNone) {  // an exact array, whose sum lies where it was staged
        read(values, operands.memory + piece.staged, F32, piece.stored);
        for (int j = 0; j < kPerLane; ++j) values[j] /= divisor;
    } else {
        begin_sum(values);
        operands.add_terms<Format>(values, record, piece.length, 1.0f / divisor);
    }
    write(in_array(operands.arrays, piece, kOwnRank), piece.type, values, piece.stored);
}

// work(piece, record) for these records, a warp each.
template <class Work>
HPCAI_TILE void each_record(StageTable table, long first, long count, Work work) {
    each_tile(count * kTileElements, [&](long tile, int) {
        const long record = first + tile / kTileElements;
        const long block = table.block_of(record);
        if (block < kNoBlock) work(table.from_block(block), record);
    });
}

}  // namespace hpcai::wire

using namespace hpcai;
using namespace hpcai::wire;

extern "C" __global__ void stage_in(const long* table, long count, const ArrayValues* arrays,
                                    std::uint8_t* memory, unsigned factor, float* verdict) {
    each_tile(count * kTileElements, [&](long tile, int) {
        const StagePiece piece = StageTable{table}.from_block(tile / kTileElements);
        stage_block(piece, arrays, memory, float_of(factor), verdict);
    });
}

#define KERNELS(NAME, FORMAT)                                                                      \
    extern "C" __global__ void encode_stage_##NAME(                                                \
        const long* table, long first, long count, const long* numbers, const ArrayValues* arrays, \
        std::uint8_t* const* bases, std::uint8_t* memory, unsigned factor, const float* verdict,   \
        std::uint8_t* out, unsigned key) {                                                         \
        const bool keeps_error = !verdict || *verdict == 0.0f;                                     \
        each_record({table}, first, count, [&](const StagePiece& piece, long record) {             \
            encode_record<FORMAT>(piece, record, {numbers, arrays, bases, memory},                 \
                                  float_of(factor), keeps_error,                                   \
                                  out + (record - first) * kRecordBytes<FORMAT>, key);             \
        });                                                                                        \
    }                                                                                              \
    extern "C" __global__ void decode_stage_##NAME(                                                \
        const long* table, long first, long count, const long* numbers, const ArrayValues* arrays, \
        std::uint8_t* const* bases, std::uint8_t* memory, long divisor) {                          \
        each_record({table}, first, count, [&](const StagePiece& piece, long record) {             \
            decode_record<FORMAT>(piece, record, {numbers, arrays, bases, memory},                 \
                                  float(divisor));                                                 \
        });                                                                                        \
    }
HPCAI_WIRE_FORMATS(KERNELS)
