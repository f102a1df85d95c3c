#define LAYERS lowbit_vnni
#define LAYERS_REGISTER 16
#include "lowbit.hpp"
