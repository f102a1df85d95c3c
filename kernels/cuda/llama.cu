// The layers of Llama-type models besides attention, and the targets of packed windows;
// hpcai/ops/gated.py and attention.py say what each does. NAME_TYPE works on arrays of f32, bf16 or
// f16; arithmetic and the arrays marked `float` are f32. Blocks are of whole warps.
//
//   gate_TYPE(y, x, long rows, long columns, float a, float b)
//       columns: of y; the sigmoid's argument is a x + b x**3
//   gate_backward_TYPE(dx, dy, x, long rows, long columns, float a, float b)
//   rotate_TYPE(y, x, float* cos, float* sin, int* spans, HEADS, long angles, int half,
//               float scale, bool back)
//       spans may be null
//   head_norm_TYPE(y, float* inverse, x, query, key, HEADS, float offset, float epsilon)
//   head_norm_backward_TYPE(dx, dy, x, float* inverse, query, key, HEADS, float offset)
//   head_norm_gradients_TYPE(float* query_sums, float* key_sums, dy, x, float* inverse, HEADS,
//                            long part_size)
//       a row of sums for each key-value head of each part of `part_size` rows
//   scale_TYPE(y, x, long n, float factor)
//   soft_cap_TYPE(y, tanh, x, long n, float cap)
//   soft_cap_backward_TYPE(dx, dy, tanh, long n)
//   spans(int* spans, long* target, long windows, long context, long end)
//   count_targets(double* count, long* target, long n)
//       one block
//
// HEADS stands for long rows, int kv_heads, int members, int width.
#include "hpcai/exponential.hpp"
#include "rows.hpp"

