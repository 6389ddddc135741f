// Registers the simulated devices with torch, and exports what the Python side calls through ctypes.
#include <ATen/detail/CUDAHooksInterface.h>
#include <pthread.h>
#include <torch/library.h>

#include "kernels.h"
#include "stubs.h"

using namespace simulated;

C10_REGISTER_GUARD_IMPL(CUDA, simulated::DeviceGuardImpl)

namespace at {
struct CUDAHooks final : CUDAHooksInterface {
  explicit CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool hasCUDA() const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return visible_devices; }
  DeviceIndex getCurrentDevice() const override { return simulated::current_device; }
  Allocator* getCUDADeviceAllocator() const override { return &DeviceMemory::get(); }
  Allocator* getPinnedMemoryAllocator() const override { return &PinnedMemory::get(); }
  bool isPinnedPtr(const void* data) const override { return PinnedMemory::get().find(data) != nullptr; }
  Generator getNewGenerator(DeviceIndex index) const override { return make_generator<DeviceGenerator>(index); }

  const Generator& getDefaultGenerator(DeviceIndex index) const override {
    return default_generators[with_index(Device(kCUDA, index)).index()];
  }
};
REGISTER_CUDA_HOOKS(CUDAHooks);
}  // namespace at

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
  SetAllocator(kCUDA, &DeviceMemory::get());
  library.impl("empty.memory_format", &simulated::empty);
  library.impl("empty_strided", &simulated::empty_strided);
  library.impl("copy_", &simulated::copy);
}

template <BoxedKernel::BoxedKernelFunction_withDispatchKeys* kernel>
static void register_kernel(const char* name, bool sparse) {
  static auto* library = new torch::Library(torch::Library::IMPL, "aten", std::nullopt, __FILE__, __LINE__);
  DispatchKey key = sparse ? DispatchKey::SparseCUDA : DispatchKey::CUDA;
  library->impl(name, torch::dispatch(key, torch::CppFunction::makeFromBoxedFunction<kernel>()));
}

extern "C" {
void register_on_host(const char* name, bool sparse) { register_kernel<&run_on_host>(name, sparse); }
void register_unchanged(const char* name, bool sparse) { register_kernel<&run_unchanged>(name, sparse); }
void register_softmax(const char* name, bool sparse) { register_kernel<&run_softmax>(name, sparse); }

void initialize(int devices, bool rank) {
  visible_devices = devices;
  is_rank = rank;
  pthread_atfork(nullptr, nullptr, [] { forked_after_init = true; });
}

bool is_in_bad_fork() { return forked_after_init; }
int get_device() { return current_device; }
int exchange_device(int index) { return index < 0 ? -1 : std::exchange(current_device, index); }
int get_sync_debug_mode() { return static_cast<int>(sync_debug_mode.load()); }
void set_sync_debug_mode(int mode) { sync_debug_mode = static_cast<SyncDebugMode>(mode); }
}

TORCH_LIBRARY(simulated_cuda, library) {
  library.def("default_generator(int index) -> Generator?", [](int64_t index) {
    return default_generators[index] = at::make_generator<DeviceGenerator>(index);
  });
}
