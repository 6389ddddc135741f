"""The torch device of a rank: selection, a kernel check, and CUDA-aware MPI."""
