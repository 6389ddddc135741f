// A device's random numbers: the CPU's algorithm, with a state of its own.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/Tensor.h>
#include <ATen/ops/constant_pad_nd.h>

#include "memory.h"

namespace simulated {

struct DeviceGenerator final : GeneratorImpl {
  // Its state is longer than the CPU's, so that neither takes the other's, as with CUDA.
  static constexpr int64_t kExtraBytes = 8;
  at::Generator on_host = at::detail::createCPUGenerator();

  explicit DeviceGenerator(DeviceIndex index) : GeneratorImpl(Device(kCUDA, index), DispatchKeySet(DispatchKey::CUDA)) {}
  void set_current_seed(uint64_t seed) override { on_host.set_current_seed(seed); }
  uint64_t current_seed() const override { return on_host.current_seed(); }
  uint64_t seed() override { return on_host.seed(); }
  void set_offset(uint64_t offset) override { on_host.set_offset(offset); }
  uint64_t get_offset() const override { return on_host.get_offset(); }

  intrusive_ptr<TensorImpl> get_state() const override {
    impl::ExcludeDispatchKeyGuard no_modes(python_ks);
    return at::constant_pad_nd(on_host.get_state(), {0, kExtraBytes}).getIntrusivePtr();
  }

  void set_state(const TensorImpl& state) override {
    at::detail::check_rng_state(state);
    at::Tensor host_state = on_host.get_state();
    TORCH_CHECK(state.numel() == host_state.numel() + kExtraBytes, "RNG state is wrong size");
    std::memcpy(host_state.data_ptr(), state.data(), host_state.numel());
    on_host.set_state(host_state);
  }

  GeneratorImpl* clone_impl() const override {
    auto* copy = new DeviceGenerator(device_.index());
    copy->on_host = on_host.clone();
    return copy;
  }
};

// Created when torch.cuda is initialized.
inline auto* default_generators = new at::Generator[kMaxDevices];

}  // namespace simulated
