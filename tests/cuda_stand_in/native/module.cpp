// The Python module. Its import registers the stand-in with torch.
#include <ATen/detail/CUDAHooksInterface.h>

#include <torch/csrc/distributed/c10d/reducer_timer.hpp>

#include "log.h"
#include "memory.h"
#include "process_group.hpp"
#include "runtime.h"

// torch's wheel lacks gloo's headers, so this declares its registry with the base class of the results.
namespace gloo {
class Context;
}
namespace c10d {
c10::Registry<c10::DeviceType, stand_in::WorkPointer, std::shared_ptr<gloo::Context>, stand_in::Tensors&, ReduceOp,
              uint32_t, uint64_t, std::chrono::milliseconds>*
GlooAllreduceRegistry();
}

namespace stand_in {
namespace {

py::handle python_caller;

void set_caller(py::object function) {
  python_caller = function.release();
  describe_caller = []() -> std::string {
    if (!Py_IsInitialized() || !PyGILState_GetThisThreadState()) return "";  // a thread of torch
    py::gil_scoped_acquire interpreter;
    return python_caller().cast<std::string>();
  };
}

// DDP's timer and gloo's all-reduce have versions for CUDA in the libraries that are hidden.
void register_distributed() {
  auto timer = [](c10::Device) { return c10d::TimerRegistry()->Create(c10::kCPU, c10::Device(c10::kCPU)); };
  c10d::TimerRegistry()->Register(kCuda, timer);
  auto allreduce = [](std::shared_ptr<gloo::Context> context, Tensors& tensors, auto... others) {
    synchronize(end_of(current_stream(tensors[0].get_device())));
    return c10d::GlooAllreduceRegistry()->Create(c10::kCPU, context, tensors, others...);
  };
  c10d::GlooAllreduceRegistry()->Register(kCuda, allreduce);
}

void resize_storage(const at::Tensor& tensor, size_t bytes) {
  c10::DeviceGuard guard(tensor.device());
  const c10::Storage& storage = tensor.storage();
  c10::DataPtr data = device_allocator().allocate(bytes);
  if (size_t kept = std::min(bytes, storage.nbytes())) memcpy(data.get(), storage.data(), kept);
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(bytes);
}

}  // namespace

PYBIND11_MODULE(_cuda_stand_in, module) {
  register_runtime();
  register_kernels();
  register_distributed();
  module.def("define_process_group", [module] { define_process_group(module); });
  module.def("set_caller", set_caller);
  module.def("log_event", log_event);

  module.def("listed_gpus", listed_gpus);
  module.def("start_driver", start_driver);
  module.def("is_bad_fork", is_bad_fork);
  module.def("gpu_of", gpu_of);
  module.def("capacity_of", capacity_of);
  module.def("initialize", [] { at::globalContext().lazyInitDevice(kCuda); });
  module.def("default_generator", [](int device) { return at::detail::getCUDAHooks().getDefaultGenerator(device); });

  module.def("keep_busy", [](double seconds) { keep_busy(current_stream(), seconds); });
  module.def("block", block);
  module.def("unblock", unblock);
  module.def("set_sync_debug_mode", set_sync_debug_mode);

  module.def("host_view", host_view);
  module.def("resize_storage", resize_storage);
  module.def("empty_cache", [] { device_allocator().emptyCache({0, 0}); }, py::call_guard<py::gil_scoped_release>());
  module.def("set_memory_fraction", set_memory_fraction);
  module.def("memory_fraction", memory_fraction);
  module.def("take_outside_memory", take_outside_memory);
  module.def("return_outside_memory", return_outside_memory);
}

}  // namespace stand_in
