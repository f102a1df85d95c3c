// Causal self-attention without the matrix of probabilities; hpcai/ops/attention.py says what the
// arrays are.
//
// A group of lanes holds one query (or, for the gradients of keys and values, one key), 16 elements
// of the head a lane. It goes through tiles of keys (or queries) in shared memory, some at a time,
// with a running maximum and sum. Source: Dao et al., arXiv:2205.14135. Lane p of a group holds
// elements 4 (p + lanes i) on, so that the group reads neighboring 16 bytes. A block skips the
// tiles that none of its rows sees, so a window or short sequences save their share of the time.
//
// Arithmetic, tiles, `norms` and `delta` are f32. The type of the other arrays is an argument, not
// a template's parameter: only the code outside the inner loops depends on it, and so a third as
// many kernels have to be compiled.
//
// WIDTH is 32, 64, 128 or 256, and not less than a head's width. Blocks are of max(128, WIDTH)
// threads.
//
//   attention_WIDTH(y, norms, x, SHAPE)
//   attention_queries_WIDTH(dx, delta, dy, y, norms, x, SHAPE)
//       the gradients of queries. delta: (sequences, heads, context), the dot products of dy and y
//   attention_keys_WIDTH(dx, dy, delta, norms, x, SHAPE)
//       afterwards, those of keys and values
//
// SHAPE stands for the fields of `Shape`, in their order.
#include "hpcai/exponential.hpp"
#include "pieces.hpp"

namespace hpcai {

constexpr int kPerThread = 16;
constexpr int kPiece = 4;
constexpr int kKeysPerStep = 8;
constexpr float kMinScore = -3.0e38f;
// of a multiprocessor, at least: each has 168 registers then, and with 128 some would spill
constexpr int kResidentThreads = 384;

enum Stored { kFloat, kBfloat, kHalf };

HPCAI_TILE int min_of(int a, int b) { return a < b ? a : b; }
HPCAI_TILE int max_of(int a, int b) { return a > b ? a : b; }
HPCAI_TILE float exponential_of(float x) { return exponential<std::uint32_t>(x); }

struct Shape {
    // (rows, 2): the positions at which each row's packed sequence starts and stops; may be null
    const int* spans;
    int sequences, context, kv_heads, group, width;
    // in a row of x: its length, and from key-value head to key-value head
    int columns, between_heads, first_key, first_value;
    int window;  // from 1 to `context`
    float scale, cap;
    int stored;

    HPCAI_TILE int heads() const { return kv_heads * group; }
    HPCAI_TILE int query_column(int head) const {
        return head / group * between_heads + head % group * width;
    }

    // The first key that a query sees, and the first query that no longer sees a key. Neither falls
    // from one position to the next.
    HPCAI_TILE int first_seen(long begin, int query) const {
        const int start = spans ? min_of(spans[2 * (begin + query)], query) : 0;
        return max_of(max_of(start, query - window + 1), 0);
    }
    HPCAI_TILE int stop_seeing(long begin, int key) const {
        const int stop = spans ? min_of(spans[2 * (begin + key) + 1], context) : context;
        return key + min_of(max_of(stop - key, 1), window);
    }

    // The score for the dot product of a query and a key; `slope` receives its derivative.
    HPCAI_TILE float score(float product, float& slope) const {
        slope = scale;
        if (cap == 0.0f) return product * scale;
        const float tanh = tanhf(product * (scale / cap));
        slope *= 1.0f - tanh * tanh;
        return cap * tanh;
    }
};

// One head of one sequence, and the position in it that a group of lanes holds.
template <int kWidth>
struct Place {
    static constexpr int kThreads = kWidth < 128 ? 128 : kWidth;
    static constexpr int kTileRows = kWidth <= 128 ? 32 : 16;
    static constexpr int kLanes = kWidth / kPerThread;
    static constexpr int kGroups = kThreads / kLanes;
    long sequence, begin;  // begin: the sequence's first row
    int head, first, end;  // the block's positions
    int row;               // a group beyond `end` repeats the last position, and writes nothing
    bool is_valid;

