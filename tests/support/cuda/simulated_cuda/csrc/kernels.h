// The kernels of the CUDA dispatch key: allocation, copies, and one for all operators that compute.
#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/DeviceGuard.h>

#include "generator.h"
#include "rules.h"
#include "streams.h"

namespace simulated {

// Calls that a CPU kernel makes are its own affair.
constexpr DispatchKeySet kAboveKernels = autocast_dispatch_keyset | autograd_dispatch_keyset_with_ADInplaceOrView;

inline Tensor empty(IntArrayRef size, std::optional<ScalarType> dtype, std::optional<Layout>,
                    std::optional<Device> device, std::optional<bool> pin, std::optional<MemoryFormat> format) {
  TORCH_CHECK(!pin.value_or(false), "Only dense CPU tensors can be pinned");
  OptionalDeviceGuard guard(device);
  DispatchKeySet keys(DispatchKey::CUDA);
  return at::detail::empty_generic(size, &DeviceMemory::get(), keys, dtype_or_default(dtype), format);
}

inline Tensor empty_strided(IntArrayRef size, IntArrayRef stride, std::optional<ScalarType> dtype, std::optional<Layout>,
                            std::optional<Device> device, std::optional<bool> pin) {
  TORCH_CHECK(!pin.value_or(false), "Only dense CPU tensors can be pinned");
  OptionalDeviceGuard guard(device);
  DispatchKeySet keys(DispatchKey::CUDA);
  return at::detail::empty_strided_generic(size, stride, &DeviceMemory::get(), keys, dtype_or_default(dtype));
}

inline Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  impl::ExcludeDispatchKeyGuard guard(kAboveKernels);
  auto copy_now = [&] {
    HostViews views;
    views.to_host(to).copy_(views.to_host(from));
  };
  if (to.is_cuda() == from.is_cuda() || to.numel() == 0) {
    copy_now();
    return to;
  }
  bool to_host = to.is_cpu();
  const Tensor& host = to_host ? to : from;
  Stream stream = current_stream((to_host ? from : to).device());
  auto* address = const_cast<char*>(static_cast<const char*>(host.const_data_ptr()));
  bool pinned = host.is_non_overlapping_and_dense() && PinnedMemory::get().find(address);
  // CUDA stages pageable memory: a copy from it returns at once, and one to it when it is complete.
  if (!non_blocking || (to_host && !pinned)) wait_for(stream);
  auto& in_flight = CopiesInFlight::get();
  in_flight.complete(in_flight.clock(stream), address, host.nbytes());
  copy_now();
  if (non_blocking && pinned) in_flight.add(stream, address, host.nbytes(), to_host);
  return to;
}

template <class Convert>
IValue map_tensors(const IValue& value, const Convert& convert) {
  if (value.isTensor()) return convert(value.toTensor());
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  impl::GenericList converted(value.toList().elementType());
  for (const IValue& item : value.toListRef()) converted.push_back(map_tensors(item, convert));
  return converted;
}

inline at::Generator host_generator(const IValue& given, Device device) {
  at::Generator generator = given.isNone() ? default_generators[device.index()] : given.toGenerator();
  TORCH_CHECK(generator.device().is_cuda(), "Expected a 'cuda' device type for generator but found 'cpu'");
  return generator.get<DeviceGenerator>()->on_host;
}

inline DispatchKeySet host_key(DispatchKeySet keys) {
  return DispatchKeySet(keys.has(DispatchKey::Sparse) ? DispatchKey::SparseCPU : DispatchKey::CPU);
}

// For views and the like, whose CPU kernel reads no values and so serves any device.
inline void run_unchanged(const OperatorHandle& op, DispatchKeySet keys, Stack* stack) {
  OptionalDeviceGuard guard(Call(op.schema(), *stack).device());
  op.redispatchBoxed(host_key(keys), stack);
}

// The CPU's kernel corrupts memory for a few channels in channels-last: see hpc/accelerator/narrow_convolutions.py.
inline void avoid_narrow_channels_last(Call& call) {
  if (call.name != "convolution_backward" || call.arguments[2].toTensor().size(1) >= 16) return;
  if (call.arguments[2].toTensor().size(-1) > 1) return;  // only 1 x 1 filters
  for (IValue& tensor : call.arguments.first(3)) tensor = tensor.toTensor().clone(MemoryFormat::Contiguous);
}

// Check the arguments as CUDA does, run the CPU's kernel on views of them, and hand its results to the device.
inline void run_on_host(const OperatorHandle& op, DispatchKeySet keys, Stack* stack) {
  Call call(op.schema(), *stack);
  std::optional<Device> device = call.device();
  TORCH_CHECK(device, "Expected a 'cpu' device type for generator but found 'cuda'");
  DeviceGuard device_guard(*device);
  impl::ExcludeDispatchKeyGuard key_guard(kAboveKernels);
  use_device(device->index());
  check_same_device(call, *device);
  check_supported(call);
  if (host_waits(call)) wait_for(current_stream(*device));

  HostViews views;
  for (size_t place = 0; place < call.arguments.size(); place++) {
    IValue& argument = call.arguments[place];
    if (argument.isDevice()) {
      argument = Device(kCPU);
    } else if (call.schema.arguments()[place].name() == "generator") {
      argument = host_generator(argument, *device);
    } else {
      argument = map_tensors(argument, [&](const Tensor& tensor) { return views.to_host(tensor); });
    }
  }
  avoid_narrow_channels_last(call);
  op.redispatchBoxed(host_key(keys), stack);
  for (IValue& result : std::span(*stack).last(call.schema.returns().size())) {
    result = map_tensors(result, [&](const Tensor& tensor) { return views.to_device(tensor); });
  }
}

// Only CUDA's softmax takes float16 and returns float32, and autocast makes use of that.
inline void run_softmax(const OperatorHandle& op, DispatchKeySet keys, Stack* stack) {
  Call call(op.schema(), *stack);
  if (call.name.ends_with("backward_data")) {
    call.arguments[3] = call.arguments[0].toTensor().scalar_type();  // input_dtype; autograd casts the result
  } else if (call.arguments[2].toBool()) {                           // half_to_float
    call.arguments[0] = call.arguments[0].toTensor().to(kFloat);
    call.arguments[2] = false;
  }
  run_on_host(op, keys, stack);
}

}  // namespace simulated
