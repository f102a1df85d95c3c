"""Operations on GPU arrays: the choice of the device and the launches of CUDA kernels."""
