#include "lossless.hpp"

const hpcai::cpu::Lossless hpcai::cpu::kLosslessAvx2 = kLossless;
