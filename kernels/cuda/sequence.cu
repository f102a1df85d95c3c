// Embeddings and dropout on f32, with the bits of hpcai/ops/sequence.py. Blocks of embeddings are of whole warps.
//
//   embed(y, const long* tokens, table, positions, rows, columns, long first, long entries, long context)       positions may be null
//   starts(long* begin, const long* sorted, long count, long first, long entries)      where each entry's tokens begin among sorted ones
//   embed_gradients(dtable, dy, const long* order, const long* begin, entries, columns)     order: the positions of the sorted tokens
//   position_gradients(dpositions, dy, context, columns, long rows)
//   dropout(y, x, long n, unsigned long key, unsigned long first, unsigned long limit, float scale)
#include "hpcai/counter.hpp"
#include "rows.hpp"

using namespace hpcai;

extern "C" __global__ void embed(float* y, const long* tokens, const float* table, const float* positions, long rows, long columns,
                                 long first, long entries, long context) {
    each_row(rows, [&](long i) {
        const long entry = tokens[i] - first;
        const bool known = entry >= 0 && entry < entries;
        const Row<const float> from(table, entry, columns), place(positions, positions ? i % context : 0, columns);
        each_column(columns, [&](long at) {
            float own[kColumns] = {}, more[kColumns];
            if (known) from.get(own, at);
            if (positions) {
                place.get(more, at);
                for (int k = 0; k < kColumns; ++k) own[k] += more[k];
            }
            Row<float>(y, i, columns).put(own, at);
        });
    });
}

extern "C" __global__ void starts(long* begin, const long* sorted, long count, long first, long entries) {
    for (long entry = long(blockIdx.x) * blockDim.x + threadIdx.x; entry <= entries; entry += long(gridDim.x) * blockDim.x) {
        long low = 0, high = count;
        while (low < high) {
            const long middle = (low + high) / 2;
            if (sorted[middle] < first + entry) low = middle + 1;
            else high = middle;
        }
        begin[entry] = low;
    }
}

// The rows of dy are added in the order of their positions.
extern "C" __global__ void embed_gradients(float* dtable, const float* dy, const long* order, const long* begin, long entries,
                                           long columns) {
    each_row(entries, [&](long entry) {
        const long end = begin[entry + 1];
        each_column(columns, [&](long at) {
            float sum[kColumns] = {}, own[kColumns];
#pragma unroll 8
            for (long i = begin[entry]; i < end; ++i) {  // rows that are loaded together
                Row<const float>(dy, order[i], columns).get(own, at);
                for (int k = 0; k < kColumns; ++k) sum[k] += own[k];
            }
            Row<float>(dtable, entry, columns).put(sum, at);
        });
    });
}

extern "C" __global__ void position_gradients(float* dpositions, const float* dy, long context, long columns, long rows) {
    each_row(context, [&](long place) {
        each_column(columns, [&](long at) {
            float sum[kColumns] = {}, own[kColumns];
            for (long i = place; i < rows; i += context) {
                Row<const float>(dy, i, columns).get(own, at);
                for (int k = 0; k < kColumns; ++k) sum[k] += own[k];
            }
            Row<float>(dpositions, place, columns).put(sum, at);
        });
    });
}

extern "C" __global__ void dropout(float* y, const float* x, long n, unsigned long key, unsigned long first, unsigned long limit,
                                   float scale) {
    const long step = long(gridDim.x) * blockDim.x * 4;
    const bool aligned = phase<4>(x) == 0 && phase<4>(y) == 0;
    for (long at = (long(blockIdx.x) * blockDim.x + threadIdx.x) * 4; at < n; at += step) {
        float own[4];
        load<4>(own, x, at, n, aligned);
        for (int j = 0; j < 4; ++j) own[j] = random_of_two(key, first + at + j) >= limit ? own[j] * scale : 0.0f;
        store<4>(y, own, at, n, aligned);
    }
}
