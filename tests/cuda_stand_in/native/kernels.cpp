#include "kernels.h"

#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <torch/library.h>

#include <set>

#include "gpus.h"
#include "memory.h"
#include "runtime.h"
#include "timeline.h"

namespace stand_in {
namespace {

using at::Tensor;
using c10::DispatchKey;
using c10::IValue;
using std::optional;
using Names = std::set<std::string>;

const c10::DispatchKeySet kOnCpu(DispatchKey::CPU);
const c10::DispatchKeySet kOnCuda(DispatchKey::CUDA);

// Operators without a kernel for the CPU, whose composite kernel would choose cuDNN for a device.
const Names kComposite = {"convolution", "convolution_backward"};
// Operators that read no element, so that the CPU's kernel serves as it is.
const Names kLayoutOnly = {"view",         "as_strided",      "_reshape_alias", "unfold", "set_",
                           "view_as_real", "view_as_complex", "is_set_to",      "resize_"};
// Operators for which CUDA's host needs a value from the device.
const Names kWaiting = {"_local_scalar_dense", "nonzero",  "masked_select",     "equal",
                        "_unique",             "_unique2", "unique_dim",        "unique_consecutive",
                        "_linalg_svd",         "bincount", "repeat_interleave", "_linalg_eigh"};
// Operators whose indices may be on the CPU.
const Names kIndexing = {"index", "_index_put_impl_"};

c10::Device with_index(optional<c10::Device> device) {
  at::globalContext().lazyInitDevice(kCuda);
  return c10::Device(kCuda, device_or_selected(device ? device->index() : -1));
}

void take_time_of_kernel(c10::Stream stream) {
  const char* microseconds = getenv("STANDIN_KERNEL_US");
  keep_busy(stream, (microseconds ? atof(microseconds) : 1) / 1e6);
}

// ---- kernels of our own

Tensor empty(c10::IntArrayRef size, optional<at::ScalarType> type, optional<at::Layout>, optional<at::Device> device,
             optional<bool> pinned, optional<at::MemoryFormat> format) {
  TORCH_CHECK(!pinned.value_or(false), "Only dense CPU tensors can be pinned");
  c10::DeviceGuard guard(with_index(device));
  return at::detail::empty_generic(size, &device_allocator(), kOnCuda, c10::dtype_or_default(type), format);
}

Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, optional<at::ScalarType> type,
                     optional<at::Layout>, optional<at::Device> device, optional<bool> pinned) {
  TORCH_CHECK(!pinned.value_or(false), "Only dense CPU tensors can be pinned");
  c10::DeviceGuard guard(with_index(device));
  return at::detail::empty_strided_generic(size, stride, &device_allocator(), kOnCuda, c10::dtype_or_default(type));
}

// A non-blocking copy into pinned memory arrives as late as CUDA allows.
void copy_on_completion(const Tensor& to, const Tensor& from, c10::Stream stream) {
  on_completion(stream, [target = to.tensor_data(), values = host_view(from).clone()] {
    c10::impl::ForceDispatchKeyGuard without_modes({}, c10::autograd_dispatch_keyset_with_ADInplaceOrView);
    target.copy_(values);
  });
}

Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  if (to.numel() == 0 || to.is_same(from)) return to;
  at::AutoDispatchBelowADInplaceOrView below_autograd;
  if (from._is_zerotensor()) return to.zero_();
  if (to.is_cuda()) launch_access(current_stream(to.get_device()), to, true, "copy_");
  if (from.is_cuda()) launch_access(current_stream(from.get_device()), from, false, "copy_");
  take_time_of_kernel(current_stream((to.is_cuda() ? to : from).get_device()));
  if (from.is_cuda() && !to.is_cuda()) {
    const c10::Stream stream = current_stream(from.get_device());
    if (non_blocking && is_pinned(to.const_data_ptr())) {
      copy_on_completion(to, from, stream);
      return to;
    }
    synchronize_stream(stream, "copy to host");
  } else if (to.is_cuda() && !from.is_cuda()) {
    const c10::Stream stream = current_stream(to.get_device());
    if (!non_blocking) synchronize_stream(stream, "copy to device");
    run_actions_before(end_of(stream));  // an earlier copy may fill the source
  }
  host_view(to).copy_(host_view(from));
  return to;
}

