// Embeddings and dropout, for f32 with the bits of hpcai/ops/sequence.py. Blocks of embeddings are
// of whole warps. S is f32, bf16 or f16: the type of activations, their gradients and tables.
// Arithmetic and the tables' gradients are f32.
//
//   embed_S(y, const long* tokens, table, positions, rows, columns, long first, long entries,
//           long context, const int* spans)
//   windows_U(long* x, long* target, const U* text, const long* index, long length, rows,
//             long context, long phase)
//       U is u8, u16 or u32; a token beyond the text is -1
//   sort_tokens(long* order, long* sorted, const long* tokens, long count)
//       order: the positions of the sorted tokens
//   starts(long* begin, const long* sorted, long count, long first, long entries)
//       where each entry's tokens begin among sorted ones
//   embed_gradients_S(dtable, dy, const long* order, const long* begin, entries, columns)
//   position_gradients_S(dpositions, dy, context, columns, long rows, const int* spans)
//   dropout_S(y, x, long n, unsigned long key, unsigned long first, unsigned long limit,
//             float scale)
//
// positions and spans may be null. spans: (rows, 2), the positions at which each row's packed
// sequence starts and stops.
#include "hpcai/counter.hpp"
#include "rows.hpp"

namespace hpcai {

template <class T>
HPCAI_TILE void embed(T* y, const long* tokens, const T* table, const T* positions, long rows,
                      long columns, long first, long entries, long context, const int* spans) {
    each_row(rows, [&](long i) {
        const long entry = tokens[i] - first;
        const bool known = entry >= 0 && entry < entries;
        const long start = spans && in_range(spans[2 * i], i % context + 1) ? spans[2 * i] : 0;
        const Row<const T> from(table, entry, columns);
        const Row<const T> place(positions, positions ? i % context - start : 0, columns);
        each_column(columns, [&](long at) {
            float local[kColumns] = {};
            float position_piece[kColumns];
            if (known) from.get(local, at);
            if (positions) {
                place.get(position_piece, at);
                for (int k = 0; k < kColumns; ++k) local[k] += position_piece[k];
            }
            Row<T>(y, i, columns).put(local, at);
        });
    });
}

// The rows of dy are added in the order of their positions.
template <class T>
HPCAI_TILE void embed_gradients(float* dtable, const T* dy, const long* order, const long* begin,
                                long entries, long columns) {
    each_row(entries, [&](long entry) {
        const long end = begin[entry + 1];
        each_column(columns, [&](long at) {
            float sum[kColumns] = {};
            float local[kColumns];
#pragma unroll 8
            for (long i = begin[entry]; i < end; ++i) {  // rows that are loaded together
                Row<const T>(dy, order[i], columns).get(local, at);
                for (int k = 0; k < kColumns; ++k) sum[k] += local[k];
            }
            Row<float>(dtable, entry, columns).put(sum, at);
        });
    });
}

template <class T>
HPCAI_TILE void position_gradients(float* dpositions, const T* dy, long context, long columns,
                                   long rows, const int* spans) {
    each_row(context, [&](long place) {
        each_column(columns, [&](long at) {
            float sum[kColumns] = {};
            float local[kColumns];
            // from sequence to sequence
            for (long first = 0, length; first + place < rows; first += length) {
                length = spans ? spans[2 * first + 1] - long(spans[2 * first]) : context;
                if (length < 1) break;
                if (place >= length) continue;
                Row<const T>(dy, first + place, columns).get(local, at);
                for (int k = 0; k < kColumns; ++k) sum[k] += local[k];
            }
            Row<float>(dpositions, place, columns).put(sum, at);
        });
    });
}

template <class T>
HPCAI_TILE void dropout(T* y, const T* x, long n, unsigned long key, unsigned long first,
                        unsigned long limit, float scale) {
    const long step = long(gridDim.x) * blockDim.x * 4;
    const bool aligned = phase<4>(x) == 0 && phase<4>(y) == 0;
    for (long at = (long(blockIdx.x) * blockDim.x + threadIdx.x) * 4; at < n; at += step) {
        float local[4];
        load_f32<4>(local, x, at, n, aligned);
        for (int j = 0; j < 4; ++j)
            local[j] = splitmix_bits(key, first + at + j) >= limit ? local[j] * scale : 0.0f;
        store_f32<4>(y, local, at, n, aligned);
    }
}

template <class Token>
HPCAI_TILE void windows(long* x, long* target, const Token* text, const long* index, long length,
                        long rows, long context, long phase) {
    for (long i = long(blockIdx.x) * blockDim.x + threadIdx.x; i < rows * context;
         i += long(gridDim.x) * blockDim.x) {
        const long at = phase + index[i / context] * context + i % context;
        x[i] = in_range(at, length) ? long(text[at]) : -1;
        target[i] = in_range(at + 1, length) ? long(text[at + 1]) : -1;
    }
}

}  // namespace hpcai

using namespace hpcai;

#define WINDOWS(U, Token)                                                             \
    extern "C" __global__ void windows_##U(long* x, long* target, const Token* text,  \
                                           const long* index, long length, long rows, \
                                           long context, long phase) {                \
        windows(x, target, text, index, length, rows, context, phase);                \
    }
WINDOWS(u8, std::uint8_t)
WINDOWS(u16, std::uint16_t)
WINDOWS(u32, std::uint32_t)

// A stable sort in one launch: each token counts those that go before it. Cost: count^2
// comparisons.
extern "C" __global__ void sort_tokens(long* order, long* sorted, const long* tokens, long count) {
    for (long i = long(blockIdx.x) * blockDim.x + threadIdx.x; i < count;
         i += long(gridDim.x) * blockDim.x) {
        const long token = tokens[i];
        long place = 0;
#pragma unroll 8
        for (long j = 0; j < count; ++j)
            place += (tokens[j] < token) | ((tokens[j] == token) & (j < i));
        order[place] = i;
        sorted[place] = token;
    }
}

extern "C" __global__ void starts(long* begin, const long* sorted, long count, long first,
                                  long entries) {
    for (long entry = long(blockIdx.x) * blockDim.x + threadIdx.x; entry <= entries;
         entry += long(gridDim.x) * blockDim.x) {
        long low = 0;
        long high = count;
        while (low < high) {
            const long mid = (low + high) / 2;
            if (sorted[mid] < first + entry)
                low = mid + 1;
            else
                high = mid;
        }
        begin[entry] = low;
    }
}

#define KERNELS(S, T)                                                                              \
    extern "C" __global__ void embed_##S(T* y, const long* tokens, const T* table,                 \
                                         const T* positions, long rows, long columns, long first,  \
                                         long entries, long context, const int* spans) {           \
        embed(y, tokens, table, positions, rows, columns, first, entries, context, spans);         \
    }                                                                                              \
    extern "C" __global__ void embed_gradients_##S(float* dtable, const T* dy, const long* order,  \
                                                   const long* begin, long entries,                \
                                                   long columns) {                                 \
        embed_gradients(dtable, dy, order, begin, entries, columns);                               \
    }                                                                                              \
    extern "C" __global__ void position_gradients_##S(                                             \
        float* dpositions, const T* dy, long context, long columns, long rows, const int* spans) { \
        position_gradients(dpositions, dy, context, columns, rows, spans);                         \
    }                                                                                              \
    extern "C" __global__ void dropout_##S(T* y, const T* x, long n, unsigned long key,            \
                                           unsigned long first, unsigned long limit,               \
                                           float scale) {                                          \
        dropout(y, x, n, key, first, limit, scale);                                                \
    }
HPCAI_EACH_STORAGE(KERNELS)
