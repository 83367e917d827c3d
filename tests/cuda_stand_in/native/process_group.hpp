// The parts of the backend "nccl" that torch needs in C++. nccl.py does the work. Only module.cpp includes this.
#pragma once

#include <c10/core/StreamGuard.h>
#include <pybind11/chrono.h>
#include <torch/csrc/utils/pybind.h>

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "gpus.h"
#include "kernels.h"
#include "timeline.h"

namespace stand_in {

using Tensors = std::vector<at::Tensor>;
using TensorLists = std::vector<Tensors>;
using WorkPointer = c10::intrusive_ptr<c10d::Work>;

// A kernel of NCCL. It blocks its stream until `finish_with` is called.
class NcclWork final : public c10d::Work {
 public:
  NcclWork(const Tensors& read, Tensors written, c10::Stream stream, bool blocks_host)
      : written_(std::move(written)), stream_(stream), blocks_host_(blocks_host) {
    wait_on_stream(stream, end_of(current_stream(stream.device_index())));
    begins_at = end_of(stream).time;
    for (const auto& tensor : read) launch_on_stream(tensor, false);
    for (const auto& tensor : written_) launch_on_stream(tensor, true);
    blocker_ = block(stream);
    end_ = end_of(stream);
    future_ = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::vector{stream.device()});
  }

  // An empty `error` means success.
  void finish_with(const std::string& error) {
    c10::StreamGuard guard(stream_);
    unblock(blocker_);
    if (error.empty()) {
      future_->markCompleted(written_);
      finish();
    } else {
      auto failure = std::make_exception_ptr(c10::DistBackendError({__func__, __FILE__, __LINE__}, error));
      future_->setError(failure);
      finish(failure);
    }
  }

  // Later kernels compute at once here, so the host always has to wait. That is logged only where NCCL's would wait.
  bool wait(std::chrono::milliseconds timeout) override {
    Work::wait(timeout);
    wait_on_stream(current_stream(stream_.device_index()), end_);
    if (blocks_host_ || timeout != kNoTimeout) {
      log_wait(stream_.device_index(), "nccl");
      stand_in::synchronize(end_);
    }
    return true;
  }

  bool isCompleted() override { return Work::isCompleted() && query(end_); }
  Tensors result() override { return written_; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return future_; }

  double begins_at;  // on the monotonic clock

 private:
  void launch_on_stream(const at::Tensor& tensor, bool writes) {
    launch_access(stream_, tensor, writes, "nccl");
    tensor.record_stream(stream_);
  }

  Tensors written_;
  c10::Stream stream_;
  bool blocks_host_;
  Blocker blocker_;
  Point end_;
  c10::intrusive_ptr<c10::ivalue::Future> future_;
};

// Passes every operation to the method `_begin` of its subclass in Python.
class NcclBackend final : public c10d::Backend {
 public:
  using Backend::Backend;

#define WITH_ONE_ARGUMENT(name, Options) \
  WorkPointer name(Tensors& tensors, const c10d::Options& options) override { return begin(#name, options, tensors); }
#define WITH_TWO_ARGUMENTS(name, Outputs, Inputs, Options)                                    \
  WorkPointer name(Outputs& outputs, Inputs& inputs, const c10d::Options& options) override { \
    return begin(#name, options, outputs, inputs);                                            \
  }
  WITH_ONE_ARGUMENT(broadcast, BroadcastOptions)
  WITH_ONE_ARGUMENT(allreduce, AllreduceOptions)
  WITH_ONE_ARGUMENT(allreduce_coalesced, AllreduceCoalescedOptions)
  WITH_ONE_ARGUMENT(reduce, ReduceOptions)
  WITH_TWO_ARGUMENTS(allgather, TensorLists, Tensors, AllgatherOptions)
  WITH_TWO_ARGUMENTS(_allgather_base, at::Tensor, at::Tensor, AllgatherOptions)
  WITH_TWO_ARGUMENTS(allgather_into_tensor_coalesced, Tensors, Tensors, AllgatherOptions)
  WITH_TWO_ARGUMENTS(gather, TensorLists, Tensors, GatherOptions)
  WITH_TWO_ARGUMENTS(scatter, Tensors, TensorLists, ScatterOptions)
  WITH_TWO_ARGUMENTS(reduce_scatter, Tensors, TensorLists, ReduceScatterOptions)
  WITH_TWO_ARGUMENTS(_reduce_scatter_base, at::Tensor, at::Tensor, ReduceScatterOptions)
  WITH_TWO_ARGUMENTS(reduce_scatter_tensor_coalesced, Tensors, Tensors, ReduceScatterOptions)
  WITH_TWO_ARGUMENTS(alltoall, Tensors, Tensors, AllToAllOptions)
#undef WITH_ONE_ARGUMENT
#undef WITH_TWO_ARGUMENTS

  WorkPointer alltoall_base(at::Tensor& output, at::Tensor& input, std::vector<int64_t>& output_sizes,
                            std::vector<int64_t>& input_sizes, const c10d::AllToAllOptions& options) override {
    return begin("alltoall_base", options, output, input, output_sizes, input_sizes);
  }

  // NCCL has no tags.
  WorkPointer send(Tensors& tensors, int rank, int) override { return begin("send", 0, tensors, rank); }
  WorkPointer recv(Tensors& tensors, int rank, int) override { return begin("recv", 0, tensors, rank); }
  WorkPointer barrier(const c10d::BarrierOptions& options) override { return begin("barrier", options); }

  void abort() override { end(true); }
  void shutdown() override { end(false); }
  const std::string getBackendName() const override { return "nccl"; }
  void setTimeout(std::chrono::milliseconds) override {}
  void setSequenceNumberForGroup() override {}
  uint64_t getSequenceNumberForGroup() override { return operations_; }

 private:
  template <class... Arguments>
  WorkPointer begin(const char* name, Arguments... arguments) {
    py::gil_scoped_acquire interpreter;
    ++operations_;
    py::object work = py::cast(this).attr("_begin")(name, std::move(arguments)...);
    return work.is_none() ? WorkPointer() : WorkPointer(work.cast<c10::intrusive_ptr<NcclWork>>());
  }

  std::atomic<uint64_t> operations_ = 0;

  void end(bool aborts) {
    py::gil_scoped_acquire interpreter;
    py::cast(this).attr("_end")(aborts);
  }
};

// The base classes must be known to Python by then.
inline void define_process_group(py::module_ module) {
  py::class_<NcclBackend, c10d::Backend, c10::intrusive_ptr<NcclBackend>>(module, "NcclBackend")
      .def(py::init([](int rank, int size) { return c10::make_intrusive<NcclBackend>(rank, size); }));
  py::class_<NcclWork, c10d::Work, c10::intrusive_ptr<NcclWork>>(module, "NcclWork")
      .def(py::init([](Tensors read, Tensors written, c10::Stream stream, bool blocks_host) {
        return c10::make_intrusive<NcclWork>(read, written, stream, blocks_host);
      }))
      .def_readonly("begins_at", &NcclWork::begins_at)
      .def("finish_with", &NcclWork::finish_with, py::call_guard<py::gil_scoped_release>());
}

}  // namespace stand_in
