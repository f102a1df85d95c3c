#define FOLDS fold_avx2
#include "fold_simd.hpp"