    HPCAI_TILE static int parts(const Shape& shape) {
        return (shape.context + kGroups - 1) / kGroups;
    }
    HPCAI_TILE static long blocks(const Shape& shape, int heads) {
        return long(shape.sequences) * heads * parts(shape);
    }
    HPCAI_TILE Place(const Shape& shape, int heads, long block) {
        const long sequence_head = block / parts(shape);
        sequence = sequence_head / heads;
        begin = sequence * shape.context;
        head = int(sequence_head - sequence * heads);
        first = int(block - sequence_head * parts(shape)) * kGroups;
        end = min_of(first + kGroups, shape.context);
        is_valid = first + int(threadIdx.x) / kLanes < end;
        row = is_valid ? first + int(threadIdx.x) / kLanes : end - 1;
    }
    // Where a query head's positions begin in `norms` and `delta`.
    HPCAI_TILE long norms_of(const Shape& shape, int query_head) const {
        return (sequence * shape.heads() + query_head) * shape.context;
    }
    HPCAI_TILE static int column(int i) {
        return kPiece * (int(threadIdx.x) % kLanes + kLanes * (i / kPiece)) + i % kPiece;
    }
    // The sum over the lanes of a group.
    HPCAI_TILE static float group_sum(float lane_value) {
        for (int other = 1; other < kLanes; other *= 2)
            lane_value += __shfl_xor_sync(0xffffffffu, lane_value, other);
        return lane_value;
    }
};

// The columns of a head in the rows of a sequence.
template <int kWidth>
struct Head {
    using P = Place<kWidth>;
    const Shape& shape;
    const void* matrix;
    long start;
    int columns;

    HPCAI_TILE Head(const Shape& shape, const void* matrix, int columns, long begin, int column)
        : shape(shape), matrix(matrix), start(begin * columns + column), columns(columns) {}

    template <class T>
    HPCAI_TILE T* row_of(int row) const {
        return static_cast<T*>(const_cast<void*>(matrix)) + start + long(row) * columns;
    }
    template <class T>
    HPCAI_TILE bool is_aligned() const {
        return shape.width % kPiece == 0 && phase<kPiece>(static_cast<const T*>(matrix)) == 0;
    }