namespace hpcai {

constexpr unsigned kAllLanes = 0xffffffffu;

// The shape of an array that has, for each key-value head of a row, its queries, its key and its
// value.
struct Heads {
    long rows;
    int kv_heads, members, width;
    HPCAI_TILE int in_row() const { return kv_heads * members; }
    HPCAI_TILE bool is_query(int member) const { return member < members - 2; }
    HPCAI_TILE bool is_value(int member) const { return member == members - 1; }
};

HPCAI_TILE int pieces_in(int columns) { return (columns + kColumns - 1) / kColumns; }
HPCAI_TILE long thread_number() { return long(blockIdx.x) * blockDim.x + threadIdx.x; }
HPCAI_TILE long thread_count() { return long(gridDim.x) * blockDim.x; }

HPCAI_TILE float warp_sum(float lane_value) {
    for (int other = 16; other; other /= 2)
        lane_value += __shfl_xor_sync(0xffffffffu, lane_value, other);
    return lane_value;
}

// Gates. The halves of a row of x are rows 2 i and 2 i + 1 of a matrix as wide as y.

HPCAI_TILE float one_plus_exponential(float gate, float a, float b) {
    const float exponent = -gate * (a + b * gate * gate);
    return 1.0f + exponential<std::uint32_t>(exponent > 88.0f ? 88.0f : exponent);
}

template <class T>
HPCAI_TILE void gate(T* y, const T* x, long rows, long columns, float a, float b) {
    each_row(rows, [&](long i) {
        const Row<const T> gates(x, 2 * i, columns);
        const Row<const T> ups(x, 2 * i + 1, columns);
        const Row<T> out(y, i, columns);
        each_column(columns, [&](long at) {
            float local[kColumns], up[kColumns];
            gates.get(local, at);
            ups.get(up, at);
            for (int k = 0; k < kColumns; ++k)
                local[k] = local[k] / one_plus_exponential(local[k], a, b) * up[k];
            out.put(local, at);
        });
    });
}

template <class T>
HPCAI_TILE void gate_backward(T* dx, const T* dy, const T* x, long rows, long columns, float a,
                              float b) {
    each_row(rows, [&](long i) {
        const Row<const T> gates(x, 2 * i, columns);
        const Row<const T> ups(x, 2 * i + 1, columns);
        const Row<const T> douts(dy, i, columns);
        const Row<T> dgates(dx, 2 * i, columns);
        const Row<T> dups(dx, 2 * i + 1, columns);
        each_column(columns, [&](long at) {
            float local[kColumns], up[kColumns], dout[kColumns], dgate[kColumns], dup[kColumns];
            gates.get(local, at);
            ups.get(up, at);
            douts.get(dout, at);
            for (int k = 0; k < kColumns; ++k) {
                const float g = local[k];
                const float sigmoid = 1.0f / one_plus_exponential(g, a, b);
                dgate[k] = dout[k] * up[k] * sigmoid *
                           (1.0f + g * (1.0f - sigmoid) * (a + 3.0f * b * g * g));
                dup[k] = dout[k] * g * sigmoid;
            }
            dgates.put(dgate, at);
            dups.put(dup, at);
        });
    });
}

// Rotary positions. A thread takes four pairs of a head, or four of the elements that do not turn;
// so y may be x.
template <class T>
HPCAI_TILE void rotate(T* y, const T* x, const float* cos, const float* sin, const int* spans,
                       Heads heads, long angles, int half, float scale, bool back) {
    const int rest = heads.width - 2 * half;
    const int rotated_pieces = pieces_in(half);
    const int pieces = rotated_pieces + pieces_in(rest);
    const bool aligned = half % kColumns == 0 && rest % kColumns == 0 && phase<kColumns>(x) == 0 &&
                         phase<kColumns>(y) == 0;
    each_row(heads.rows, [&](long row) {
        const long place = row % angles;
        const long start = spans ? spans[2 * row] : 0;
        const long position = in_range(start, place + 1) ? place - start : 0;
        const Row<const float> cosines(cos, position, half);
        const Row<const float> sines(sin, position, half);
        for (int i = threadIdx.x; i < heads.in_row() * pieces; i += blockDim.x) {
            const int head = i / pieces;
            const int piece = i % pieces;
            const int member = head % heads.members;
            const long begin = (row * heads.in_row() + head) * heads.width;
            const float factor = heads.is_query(member) ? scale : 1.0f;
            float first[kColumns], second[kColumns];
            if (piece >= rotated_pieces) {
                const int at = (piece - rotated_pieces) * kColumns;
                load_f32<kColumns>(first, x + begin + 2 * half, at, rest, aligned);
                for (int k = 0; k < kColumns; ++k) first[k] *= factor;
                store_f32<kColumns>(y + begin + 2 * half, first, at, rest, aligned);
                continue;
            }
            const int at = piece * kColumns;
            load_f32<kColumns>(first, x + begin, at, half, aligned);
            load_f32<kColumns>(second, x + begin + half, at, half, aligned);
            if (!heads.is_value(member)) {
                float c[kColumns], s[kColumns];
                cosines.get(c, at);
                sines.get(s, at);
                for (int k = 0; k < kColumns; ++k) {
                    const float sine = back ? -s[k] : s[k];
                    const float a = first[k];
                    const float b = second[k];
                    first[k] = (a * c[k] - b * sine) * factor;
                    second[k] = (b * c[k] + a * sine) * factor;
                }
            }
            store_f32<kColumns>(y + begin, first, at, half, aligned);
            store_f32<kColumns>(y + begin + half, second, at, half, aligned);
        }
    });
}

// Norms of queries and keys. work(head, member) for all heads of all rows, a warp a head.
template <class Work>
HPCAI_TILE void each_head(Heads heads, Work work) {
    for (long head = thread_number() / 32; head < heads.rows * heads.in_row();
         head += thread_count() / 32)
        work(head, int(head % heads.members));
}

// work(first column) for pieces of four, shared by the lanes of a warp.
template <class Work>
HPCAI_TILE void each_column_of_head(Heads heads, Work work) {
    for (int at = threadIdx.x % 32 * kColumns; at < heads.width; at += 32 * kColumns) work(at);
}

template <class T>
HPCAI_TILE void copy_head(const Row<T>& out, const Row<const T>& in, Heads heads) {
    each_column_of_head(heads, [&](int at) {
        float local[kColumns];
        in.get(local, at);
        out.put(local, at);
    });
}

template <class T>
HPCAI_TILE void head_norm(T* y, float* inverse, const T* x, const T* query, const T* key,
                          Heads heads, float offset, float epsilon) {
    each_head(heads, [&](long head, int member) {
        const Row<const T> in(x, head, heads.width);
        const Row<const T> weights(heads.is_query(member) ? query : key, 0, heads.width);
        const Row<T> out(y, head, heads.width);
        float local[kColumns];
        float weight[kColumns];
        float squares = 0.0f;
        each_column_of_head(heads, [&](int at) {
            in.get(local, at);
            for (int k = 0; k < kColumns; ++k) squares += local[k] * local[k];
        });
        const float factor = 1.0f / std::sqrt(warp_sum(squares) / float(heads.width) + epsilon);
        if (threadIdx.x % 32 == 0) inverse[head] = factor;
        if (heads.is_value(member)) return copy_head(out, in, heads);
        each_column_of_head(heads, [&](int at) {
            in.get(local, at);
            weights.get(weight, at);
            for (int k = 0; k < kColumns; ++k) local[k] = local[k] * factor * (weight[k] + offset);
            out.put(local, at);
        });
    });
}

template <class T>
HPCAI_TILE void head_norm_backward(T* dx, const T* dy, const T* x, const float* inverse,
                                   const T* query, const T* key, Heads heads, float offset) {
    each_head(heads, [&](long head, int member) {
        const Row<const T> in(x, head, heads.width);
        const Row<const T> douts(dy, head, heads.width);
        const Row<const T> weights(heads.is_query(member) ? query : key, 0, heads.width);
        const Row<T> out(dx, head, heads.width);
        if (heads.is_value(member)) return copy_head(out, douts, heads);
        const float factor = inverse[head];
        float normalized[kColumns];
        float dout[kColumns];
        float weight[kColumns];
        float dot = 0.0f;
        const auto get = [&](int at) {
            in.get(normalized, at);
            douts.get(dout, at);
            weights.get(weight, at);
            for (int k = 0; k < kColumns; ++k) {
                normalized[k] *= factor;
                dout[k] *= weight[k] + offset;
            }
        };
        each_column_of_head(heads, [&](int at) {
            get(at);
            for (int k = 0; k < kColumns; ++k) dot += dout[k] * normalized[k];
        });
        const float projection = warp_sum(dot) / float(heads.width);
        each_column_of_head(heads, [&](int at) {
            get(at);
            for (int k = 0; k < kColumns; ++k)
                dout[k] = (dout[k] - normalized[k] * projection) * factor;
            out.put(dout, at);
        });
    });
}

// A thread takes four columns of one key-value head's queries and key in the rows of a part.
template <class T>
HPCAI_TILE void head_norm_gradients(float* query_sums, float* key_sums, const T* dy, const T* x,
                                    const float* inverse, Heads heads, long part_size) {
    const long pieces = pieces_in(heads.width);
    const long sums = (heads.rows + part_size - 1) / part_size * heads.kv_heads;
    for (long i = thread_number(); i < sums * pieces; i += thread_count()) {
        const long sum = i / pieces;
        const long at = i % pieces * kColumns;
        const long first = sum / heads.kv_heads * part_size;
        const long kv_head = sum % heads.kv_heads;
        float dquery[kColumns] = {};
        float dkey[kColumns] = {};
        const auto add = [&](float (&total)[kColumns], long head) {
            float local[kColumns], dout[kColumns];
            Row<const T>(x, head, heads.width).get(local, at);
            Row<const T>(dy, head, heads.width).get(dout, at);
            for (int k = 0; k < kColumns; ++k) total[k] += dout[k] * (local[k] * inverse[head]);
        };
        for (long row = first; row < first + part_size && row < heads.rows; ++row) {
            const long group = (row * heads.kv_heads + kv_head) * heads.members;
            for (int member = 0; heads.is_query(member); ++member) add(dquery, group + member);
            add(dkey, group + heads.members - 2);
        }
        Row<float>(query_sums, sum, heads.width).put(dquery, at);
        Row<float>(key_sums, sum, heads.width).put(dkey, at);
    }
}

// Elementwise work, 16 bytes of each array a thread.

template <class T>
constexpr int kInPiece = 16 / sizeof(T);

template <class T>
HPCAI_TILE void scale(T* y, const T* x, long n, float factor) {
    each_piece<kInPiece<T>>(
        n,
        [=](T* out, const T* local) {
            for (int k = 0; k < kInPiece<T>; ++k) out[k] = from_f32<T>(to_f32(local[k]) * factor);
        },
        writes(y), reads(x));
}

template <class T>
HPCAI_TILE void soft_cap(T* y, T* tanh, const T* x, long n, float cap) {
    each_piece<kInPiece<T>>(
        n,
        [=](T* out, T* tanh_piece, const T* local) {
#pragma unroll
            for (int k = 0; k < kInPiece<T>; ++k) {
                const float tanh_value = tanhf(to_f32(local[k]) / cap);
                tanh_piece[k] = from_f32<T>(tanh_value);
                out[k] = from_f32<T>(cap * tanh_value);
            }
        },
        writes(y), writes(tanh), reads(x));
}

template <class T>
HPCAI_TILE void soft_cap_backward(T* dx, const T* dy, const T* tanh, long n) {
    each_piece<kInPiece<T>>(
        n,
        [](T* out, const T* dout, const T* tanh_piece) {
            for (int k = 0; k < kInPiece<T>; ++k)
                out[k] = from_f32<T>(to_f32(dout[k]) *
                                     (1.0f - to_f32(tanh_piece[k]) * to_f32(tanh_piece[k])));
        },
        writes(dx), reads(dy), reads(tanh));
}

}  // namespace hpcai