// The CPU's kernel would draw from the CPU's generator.
std::tuple<Tensor, Tensor> native_dropout(const Tensor& input, double rate, optional<bool> trains) {
  const double kept = trains.value_or(true) ? 1 - rate : 1;
  Tensor mask = input.new_empty(input.sizes(), at::kBool).bernoulli_(kept);
  return {input.mul(mask).mul_(kept ? 1 / kept : 0), mask};
}

void record_stream(Tensor& tensor, c10::Stream stream) {
  device_allocator().recordStream(tensor.storage().data_ptr(), stream);
}

// ---- all other kernels

IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(change(value.toTensor())) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  auto list = value.toList().copy();
  for (size_t index = 0; index < list.size(); index++) list.set(index, map_tensors(list.get(index), change));
  return list;
}

// One call of an operator. Its arguments are at the end of the stack, and are replaced by its results.
class Call {
 public:
  Call(const c10::OperatorHandle& op, torch::jit::Stack& stack)
      : op_(op),
        stack_(stack),
        first_(stack.size() - op.schema().arguments().size()),
        name_(op.schema().name().substr(strlen("aten::"))),
        stream_(current_stream(find_device().index())),
        waits_(kWaiting.contains(name_)) {}

  void run() {
    c10::DeviceGuard guard(stream_.device());
    if (name_ == "set_" && stack_.size() == first_ + 1) {  // the CPU's kernel would give it a storage of the CPU
      const Tensor& self = stack_.back().toTensor();
      self.set_(self.new_empty({0}));
      return;
    }
    if (kLayoutOnly.contains(name_)) return op_.redispatchBoxed(kOnCpu, &stack_);

    at::AutoDispatchBelowADInplaceOrView below_autograd;
    c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);
    const auto& arguments = op_.schema().arguments();
    for (size_t index = 0; index < arguments.size(); index++) move_to_host(arguments[index], stack_[first_ + index]);
    take_time_of_kernel(stream_);
    if (waits_) synchronize_stream(stream_, name_);
    op_.redispatchBoxed(kOnCpu, &stack_);
    for (const Operand& operand : operands_) follow_resize(operand);
    for (size_t index = first_; index < stack_.size(); index++) {
      stack_[index] = map_tensors(stack_[index], [&](const Tensor& result) { return on_device(result); });
    }
  }

 private:
  struct Operand {
    Tensor tensor;
    Tensor view;
    bool is_written;
  };

  c10::Device find_device() const {
    optional<c10::Device> device;
    for (size_t index = first_; index < stack_.size() && !device; index++) {
      if (stack_[index].isDevice()) device = stack_[index].toDevice();
      map_tensors(stack_[index], [&](const Tensor& tensor) {
        if (!device && tensor.is_cuda()) device = tensor.device();
        return tensor;
      });
    }
    TORCH_CHECK(device, "Expected a 'cpu' device type for generator but found 'cuda'");
    return with_index(device);
  }

  void move_to_host(const c10::Argument& argument, IValue& value) {
    if (value.isDevice()) value = c10::Device(c10::kCPU);
    if (argument.name() == "generator") {
      const at::Generator& otherwise = at::globalContext().defaultGenerator(stream_.device());
      value = host_generator(value.isNone() ? otherwise : value.toGenerator());
    }
    widen_softmax(argument, value);
    const bool writes = argument.alias_info() && argument.alias_info()->isWrite();
    const bool is_index = kIndexing.contains(name_) && argument.name() == "indices";
    const bool may_be_number = !writes && value.isTensor();
    value = map_tensors(value, [&](const Tensor& tensor) {
      waits_ |= is_index && (tensor.is_cpu() || tensor.scalar_type() == at::kBool);
      if (tensor.is_cpu() && (is_index || (may_be_number && tensor.dim() == 0))) return tensor;
      TORCH_CHECK(tensor.device() == stream_.device(),
                  "Expected all tensors to be on the same device, but found at least two devices, ", stream_.device(),
                  " and ", tensor.device(), "! (argument ", argument.name(), " of ", name_, ")");
      launch_access(stream_, tensor, writes, name_);
      return operands_.emplace_back(tensor, host_view(tensor), writes).view;
    });
  }

  // Only CUDA has a softmax from float16 to float32.
  void widen_softmax(const c10::Argument& argument, IValue& value) {
    if (argument.name() == "half_to_float" && value.toBool()) {
      stack_[first_] = stack_[first_].toTensor().to(at::kFloat);
      value = false;
    } else if (argument.name() == "input_dtype" && name_.ends_with("softmax_backward_data")) {
      result_type_ = value.toScalarType();
      value = stack_[first_].toTensor().scalar_type();
    }
  }

  // The CPU's kernel may have given an argument `out` another size.
  void follow_resize(const Operand& operand) const {
    const auto& [tensor, view, is_written] = operand;
    if (!is_written || (tensor.sizes() == view.sizes() && tensor.const_data_ptr() == view.const_data_ptr())) return;
    const Tensor values = view.clone();
    tensor.resize_(values.sizes()).as_strided_(values.sizes(), values.strides());
    host_view(tensor).copy_(values);
    launch_access(stream_, tensor, true, name_);
  }

  Tensor on_device(const Tensor& result) const {
    for (const Operand& operand : operands_) {
      if (operand.view.is_same(result)) return operand.tensor;
    }
    TORCH_CHECK_NOT_IMPLEMENTED(result.layout() == at::kStrided, "the stand-in for CUDA has no sparse tensors");
    const Tensor dense = result.is_non_overlapping_and_dense() ? result : result.contiguous();
    const at::ScalarType type = result_type_.value_or(dense.scalar_type());
    Tensor tensor = empty_strided(dense.sizes(), dense.strides(), type, {}, stream_.device(), {});
    host_view(tensor).copy_(dense);
    launch_access(stream_, tensor, true, name_);
    return tensor;
  }

  const c10::OperatorHandle& op_;
  torch::jit::Stack& stack_;
  const size_t first_;
  const std::string name_;
  const c10::Stream stream_;
  bool waits_;
  optional<at::ScalarType> result_type_;
  std::vector<Operand> operands_;
};