    // Four elements of a row, with zeros from column `width` on.
    HPCAI_TILE void get_piece(float* local, int row, int column, int width) const {
        if (shape.stored == kFloat)
            return load<kPiece>(local, row_of<float>(row), column, width, is_aligned<float>());
        std::uint16_t bits[kPiece];
        load<kPiece>(bits, row_of<std::uint16_t>(row), column, width, is_aligned<std::uint16_t>());
        for (int k = 0; k < kPiece; ++k)
            local[k] = shape.stored == kBfloat ? to_f32(bf16{bits[k]}) : to_f32(fp16{bits[k]});
    }
    HPCAI_TILE void put_piece(const float* local, int row, int column) const {
        if (shape.stored == kFloat)
            return store<kPiece>(row_of<float>(row), local, column, shape.width,
                                 is_aligned<float>());
        std::uint16_t bits[kPiece];
        for (int k = 0; k < kPiece; ++k)
            bits[k] = shape.stored == kBfloat ? from_f32<bf16>(local[k]).bits
                                              : from_f32<fp16>(local[k]).bits;
        store<kPiece>(row_of<std::uint16_t>(row), bits, column, shape.width,
                      is_aligned<std::uint16_t>());
    }
    HPCAI_TILE void get(float (&local)[kPerThread], int row) const {
#pragma unroll
        for (int i = 0; i < kPerThread; i += kPiece)
            get_piece(local + i, row, P::column(i), shape.width);
    }
    HPCAI_TILE void put(const float (&local)[kPerThread], int row) const {
#pragma unroll
        for (int i = 0; i < kPerThread; i += kPiece) put_piece(local + i, row, P::column(i));
    }
    // All threads of a block bring rows from `first` on into shared memory, with zeros from row
    // `end` on.
    HPCAI_TILE void load_shared(float (&tile)[P::kTileRows][kWidth], int first, int end) const {
#pragma unroll 2
        for (int i = threadIdx.x * kPiece; i < P::kTileRows * kWidth; i += P::kThreads * kPiece) {
            const int row = first + i / kWidth;
            float local[kPiece];
            get_piece(local, min_of(row, end - 1), i % kWidth, row < end ? shape.width : 0);
            for (int k = 0; k < kPiece; ++k) tile[i / kWidth][i % kWidth + k] = local[k];
        }
    }
};

// The heads of one sequence in x or dx, and in y or dy.
template <int kWidth>
struct Heads {
    const Shape& shape;
    long begin;
    HPCAI_TILE Head<kWidth> query(const void* x, int head) const {
        return {shape, x, shape.columns, begin, shape.query_column(head)};
    }
    HPCAI_TILE Head<kWidth> key(const void* x, int kv_head) const {
        return {shape, x, shape.columns, begin, shape.first_key + kv_head * shape.between_heads};
    }
    HPCAI_TILE Head<kWidth> value(const void* x, int kv_head) const {
        return {shape, x, shape.columns, begin, shape.first_value + kv_head * shape.between_heads};
    }
    HPCAI_TILE Head<kWidth> output(const void* y, int head) const {
        return {shape, y, shape.heads() * shape.width, begin, head * shape.width};
    }
};

template <int kWidth>
HPCAI_TILE float product(const float (&local)[kPerThread], const float* row) {
    float sum = 0.0f;
    for (int i = 0; i < kPerThread; ++i) sum += local[i] * row[Place<kWidth>::column(i)];
    return Place<kWidth>::group_sum(sum);
}
template <int kWidth>
HPCAI_TILE void add(float (&local)[kPerThread], float factor, const float* row) {
    for (int i = 0; i < kPerThread; ++i) local[i] += factor * row[Place<kWidth>::column(i)];
}

template <int kWidth>
HPCAI_TILE void attend(void* y, float* norms, const void* x, const Shape& shape) {
    using P = Place<kWidth>;
    alignas(16) __shared__ float keys[P::kTileRows][kWidth], values[P::kTileRows][kWidth];
    for (long block = blockIdx.x; block < P::blocks(shape, shape.heads()); block += gridDim.x) {
        const P at(shape, shape.heads(), block);
        const Heads<kWidth> heads{shape, at.begin};
        const int kv_head = at.head / shape.group;
        const int first_seen = shape.first_seen(at.begin, at.row);
        float query[kPerThread];
        float out[kPerThread] = {};
        float running_max = kMinScore;
        float sum = 0.0f;
        heads.query(x, at.head).get(query, at.row);
        for (int first = shape.first_seen(at.begin, at.first); first < at.end;
             first += P::kTileRows) {
            __syncthreads();
            heads.key(x, kv_head).load_shared(keys, first, at.end);
            heads.value(x, kv_head).load_shared(values, first, at.end);
            __syncthreads();
#pragma unroll 1
            for (int j = 0; j < min_of(P::kTileRows, at.end - first); j += kKeysPerStep) {
                const auto is_seen = [&](int i) {
                    return first_seen <= first + j + i && first + j + i <= at.row;
                };
                float score[kKeysPerStep];
                float new_max = running_max;
                float slope;
#pragma unroll
                for (int i = 0; i < kKeysPerStep; ++i)
                    score[i] = product<kWidth>(query, keys[j + i]);
#pragma unroll
                for (int i = 0; i < kKeysPerStep; ++i) {
                    score[i] = shape.score(score[i], slope);
                    new_max = is_seen(i) && score[i] > new_max ? score[i] : new_max;
                }
                const float rescale = exponential_of(running_max - new_max);
                running_max = new_max;
                sum *= rescale;
                for (int i = 0; i < kPerThread; ++i) out[i] *= rescale;
#pragma unroll
                for (int i = 0; i < kKeysPerStep; ++i) {
                    const float probability =
                        is_seen(i) ? exponential_of(score[i] - new_max) : 0.0f;
                    sum += probability;
                    add<kWidth>(out, probability, values[j + i]);
                }
            }
        }
        if (!at.is_valid) continue;
        for (int i = 0; i < kPerThread; ++i) out[i] /= sum;
        heads.output(y, at.head).put(out, at.row);
        if (threadIdx.x % P::kLanes == 0)
            norms[at.norms_of(shape, at.head) + at.row] = running_max + std::log(sum);
    }
}

// The gradient of a score is its probability times (the probability's gradient - delta).
template <int kWidth>
HPCAI_TILE void attend_queries(void* dx, float* delta, const void* dy, const void* y,
                               const float* norms, const void* x, const Shape& shape) {
    using P = Place<kWidth>;
    alignas(16) __shared__ float keys[P::kTileRows][kWidth], values[P::kTileRows][kWidth];
    for (long block = blockIdx.x; block < P::blocks(shape, shape.heads()); block += gridDim.x) {
        const P at(shape, shape.heads(), block);
        const Heads<kWidth> heads{shape, at.begin};
        const int kv_head = at.head / shape.group;
        const int first_seen = shape.first_seen(at.begin, at.row);
        const long place = at.norms_of(shape, at.head) + at.row;
        const float norm = norms[place];
        float query[kPerThread];
        float dout[kPerThread];
        float out[kPerThread];
        float dquery[kPerThread] = {};
        float row_delta = 0.0f;
        heads.query(x, at.head).get(query, at.row);
        heads.output(dy, at.head).get(dout, at.row);
        heads.output(y, at.head).get(out, at.row);
        for (int i = 0; i < kPerThread; ++i) row_delta += dout[i] * out[i];
        row_delta = P::group_sum(row_delta);
        for (int first = shape.first_seen(at.begin, at.first); first < at.end;
             first += P::kTileRows) {
            __syncthreads();
            heads.key(x, kv_head).load_shared(keys, first, at.end);
            heads.value(x, kv_head).load_shared(values, first, at.end);
            __syncthreads();
#pragma unroll 2
            for (int j = 0; j < min_of(P::kTileRows, at.end - first); ++j) {
                float slope;
                const float dprobability = product<kWidth>(dout, values[j]);
                const float score = shape.score(product<kWidth>(query, keys[j]), slope);
                if (first + j < first_seen || first + j > at.row) continue;
                add<kWidth>(dquery,
                            exponential_of(score - norm) * (dprobability - row_delta) * slope,
                            keys[j]);
            }
        }
        if (!at.is_valid) continue;
        heads.query(dx, at.head).put(dquery, at.row);
        if (threadIdx.x % P::kLanes == 0) delta[place] = row_delta;
    }
}

// A key's gradient is the sum over the query heads of its group, which one group of lanes adds in
// their order.
template <int kWidth>
HPCAI_TILE void attend_keys(void* dx, const void* dy, const float* delta, const float* norms,
                            const void* x, const Shape& shape) {
    using P = Place<kWidth>;
    alignas(16) __shared__ float queries[P::kTileRows][kWidth], douts[P::kTileRows][kWidth];
    __shared__ float tile_norms[P::kTileRows], tile_deltas[P::kTileRows];
    for (long block = blockIdx.x; block < P::blocks(shape, shape.kv_heads); block += gridDim.x) {
        const P at(shape, shape.kv_heads, block);
        const Heads<kWidth> heads{shape, at.begin};
        const int stop = shape.stop_seeing(at.begin, at.row);
        const int end = shape.stop_seeing(at.begin, at.end - 1);
        float key[kPerThread];
        float value[kPerThread];
        float dkey[kPerThread] = {};
        float dvalue[kPerThread] = {};
        heads.key(x, at.head).get(key, at.row);
        heads.value(x, at.head).get(value, at.row);
        for (int head = at.head * shape.group; head < (at.head + 1) * shape.group; ++head) {
            for (int first = at.first; first < end; first += P::kTileRows) {
                const int count = min_of(P::kTileRows, end - first);
                __syncthreads();
                heads.query(x, head).load_shared(queries, first, end);
                heads.output(dy, head).load_shared(douts, first, end);
                if (int(threadIdx.x) < count) {
                    const long place = at.norms_of(shape, head) + first + threadIdx.x;
                    tile_norms[threadIdx.x] = norms[place];
                    tile_deltas[threadIdx.x] = delta[place];
                }
                __syncthreads();
#pragma unroll 2
                for (int j = 0; j < count; ++j) {
                    float slope;
                    const float dprobability = product<kWidth>(value, douts[j]);
                    const float score = shape.score(product<kWidth>(key, queries[j]), slope);
                    if (first + j < at.row || first + j >= stop) continue;
                    const float probability = exponential_of(score - tile_norms[j]);
                    add<kWidth>(dvalue, probability, douts[j]);
                    add<kWidth>(dkey, probability * (dprobability - tile_deltas[j]) * slope,
                                queries[j]);
                }
            }
        }
        if (!at.is_valid) continue;
        heads.key(dx, at.head).put(dkey, at.row);
        heads.value(dx, at.head).put(dvalue, at.row);
    }
}

}  // namespace hpcai