using namespace hpcai;

#define HEADS long rows, int kv_heads, int members, int width
#define AS_HEADS \
    Heads { rows, kv_heads, members, width }
#define KERNEL extern "C" __global__ void
#define KERNELS(NAME, T)                                                                           \
    KERNEL gate_##NAME(T* y, const T* x, long rows, long columns, float a, float b) {              \
        gate(y, x, rows, columns, a, b);                                                           \
    }                                                                                              \
    KERNEL gate_backward_##NAME(T* dx, const T* dy, const T* x, long rows, long columns, float a,  \
                                float b) {                                                         \
        gate_backward(dx, dy, x, rows, columns, a, b);                                             \
    }                                                                                              \
    KERNEL rotate_##NAME(T* y, const T* x, const float* cos, const float* sin, const int* spans,   \
                         HEADS, long angles, int half, float scale, bool back) {                   \
        rotate(y, x, cos, sin, spans, AS_HEADS, angles, half, scale, back);                        \
    }                                                                                              \
    KERNEL head_norm_##NAME(T* y, float* inverse, const T* x, const T* query, const T* key, HEADS, \
                            float offset, float epsilon) {                                         \
        head_norm(y, inverse, x, query, key, AS_HEADS, offset, epsilon);                           \
    }                                                                                              \
    KERNEL head_norm_backward_##NAME(T* dx, const T* dy, const T* x, const float* inverse,         \
                                     const T* query, const T* key, HEADS, float offset) {          \
        head_norm_backward(dx, dy, x, inverse, query, key, AS_HEADS, offset);                      \
    }                                                                                              \
    KERNEL head_norm_gradients_##NAME(float* query_sums, float* key_sums, const T* dy, const T* x, \
                                      const float* inverse, HEADS, long part_size) {               \
        head_norm_gradients(query_sums, key_sums, dy, x, inverse, AS_HEADS, part_size);            \
    }                                                                                              \
    KERNEL scale_##NAME(T* y, const T* x, long n, float factor) { scale(y, x, n, factor); }        \
    KERNEL soft_cap_##NAME(T* y, T* tanh, const T* x, long n, float cap) {                         \
        soft_cap(y, tanh, x, n, cap);                                                              \
    }                                                                                              \
    KERNEL soft_cap_backward_##NAME(T* dx, const T* dy, const T* tanh, long n) {                   \
        soft_cap_backward(dx, dy, tanh, n);                                                        \
    }
