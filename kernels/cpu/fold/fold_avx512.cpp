// false alarms about the "undefined" operands in GCC 12's own headers (GCC bug 105593)
#if !defined(__clang__)
#pragma GCC diagnostic ignored "-Wuninitialized"
#pragma GCC diagnostic ignored "-Wmaybe-uninitialized"
#endif
#define FOLDS fold_avx512
#define FOLDS_512
#include "fold_simd.hpp"