using namespace hpcai;

#define SHAPE                                                                                      \
    const int *spans, int sequences, int context, int kv_heads, int group, int width, int columns, \
        int between_heads, int first_key, int first_value, int window, float scale, float cap,     \
        int stored
#define AS_SHAPE                                                                              \
    Shape {                                                                                   \
        spans, sequences, context, kv_heads, group, width, columns, between_heads, first_key, \
            first_value, window, scale, cap, stored                                           \
    }
#define KERNEL(WIDTH)                                                    \
    extern "C" __global__ void __launch_bounds__(Place<WIDTH>::kThreads, \
                                                 kResidentThreads / Place<WIDTH>::kThreads)
#define ATTENTION(WIDTH)                                                                     \
    KERNEL(WIDTH) attention_##WIDTH(void* y, float* norms, const void* x, SHAPE) {           \
        attend<WIDTH>(y, norms, x, AS_SHAPE);                                                \
    }                                                                                        \
    KERNEL(WIDTH)                                                                            \
    attention_queries_##WIDTH(void* dx, float* delta, const void* dy, const void* y,         \
                              const float* norms, const void* x, SHAPE) {                    \
        attend_queries<WIDTH>(dx, delta, dy, y, norms, x, AS_SHAPE);                         \
    }                                                                                        \
    KERNEL(WIDTH)                                                                            \
    attention_keys_##WIDTH(void* dx, const void* dy, const float* delta, const float* norms, \
                           const void* x, SHAPE) {                                           \
        attend_keys<WIDTH>(dx, dy, delta, norms, x, AS_SHAPE);                               \
    }
ATTENTION(32)
ATTENTION(64)
ATTENTION(128)
ATTENTION(256)