HPCAI_EACH_STORAGE(KERNELS)

// A warp takes 32 positions of a window, and looks 32 at a time for the ends before and after them.
KERNEL spans(int* spans, const long* target, long windows, long context, long end) {
    const long pieces = (context + 31) / 32;
    const int lane = threadIdx.x % 32;
    for (long piece = thread_number() / 32; piece < windows * pieces;
         piece += thread_count() / 32) {
        const long begin = piece / pieces * context;
        const long first = piece % pieces * 32;
        // a bit for each of 32 positions; the window's last one ends a sequence too
        const auto ends_from = [&](long at) {
            return __ballot_sync(kAllLanes,
                                 at + lane >= context - 1 || target[begin + at + lane] == end);
        };
        long start = 0;
        long stop = context;
        for (long at = first - 32; at >= 0 && start == 0; at -= 32)
            if (const unsigned ends = ends_from(at)) start = at + 32 - __clz(ends);
        for (long at = first + 32; at < context && stop == context; at += 32)
            if (const unsigned ends = ends_from(at)) stop = at + __ffs(ends);
        const unsigned ends = ends_from(first);
        const unsigned before = ends & ((1u << lane) - 1);
        const unsigned onward = ends >> lane;
        if (first + lane >= context) continue;
        spans[2 * (begin + first + lane)] = int(before ? first + 32 - __clz(before) : start);
        spans[2 * (begin + first + lane) + 1] = int(onward ? first + lane + __ffs(onward) : stop);
    }
}

KERNEL count_targets(double* count, const long* target, long n) {
    long counted = 0;
    for (long i = threadIdx.x; i < n; i += blockDim.x) counted += target[i] >= 0;
    counted = block_reduce<Add>(counted);
    if (threadIdx.x == 0) *count = double(counted);
}
