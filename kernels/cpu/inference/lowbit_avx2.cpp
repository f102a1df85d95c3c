#define LAYERS lowbit_avx2
#define LAYERS_REGISTER 8
#include "lowbit.hpp"