void run_on_host(const c10::OperatorHandle& op, torch::jit::Stack* stack) { Call(op, *stack).run(); }

}  // namespace

Tensor host_view(const Tensor& tensor) {
  if (!tensor.is_cuda()) return tensor;
  auto* owner = new c10::Storage(tensor.storage());
  auto release = [](void* storage) { delete static_cast<c10::Storage*>(storage); };
  c10::DataPtr data(owner->mutable_data(), owner, release, c10::kCPU);
  c10::Storage storage({}, owner->nbytes(), std::move(data), c10::GetCPUAllocator(), /*resizable=*/true);
  Tensor view = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), DispatchKey::CPU, tensor.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  view._set_conj(tensor.is_conj());
  view._set_neg(tensor.is_neg());
  return view;
}

void launch_access(c10::Stream stream, const Tensor& tensor, bool writes, const std::string& operation) {
  if (tensor.numel() == 0) return;
  int64_t elements = 1;
  for (int axis = 0; axis < tensor.dim(); axis++) elements += (tensor.size(axis) - 1) * tensor.stride(axis);
  const auto* begin = static_cast<const char*>(tensor.const_data_ptr());
  launch(stream, {tensor.storage().data(), begin, begin + elements * tensor.itemsize(), writes, operation});
}

void register_kernels() {
  auto& library = *new torch::Library(torch::Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
  library.impl("empty.memory_format", TORCH_FN(empty));
  library.impl("empty_strided", TORCH_FN(empty_strided));
  library.impl("copy_", TORCH_FN(copy));
  library.impl("native_dropout", TORCH_FN(native_dropout));
  library.impl("record_stream", TORCH_FN(record_stream));
  // Not a fallback, to which torch would prefer composite kernels that the real CUDA does not use.
  const Names own = {"empty", "empty_strided", "native_dropout"};
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const auto& full_name : dispatcher.getAllOpNames()) {
    if (!full_name.name.starts_with("aten::")) continue;
    const auto op = dispatcher.findOp(full_name);
    const std::string name = full_name.name.substr(strlen("aten::"));
    const bool runs_on_cpu = op->hasKernelForDispatchKey(DispatchKey::CPU) || kComposite.contains(name);
    if (runs_on_cpu && !own.contains(name) && !op->hasKernelForDispatchKey(DispatchKey::CUDA)) {
      library.impl(c10::toString(full_name).c_str(), torch::CppFunction::makeFromBoxedFunction<run_on_host>());
    }
  }
}

}  // namespace stand_in
