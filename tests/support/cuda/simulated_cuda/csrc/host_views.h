// CPU tensors over the memory of a device's tensors, for the CPU's kernels.
// The device's tensors are not relabelled for that, because other threads may be using them.
#pragma once

#include <ATen/SparseTensorImpl.h>
#include <ATen/core/Tensor.h>

#include "memory.h"

namespace simulated {
using at::Tensor;

inline at::SparseTensorImpl& sparse_parts(const Tensor& tensor) {
  return *static_cast<at::SparseTensorImpl*>(tensor.unsafeGetTensorImpl());
}

// The views of one call of an operator.
class HostViews {
 public:
  Tensor to_host(const Tensor& tensor) {
    if (!tensor.defined()) return tensor;
    auto [place, is_new] = views_.try_emplace(tensor.unsafeGetTensorImpl(), tensor);
    if (is_new && tensor.is_cuda()) {
      place->second = blank(tensor, kCPU);
      assign(place->second, tensor);
    }
    originals_.try_emplace(place->second.unsafeGetTensorImpl(), tensor);
    return place->second;
  }

  // A kernel's result. If it is one of the arguments, the kernel may have resized it.
  Tensor to_device(const Tensor& result) {
    if (!result.defined()) return result;
    auto original = originals_.find(result.unsafeGetTensorImpl());
    Tensor tensor = original == originals_.end() ? blank(result, kCUDA) : original->second;
    if (tensor.is_cuda()) assign(tensor, result);
    return tensor;
  }

 private:
  Tensor blank(const Tensor& like, DeviceType type) {
    bool host = type == kCPU;
    if (like.is_sparse()) {
      DispatchKeySet keys(host ? DispatchKey::SparseCPU : DispatchKey::SparseCUDA);
      return at::detail::make_tensor<at::SparseTensorImpl>(keys, like.dtype());
    }
    Storage storage = host ? host_storage(like.storage()) : device_storage(like.storage());
    DispatchKeySet keys(host ? DispatchKey::CPU : DispatchKey::CUDA);
    Tensor tensor = at::detail::make_tensor<TensorImpl>(std::move(storage), keys, like.dtype());
    tensor._set_conj(like.is_conj());
    tensor._set_neg(like.is_neg());
    return tensor;
  }

  // Give a tensor the shape and memory of its counterpart on the other side.
  void assign(const Tensor& tensor, const Tensor& from) {
    if (from.is_sparse()) {
      auto &to = sparse_parts(tensor), &parts = sparse_parts(from);
      auto convert = [&](const Tensor& part) { return tensor.is_cuda() ? to_device(part) : to_host(part); };
      to.set_allow_tensor_metadata_change(true);
      to.raw_resize_(parts.sparse_dim(), parts.dense_dim(), from.sizes());
      to.set_indices_and_values_unsafe(convert(parts.indices()), convert(parts.values()));
      to.set_coalesced(parts.coalesced());
      return;
    }
    TensorImpl* to = tensor.unsafeGetTensorImpl();
    if (tensor.is_cuda()) {
      Storage storage = device_storage(from.storage());
      if (!storage.is_alias_of(tensor.storage())) to->set_storage_keep_dtype(storage);
    }
    if (to->sizes() != from.sizes() || to->strides() != from.strides() || to->storage_offset() != from.storage_offset()) {
      to->set_sizes_and_strides(from.sizes(), from.strides(), from.storage_offset());
    }
  }

  // Views of one storage share one, because kernels check their arguments for overlap.
  Storage host_storage(const Storage& device) {
    Storage& host = counterparts_[device.unsafeGetStorageImpl()];
    if (!host) {
      DataPtr borrowed(device.mutable_data(), Device(kCPU));
      host = Storage(Storage::use_byte_size_t(), device.nbytes(), std::move(borrowed), GetCPUAllocator(), true);
      counterparts_[host.unsafeGetStorageImpl()] = device;
    }
    return host;
  }

  Storage device_storage(const Storage& host) {
    Storage& device = counterparts_[host.unsafeGetStorageImpl()];
    if (device && device.data() == host.data()) return device;
    // The kernel has allocated this memory. It now belongs to the device.
    DataPtr allocated = host.set_data_ptr(DataPtr(host.mutable_data(), Device(kCPU)));
    DataPtr adopted = DeviceMemory::get().adopt(std::move(allocated), host.nbytes());
    if (device) {
      device.set_data_ptr_noswap(std::move(adopted));
      device.set_nbytes(host.nbytes());
    } else {
      device = Storage(Storage::use_byte_size_t(), host.nbytes(), std::move(adopted), &DeviceMemory::get(), true);
      counterparts_[device.unsafeGetStorageImpl()] = host;
    }
    return device;
  }

  std::map<TensorImpl*, Tensor> views_, originals_;
  std::map<StorageImpl*, Storage> counterparts_;
};

}  // namespace simulated
