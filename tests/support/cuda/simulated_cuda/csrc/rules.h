// Where CUDA's kernels differ from the CPU's: what they refuse, and when the host waits for them.
// These rules are not derived from torch's build for CUDA, so they are incomplete.
#pragma once

#include <ATen/core/function_schema.h>
#include <ATen/core/stack.h>

#include <set>
#include <span>

#include "host_views.h"

namespace simulated {

using Names = std::set<std::string_view>;

// The host needs a value that the kernel computes: the result, its shape, or an error code.
inline const Names kWaiting = {
    "_local_scalar_dense", "equal", "nonzero", "masked_select", "bincount", "_unique", "_unique2", "unique_dim",
    "unique_consecutive", "unique_dim_consecutive", "_linalg_svd", "_linalg_eigh", "linalg_eig", "_coalesce"};
inline const Names kMatrixProducts = {"mm", "addmm", "bmm", "baddbmm", "addmv", "dot"};
inline const Names kFusedOptimizers = {"_fused_adam_", "_fused_adamw_"};
inline const Names kShifts = {"bitwise_left_shift", "bitwise_right_shift"};
inline const Names kCpuOnly = {"histogram", "_histogramdd_bin_edges"};

template <class Visit>
void for_each_tensor(const IValue& value, const Visit& visit) {
  if (value.isTensor() && value.toTensor().defined()) {
    visit(value.toTensor());
  } else if (value.isList()) {
    for (const IValue& item : value.toListRef()) for_each_tensor(item, visit);
  }
}

// One call of an operator.
struct Call {
  const FunctionSchema& schema;
  std::span<IValue> arguments;
  std::string_view name;

  Call(const FunctionSchema& schema, torch::jit::Stack& stack)
      : schema(schema),
        arguments(std::span(stack).last(schema.arguments().size())),
        name(std::string_view(schema.name()).substr(schema.name().find("::") + 2)) {}

  // The indices of `tensor[indices]`, which may be on the CPU.
  bool are_indices(size_t place) const {
    return arguments[place].isList() && schema.arguments()[place].name() == "indices";
  }

  bool is_written(size_t place) const {
    const AliasInfo* alias = schema.arguments()[place].alias_info();
    return alias && alias->isWrite();
  }

  std::optional<Device> device() const {
    std::optional<Device> found;
    for (const IValue& argument : arguments) {
      if (argument.isDevice() && argument.toDevice().is_cuda()) return with_index(argument.toDevice());
      for_each_tensor(argument, [&](const Tensor& tensor) {
        if (!found && tensor.is_cuda()) found = tensor.device();
      });
    }
    return found;
  }
};

inline void check_same_device(const Call& call, Device device) {
  for (size_t place = 0; place < call.arguments.size(); place++) {
    for_each_tensor(call.arguments[place], [&](const Tensor& tensor) {
      if (tensor.device() == device) return;
      bool is_scalar = tensor.dim() == 0 && !call.is_written(place) && !call.arguments[place].isList();
      TORCH_CHECK(tensor.is_cpu() && (is_scalar || call.are_indices(place)),
                  "Expected all tensors to be on the same device, but found ", device, " and ", tensor.device(), " (",
                  call.name, ", argument ", call.schema.arguments()[place].name(), ")");
    });
  }
}

inline bool same_layout(const Tensor& one, const Tensor& other) {
  if (one.dtype() != other.dtype() || one.sizes() != other.sizes() || !other.is_non_overlapping_and_dense()) return false;
  for (int axis = 0; axis < one.dim(); axis++) {
    if (one.size(axis) != 1 && one.stride(axis) != other.stride(axis)) return false;
  }
  return true;
}

inline void check_supported(const Call& call) {
  TORCH_CHECK_NOT_IMPLEMENTED(!kCpuOnly.contains(call.name), "Could not run '", call.name, "' on the 'CUDA' backend");
  if (kMatrixProducts.contains(call.name)) {
    ScalarType type = call.arguments[0].toTensor().scalar_type();
    TORCH_CHECK_NOT_IMPLEMENTED(!isIntegralType(type, true), call.name, "_cuda not implemented for '", type, "'");
  }
  if (kShifts.contains(call.name) && call.arguments.size() == 3 && call.arguments[0].isTensor()) {
    TORCH_CHECK(call.arguments[0].toTensor().dtype() == call.arguments[2].toTensor().dtype(),
                "CUDA converts to the dtype of `out` before it shifts, and a CPU afterwards");
  }
  if (kFusedOptimizers.contains(call.name)) {
    auto parameters = call.arguments[0].toListRef();
    for (const IValue& others : call.arguments.subspan(1, 3)) {
      for (size_t i = 0; i < parameters.size(); i++) {
        TORCH_CHECK(same_layout(parameters[i].toTensor(), others.toListRef()[i].toTensor()),
                    "params, grads, exp_avgs, and exp_avg_sqs must have same dtype, device, and layout");
      }
    }
  }
}

inline bool host_waits(const Call& call) {
  if (call.name == "repeat_interleave") return call.arguments[1].isNone();  // no output_size
  bool waits = kWaiting.contains(call.name);
  for (size_t place = 0; place < call.arguments.size(); place++) {
    if (!call.are_indices(place)) continue;
    // A CPU scalar at a mask is a masked fill. Otherwise masks go through nonzero, and CPU indices or values are copied.
    bool fills = call.name == "_index_put_impl_" && call.arguments[2].toTensor().is_cpu();
    for_each_tensor(call.arguments[place], [&](const Tensor& index) {
      waits |= index.is_cpu() || (index.scalar_type() == kBool ? !fills : fills);
    });
  }
  return waits;
}

}  // namespace simulated
