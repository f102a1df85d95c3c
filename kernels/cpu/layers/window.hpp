// The sizes and padded images of a convolution, for convolution.hpp and winograd.hpp.
#pragma once
#include "pooling.hpp"

namespace hpcai::cpu::LAYERS {
namespace {

constexpr Offset kPixels = 400;  // small images are taken together, up to this many output pixels

thread_local KeptMemory<float> scratch_images, scratch_right;

struct Convolution : ConvolutionShape {
    Offset group_inputs = inputs / groups;
    Offset group_outputs = outputs / groups;
    Offset pixels = out_height * out_width;
    Offset fan_in = kernel * kernel * group_inputs;
    Offset images_per_pass =
        larger<Offset>(smaller(kPixels / larger<Offset>(pixels, 1), images), 1);
    bool is_depthwise = groups > 1 && groups == inputs&& groups == outputs;

    Pooling pooling(Offset size) const { return {out_height, out_width, outputs, size}; }
};

// The same rectangle of each image (height, width, channels), with zeros outside the image. Its
// first pixel is (top, left).
class Window {
public:
    Window(Offset height, Offset width, Offset channels, Offset top, Offset left, Offset rows,
           Offset columns, Offset images_per_pass)
        : row(columns * channels),
          image(rows * row),
          height_(height),
          width_(width),
          channels_(channels),
          top_(top),
          left_(left),
          rows_(rows),
          columns_(columns),
          is_image_(top == 0 && left == 0 && rows == height && columns == width) {
        if (is_image_) return;
        copy_ = scratch_images.of(images_per_pass * image);
        std::memset(copy_, 0, images_per_pass * image * sizeof(float));
    }
    // The rectangles of the first `count` images of x.
    const float* of(const float* x, Offset count) const {
        if (is_image_) return x;
        const Offset begin = larger<Offset>(left_, 0);
        const Offset bottom = smaller(top_ + rows_, height_);
        const Offset right = smaller(left_ + columns_, width_);
        for (Offset n = 0; n < count && begin < right; ++n)
            for (Offset i = larger<Offset>(top_, 0); i < bottom; ++i)
                std::memcpy(copy_ + n * image + (i - top_) * row + (begin - left_) * channels_,
                            x + ((n * height_ + i) * width_ + begin) * channels_,
                            (right - begin) * channels_ * sizeof(float));
        return copy_;
    }
    const Offset row, image;  // floats

private:
    const Offset height_, width_, channels_, top_, left_, rows_, columns_;
    const bool is_image_;
    float* copy_ = nullptr;
};

// sums += the sums of the columns of x (rows, columns).
INLINE void add_column_sums(float* sums, const float* x, Offset rows, Offset columns) {
    for_each_vector(columns, [&](std::size_t j, auto get, auto put) INLINED {
        V even{}, odd{};
        for (Offset i = 0; i + 1 < rows; i += 2) {
            even += get(x + i * columns + j);
            odd += get(x + (i + 1) * columns + j);
        }
        if (rows % 2) even += get(x + (rows - 1) * columns + j);
        put(sums + j, get(sums + j) + (even + odd));
    });
}

}  // namespace
}  // namespace hpcai::cpu::LAYERS
