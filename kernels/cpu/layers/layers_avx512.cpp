#define LAYERS layers_avx512
#define LAYERS_REGISTER 16
#include "layers.hpp"
