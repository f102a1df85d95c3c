#define LAYERS layers_avx2
#define LAYERS_REGISTER 8
#include "layers.hpp"
