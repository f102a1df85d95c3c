// Max pooling and ReLU, on their own and in the pass of a convolution. Images are (height, width,
// channels).
#pragma once
#include "tile.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

thread_local KeptMemory<std::int32_t> scratch_indices;
thread_local KeptMemory<float> scratch_unpooled, scratch_masked;

typedef std::uint8_t Bytes __attribute__((vector_size(kRegister), aligned(1), may_alias));

INLINE void pool_tiles(float* out, std::uint8_t* winner, const float* x, Offset images,
                       Offset height, Offset width, Offset channels, int size) {
    for (Offset n = 0; n < images; ++n)
        for (Offset top = 0; top + size <= height; top += size)
            for (Offset left = 0; left + size <= width;
                 left += size, out += channels, winner += channels) {
                const float* tile = x + ((n * height + top) * width + left) * channels;
                const auto find_maximum = [&](auto& maximum, auto& index, auto get) INLINED {
                    maximum = get(tile);
                    for (int i = 0, at = 0; i < size; ++i)
                        for (int j = 0; j < size; ++j, ++at) {
                            const auto value = get(tile + (i * width + j) * channels);
                            const auto wins = (value > maximum) | (value != value);
                            maximum = wins ? value : maximum;
                            index = wins ? at : index;
                        }
                };
                Offset k = 0;
                for (; k + Offset(kRegister) <= channels; k += kRegister) {
                    R maximum;
                    I index{};
                    find_maximum(maximum, index,
                                 [k](const float* pixel) INLINED { return load<R>(pixel + k); });
                    store(out + k, maximum);
                    *reinterpret_cast<Bytes*>(winner + k) = __builtin_convertvector(index, Bytes);
                }
                for (; k < channels; ++k) {
                    int index = 0;
                    find_maximum(out[k], index,
                                 [k](const float* pixel) INLINED { return pixel[k]; });
                    winner[k] = index;
                }
            }
}

// The usual size is a constant, so that the loops over a tile are unrolled.
void max_pool(float* out, std::uint8_t* winner, const float* x, Offset images, Offset height,
              Offset width, Offset channels, Offset size) {
    if (size == 2)
        pool_tiles(out, winner, x, images, height, width, channels, 2);
    else
        pool_tiles(out, winner, x, images, height, width, channels, size);
}

INLINE void unpool_tiles(float* dx, const float* dy, const std::uint8_t* winner, Offset images,
                         Offset height, Offset width, Offset channels, int size) {
    const Offset row = width / size * channels;
    std::int32_t* indices = scratch_indices.of(row);
    for (Offset n = 0; n < images; ++n, dx += height * width * channels) {
        if (height % size || width % size)
            std::memset(dx, 0, height * width * channels * sizeof(float));
        for (Offset top = 0; top + size <= height; top += size, dy += row, winner += row) {
            for (Offset k = 0; k < row; ++k) indices[k] = winner[k];
            for (int i = 0; i < size; ++i) {
                float* pixel = dx + (top + i) * width * channels;
                for (Offset tile = 0; tile < row; tile += channels)
                    for (int at = i * size; at < (i + 1) * size; ++at, pixel += channels) {
                        Offset k = 0;
                        for (I index; k + Offset(kRegister) <= channels; k += kRegister) {
                            std::memcpy(&index, indices + tile + k, sizeof(I));
                            store(pixel + k, index == at ? load<R>(dy + tile + k) : R{});
                        }
                        for (; k < channels; ++k)
                            pixel[k] = indices[tile + k] == at ? dy[tile + k] : 0;
                    }
            }
        }
    }
}

void max_pool_backward(float* dx, const float* dy, const std::uint8_t* winner, Offset images,
                       Offset height, Offset width, Offset channels, Offset size) {
    if (size == 2)
        unpool_tiles(dx, dy, winner, images, height, width, channels, 2);
    else
        unpool_tiles(dx, dy, winner, images, height, width, channels, size);
}

void relu(float* out, const float* x, std::size_t n) {
    std::size_t i = 0;
    for (; i + kRegister <= n; i += kRegister) {
        const R value = load<R>(x + i);
        store(out + i, value <= 0 ? R{} : value);
    }
    for (; i < n; ++i) out[i] = x[i] <= 0 ? 0 : x[i];
}

// The images that a convolution computes, and the size of the pooling that follows (1: none).
struct Pooling {
    Offset height, width, channels, size;
    // The floats of an image before and after pooling.
    Offset before = height * width * channels;
    Offset after = (height / size) * (width / size) * channels;
};

// The destination of a convolution. A few images at a time are pooled and rectified while they are
// in the cache.
struct Outputs {
    Pooling pooling;
    float* y;
    std::uint8_t* winner;
    bool rectify;

    // Memory for the convolution of `count` images from image `first` on.
    float* begin(Offset first, Offset count) const {
        return pooling.size == 1 ? y + first * pooling.after
                                 : scratch_unpooled.of(count * pooling.before);
    }
    void finish(Offset first, Offset count) const {
        const Pooling& p = pooling;
        float* out = y + first * p.after;
        if (p.size > 1)
            max_pool(out, winner + first * p.after, begin(first, count), count, p.height, p.width,
                     p.channels, p.size);
        if (rectify) relu(out, out, count * p.after);
    }
};

// The gradient of a convolution's result, from the gradient of its Outputs.
struct OutputGradient {
    Pooling pooling;
    const float* dy;
    const std::uint8_t* winner;
    const float* rectified;

    const float* of(Offset first, Offset count) const {
        const Pooling& p = pooling;
        const Offset offset = first * p.after;
        const Offset n = count * p.after;
        const float* gradient = dy + offset;
        if (rectified) {
            float* masked = scratch_masked.of(n);
            const float* y = rectified + offset;
            Offset i = 0;
            for (; i + Offset(kRegister) <= n; i += kRegister)
                store(masked + i, load<R>(y + i) > 0 ? load<R>(gradient + i) : R{});
            for (; i < n; ++i) masked[i] = y[i] > 0 ? gradient[i] : 0;
            gradient = masked;
        }
        if (p.size == 1) return gradient;
        float* unpooled = scratch_unpooled.of(count * p.before);
        max_pool_backward(unpooled, gradient, winner + offset, count, p.height, p.width, p.channels,
                          p.size);
        return unpooled;
    }
};

}  // namespace
}  // namespace hpcai::cpu::LAYERS
