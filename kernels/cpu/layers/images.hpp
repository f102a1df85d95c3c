// Group normalization. Images are (height, width, channels); each is read from memory once.
#pragma once
#include "tile.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

thread_local KeptMemory<float> scratch_channels, scratch_blocks;

// sums[j] = the sum over pixels of term(get, offset of the pixel's channel j, j). Blocks of pixels
// keep rounding errors small, and are added in their order on any number of threads.
template <class Term>
INLINE void channel_sums(float* sums, Offset pixels, Offset channels, Term term) {
    constexpr Offset kBlock = 64;
    const Offset blocks = (pixels + kBlock - 1) / kBlock;
    float* const block_sums = scratch_blocks.of(blocks * channels);
    for_ranges(blocks, 4 * kBlock * channels, [=](Offset first_block, Offset end_block) {
        for (Offset block = first_block; block < end_block; ++block)
            for_each_vector(channels, [&](std::size_t j, auto get, auto put) INLINED {
                const Offset end = smaller((block + 1) * kBlock, pixels);
                V even{}, odd{};
                for (Offset i = block * kBlock; i + 1 < end; i += 2) {
                    even += term(get, i * channels + j, j);
                    odd += term(get, (i + 1) * channels + j, j);
                }
                if (end % 2) even += term(get, (end - 1) * channels + j, j);
                put(block_sums + block * channels + j, even + odd);
            });
    });
    for_each_vector(channels, [&](std::size_t j, auto get, auto put) INLINED {
        V sum{};
        for (Offset block = 0; block < blocks; ++block)
            sum += get(block_sums + block * channels + j);
        put(sums + j, sum);
    });
}

// Call body(offset of the pixel's channel j, j, get, put) for each vector of each pixel.
template <class Body>
INLINE void for_each_pixel(Offset pixels, Offset channels, Body body) {
    for_ranges(pixels, 4 * channels, [=](Offset first, Offset end) {
        for (Offset at = first * channels; at < end * channels; at += channels)
            for_each_vector(channels, [&](std::size_t j, auto get, auto put)
                                          INLINED { body(at + j, j, get, put); });
    });
}

// Replace the sum of each channel by the mean of its group, which has `size` channels.
INLINE void group_means(float* sums, Offset pixels, Offset channels, Offset size) {
    for (float* group = sums; group < sums + channels; group += size) {
        double sum = 0;
        for (Offset j = 0; j < size; ++j) sum += group[j];
        for (Offset j = 0; j < size; ++j) group[j] = sum / (pixels * size);
    }
}

void group_norm(float* y, float* mean, float* inverse, const float* x, const float* weight,
                const float* bias, Offset images, Offset pixels, Offset channels, Offset groups,
                float epsilon) {
    float* factor = scratch_channels.of(channels);
    for (Offset n = 0; n < images; ++n, x += pixels * channels, y += pixels * channels,
                mean += channels, inverse += channels) {
        channel_sums(mean, pixels, channels,
                     [=](auto get, Offset at, Offset) INLINED { return get(x + at); });
        group_means(mean, pixels, channels, channels / groups);
        channel_sums(inverse, pixels, channels, [=](auto get, Offset at, Offset j) INLINED {
            const V centered = get(x + at) - get(mean + j);
            return centered * centered;
        });
        group_means(inverse, pixels, channels, channels / groups);
        for (Offset j = 0; j < channels; ++j) {
            inverse[j] = 1 / __builtin_sqrtf(inverse[j] + epsilon);
            factor[j] = inverse[j] * weight[j];
        }
        for_each_pixel(pixels, channels, [=](Offset at, Offset j, auto get, auto put) INLINED {
            put(y + at, (get(x + at) - get(mean + j)) * get(factor + j) + get(bias + j));
        });
    }
}

void group_norm_gradients(float* dweight, float* dbias, const float* dy, const float* x,
                          const float* mean, const float* inverse, Offset images, Offset pixels,
                          Offset channels) {
    for (Offset n = 0; n < images; ++n, x += pixels * channels, dy += pixels * channels) {
        channel_sums(dbias, pixels, channels,
                     [=](auto get, Offset at, Offset) INLINED { return get(dy + at); });
        channel_sums(dweight, pixels, channels, [=](auto get, Offset at, Offset j) INLINED {
            return get(dy + at) * (get(x + at) - get(mean + j));
        });
        for (Offset j = 0; j < channels; ++j) dweight[j] *= inverse[j];
        dweight += channels;
        dbias += channels;
        mean += channels;
        inverse += channels;
    }
}

void group_norm_backward(float* dx, const float* dy, const float* x, const float* mean,
                         const float* inverse, const float* weight, Offset images, Offset pixels,
                         Offset channels, Offset groups) {
    float* projection = scratch_channels.of(3 * channels);
    float* shift = projection + channels;
    float* factor = shift + channels;
    const Offset image = pixels * channels;
    for (Offset n = 0; n < images;
         ++n, x += image, dy += image, dx += image, mean += channels, inverse += channels) {
        group_norm_gradients(projection, shift, dy, x, mean, inverse, 1, pixels, channels);
        for (Offset j = 0; j < channels; ++j) {
            factor[j] = inverse[j] * weight[j];
            projection[j] *= factor[j] * inverse[j];
            shift[j] *= factor[j];
        }
        group_means(projection, pixels, channels, channels / groups);
        group_means(shift, pixels, channels, channels / groups);
        for_each_pixel(pixels, channels, [=](Offset at, Offset j, auto get, auto put) INLINED {
            const V centered = get(x + at) - get(mean + j);
            put(dx + at,
                get(dy + at) * get(factor + j) - get(shift + j) - centered * get(projection + j));
        });
    }
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
