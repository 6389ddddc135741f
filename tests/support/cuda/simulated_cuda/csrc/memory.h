// The devices, their memory, and pinned host memory. All of it is ordinary memory of this process.
#pragma once

#include <c10/core/CPUAllocator.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/impl/alloc_cpu.h>

#include <cstring>
#include <map>
#include <mutex>

namespace simulated {
using namespace c10;

constexpr int kMaxDevices = 8;
constexpr size_t kDeviceBytes = size_t{16} << 30;
// Fills memory that has no values yet: NaN in every floating-point type, and -1 in integers.
constexpr int kNoValue = 0xFF;

inline thread_local DeviceIndex current_device = 0;  // as in CUDA, a new thread starts on device 0
inline int visible_devices = kMaxDevices;
inline bool is_rank = false;
inline bool forked_after_init = false;
inline std::atomic<int> first_used_device{-1};

inline Device with_index(Device device) {
  return device.has_index() ? device : Device(kCUDA, current_device);
}

// Called wherever CUDA would create a context, which takes hundreds of megabytes of the device.
inline void use_device(int index) {
  TORCH_CHECK(!forked_after_init, "CUDA error: initialization error (in a forked subprocess)");
  TORCH_CHECK(index < visible_devices, "CUDA error: invalid device ordinal ", index);
  int first = -1;
  if (!first_used_device.compare_exchange_strong(first, index) && is_rank) {
    TORCH_CHECK(first == index, "simulated CUDA: a rank on cuda:", first, " touches cuda:", index);
  }
}

// Counts the exact bytes of the live tensors. CUDA's allocator rounds each up to 512 bytes, and caches them.
class DeviceMemory final : public DeviceAllocator {
 public:
  static DeviceMemory& get() {
    static auto* memory = new DeviceMemory;  // never destroyed: tensors outlive static objects
    return *memory;
  }

  // Turn host memory into memory of the current device.
  DataPtr adopt(DataPtr host, size_t bytes) {
    use_device(current_device);
    std::lock_guard lock(mutex_);
    stats_[current_device].allocation[0].increase(1);
    stats_[current_device].allocated_bytes[0].increase(bytes);
    void* data = host.get();
    return {data, new Block{std::move(host), bytes, current_device}, &release, Device(kCUDA, current_device)};
  }

  DataPtr allocate(size_t bytes) override {
    TORCH_CHECK_WITH(OutOfMemoryError, bytes <= kDeviceBytes, "CUDA out of memory. Tried to allocate ", bytes, " bytes");
    return adopt(GetCPUAllocator()->allocate(bytes), bytes);
  }

  CachingDeviceAllocator::DeviceStats getDeviceStats(DeviceIndex index) override {
    std::lock_guard lock(mutex_);
    return stats_[index];
  }

  void resetPeakStats(DeviceIndex index) override {
    std::lock_guard lock(mutex_);
    stats_[index].allocated_bytes[0].reset_peak();
  }

  std::pair<size_t, size_t> getMemoryInfo(DeviceIndex index) override {
    use_device(index);
    return {kDeviceBytes - getDeviceStats(index).allocated_bytes[0].current, kDeviceBytes};
  }

  void copy_data(void* to, const void* from, size_t bytes) const override { default_copy_data(to, from, bytes); }
  bool initialized() override { return true; }
  void emptyCache(MempoolId_t) override {}
  void recordStream(const DataPtr&, Stream) override {}
  void resetAccumulatedStats(DeviceIndex) override {}

 private:
  struct Block {
    DataPtr host;
    size_t bytes;
    DeviceIndex device;
  };

  static void release(void* context) {
    std::unique_ptr<Block> block(static_cast<Block*>(context));
    std::lock_guard lock(get().mutex_);
    get().stats_[block->device].allocation[0].decrease(1);
    get().stats_[block->device].allocated_bytes[0].decrease(block->bytes);
  }

  std::mutex mutex_;
  CachingDeviceAllocator::DeviceStats stats_[kMaxDevices];
};

class PinnedMemory final : public Allocator {
 public:
  static PinnedMemory& get() {
    static auto* memory = new PinnedMemory;
    return *memory;
  }

  DataPtr allocate(size_t bytes) override {
    bytes = std::max<size_t>(bytes, 1);
    auto* data = static_cast<char*>(alloc_cpu(bytes));
    std::lock_guard lock(mutex_);
    blocks_[data] = {std::shared_ptr<void>(data, free_cpu), bytes};
    return {data, data, &release, Device(kCPU)};
  }

  // The block around an address, or null if it is not pinned. A copy in flight holds it, as in torch's allocator.
  std::shared_ptr<void> find(const void* address) {
    std::lock_guard lock(mutex_);
    auto after = blocks_.upper_bound(static_cast<const char*>(address));
    if (after == blocks_.begin()) return nullptr;
    auto& [begin, block] = *std::prev(after);
    return address < begin + block.bytes ? block.memory : nullptr;
  }

  void copy_data(void* to, const void* from, size_t bytes) const override { default_copy_data(to, from, bytes); }

 private:
  struct Block {
    std::shared_ptr<void> memory;
    size_t bytes;
  };

  static void release(void* data) {
    std::lock_guard lock(get().mutex_);
    get().blocks_.erase(static_cast<char*>(data));
  }

  std::mutex mutex_;
  std::map<const char*, Block> blocks_;
};

}  // namespace simulated
