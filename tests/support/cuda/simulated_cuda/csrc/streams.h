// Streams, events and the host's waits.
//
// Kernels run at once. Only non-blocking copies between a device and pinned memory stay in flight, until the host
// synchronizes with their stream, or with a stream or event that has waited for it.
#pragma once

#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <list>

#include "memory.h"

namespace simulated {

constexpr int kPooledStreams = 32;      // as in torch
constexpr size_t kMaxInFlight = 1024;  // like CUDA's queue: beyond it, the oldest copy completes

enum class SyncDebugMode { kDefault, kWarn, kError };
inline std::atomic<SyncDebugMode> sync_debug_mode{SyncDebugMode::kDefault};
inline thread_local StreamId current_stream_ids[kMaxDevices] = {};

inline Stream current_stream(Device device) {
  device = with_index(device);
  return Stream(Stream::UNSAFE, device, current_stream_ids[device.index()]);
}

// A vector clock: for each stream, the number of its last copy that comes before some point.
using Clock = std::unordered_map<Stream, int64_t>;

class CopiesInFlight {
 public:
  static CopiesInFlight& get() {
    static auto* copies = new CopiesInFlight;
    return *copies;
  }

  // Note a copy that has just been made. One to the host is taken back, and made again when it completes.
  void add(Stream stream, char* host, size_t bytes, bool to_host) {
    std::lock_guard lock(mutex_);
    int64_t number = ++clocks_[stream][stream];
    copies_.push_back({stream, number, to_host, host, std::string(host, bytes), PinnedMemory::get().find(host)});
    if (to_host) std::memset(host, kNoValue, bytes);
    if (copies_.size() > kMaxInFlight) finish(copies_.begin());
  }

  Clock clock(Stream stream) {
    std::lock_guard lock(mutex_);
    return clocks_[stream];
  }

  void order_after(Stream stream, const Clock& before) {
    std::lock_guard lock(mutex_);
    for (auto& [other, number] : before) clocks_[stream][other] = std::max(clocks_[stream][other], number);
  }

  // Complete the copies before a point, and return whether there were any.
  bool complete(Clock point) {
    return complete_if([&](const Copy& copy) { return copy.number <= point[copy.stream]; });
  }

  // Complete those of them that overlap a range of the host's memory.
  void complete(Clock point, const char* host, size_t bytes) {
    complete_if([&](const Copy& copy) {
      return copy.host < host + bytes && host < copy.host + copy.values.size() && copy.number <= point[copy.stream];
    });
  }

  void complete(DeviceIndex device) {
    complete_if([&](const Copy& copy) { return copy.stream.device_index() == device; });
  }

 private:
  struct Copy {
    Stream stream;
    int64_t number;
    bool to_host;
    char* host;
    std::string values;
    std::shared_ptr<void> pinned;
  };

  template <class Predicate>
  bool complete_if(Predicate is_due) {
    std::lock_guard lock(mutex_);
    size_t before = copies_.size();
    for (auto next = copies_.begin(); next != copies_.end();) {
      auto copy = next++;
      if (is_due(*copy)) finish(copy);
    }
    return copies_.size() < before;
  }

  void finish(std::list<Copy>::iterator place) {
    Copy copy = std::move(*place);
    copies_.erase(place);
    if (copy.to_host) {
      std::memcpy(copy.host, copy.values.data(), copy.values.size());
      return;
    }
    TORCH_CHECK(std::memcmp(copy.host, copy.values.data(), copy.values.size()) == 0, "simulated CUDA: ",
                copy.values.size(), " bytes of pinned memory were overwritten during their copy to the device");
  }

  std::mutex mutex_;
  std::list<Copy> copies_;
  std::unordered_map<Stream, Clock> clocks_;
};

// What torch.cuda.set_sync_debug_mode asks for, in torch's words.
inline void report_wait() {
  TORCH_CHECK(sync_debug_mode != SyncDebugMode::kError, "called a synchronizing CUDA operation");
  if (sync_debug_mode == SyncDebugMode::kWarn) {
    TORCH_WARN("called a synchronizing CUDA operation");
  }
}

inline void wait_for(Stream stream) {
  use_device(stream.device_index());
  report_wait();
  CopiesInFlight::get().complete(CopiesInFlight::get().clock(stream));
}

// Behind torch.Stream, torch.Event, torch.accelerator and autograd.
struct DeviceGuardImpl final : impl::DeviceGuardImplInterface {
  struct Event {
    Clock clock;
  };

  DeviceType type() const override { return kCUDA; }
  DeviceIndex deviceCount() const noexcept override { return kMaxDevices; }
  Device getDevice() const override { return Device(kCUDA, current_device); }
  void setDevice(Device device) const override { uncheckedSetDevice(device); }
  void uncheckedSetDevice(Device device) const noexcept override { current_device = with_index(device).index(); }

  Device exchangeDevice(Device device) const override {
    return Device(kCUDA, std::exchange(current_device, with_index(device).index()));
  }

  Stream getStream(Device device) const override { return current_stream(device); }
  Stream getDefaultStream(Device device) const override { return Stream(Stream::DEFAULT, with_index(device)); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }

  Stream getNewStream(Device device, int) const override {
    static std::atomic<StreamId> taken{0};
    use_device(with_index(device).index());
    return Stream(Stream::UNSAFE, with_index(device), 1 + taken++ % kPooledStreams);
  }

  Stream exchangeStream(Stream stream) const override {
    Stream before = current_stream(stream.device());
    current_stream_ids[stream.device_index()] = stream.id();
    return before;
  }

  void record(void** event, const Stream& stream, const DeviceIndex, const EventFlag) const override {
    use_device(stream.device_index());
    if (!*event) *event = new Event;
    *static_cast<Event*>(*event) = {CopiesInFlight::get().clock(stream)};
  }

  void destroyEvent(void* event, const DeviceIndex) const noexcept override { delete static_cast<Event*>(event); }

  void block(void* event, const Stream& stream) const override {
    CopiesInFlight::get().order_after(stream, static_cast<Event*>(event)->clock);
  }

  // With copies in flight, the first query says no and the second yes, so that both branches of a poll run.
  bool queryEvent(void* event) const override {
    return !CopiesInFlight::get().complete(static_cast<Event*>(event)->clock);
  }

  bool queryStream(const Stream& stream) const override {
    return !CopiesInFlight::get().complete(CopiesInFlight::get().clock(stream));
  }

  // torch's debug mode does not report a wait for an event.
  void synchronizeEvent(void* event) const override { queryEvent(event); }
  void synchronizeStream(const Stream& stream) const override { wait_for(stream); }

  void synchronizeDevice(const DeviceIndex index) const override {
    use_device(index);
    report_wait();
    CopiesInFlight::get().complete(index);
  }
};

}  // namespace simulated
