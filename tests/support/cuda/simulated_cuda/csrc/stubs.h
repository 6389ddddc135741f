// What the CUDA build's Python bindings import from the GPU libraries that this library replaces.
// The bindings load only if each such symbol exists. build.py lists them in stub_symbols.inc, as calls of these macros.
#pragma once

#include <cxxabi.h>

#include <array>
#include <torch/csrc/distributed/c10d/Backend.hpp>

namespace simulated::stubs {

[[noreturn]] inline void refuse(const char* symbol) {
  TORCH_CHECK_NOT_IMPLEMENTED(false, "simulated CUDA: ", c10::demangle(symbol), " is not simulated");
}

// A virtual table for any class, so that a call of a method raises an error and does not crash.
using VirtualTable = std::array<void (*)(), 128>;
inline const VirtualTable kRefusingTable = [] {
  VirtualTable table;
  table.fill([] { refuse("this method of a class in torch's GPU libraries"); });
  return table;
}();
inline const void* const kRefusingObject = kRefusingTable.data();

#define FUNCTION(name, symbol) \
  void name() asm(symbol);     \
  void name() { refuse(symbol); }

// pybind11 reads the name of each class that it binds. The symbol is "_ZTI" and that name.
#define TYPE_INFO(name, symbol) abi::__class_type_info name asm(symbol)(symbol + 4);
#define VIRTUAL_TABLE(name, symbol) VirtualTable name asm(symbol) = kRefusingTable;
#define OBJECT_POINTER(name, symbol) const void* name asm(symbol) = &kRefusingObject;

#include "stub_symbols.inc"

// `import torch` calls the following three, so they must return. Their own headers need the CUDA toolkit.

// c10d::get_gil_checker(): where torch stores a callback for NCCL's watchdog.
void*& gil_checker() asm("_ZN4c10d15get_gil_checkerEv");
void*& gil_checker() {
  static void* callback = nullptr;
  return callback;
}

// c10d::nvshmem_extension::shmem_ops(): the values of two enums.
std::array<int64_t, 8> shmem_ops() asm("_ZN4c10d17nvshmem_extension9shmem_opsEv");
std::array<int64_t, 8> shmem_ops() { return {0, 1, 0, 1, 2, 3, 4, 5}; }

// c10d::NCCLOptions(bool): a default argument, which is never used. An object of its base class serves for that.
void construct_nccl_options(void* memory, bool) asm("_ZN4c10d11NCCLOptionsC1Eb");
void construct_nccl_options(void* memory, bool) { new (memory) c10d::Backend::Options("nccl"); }

}  // namespace simulated::stubs
