"""The CUDA emulator, which replaces the `cuda` devices and the `nccl` backend of torch's CUDA build.

It uses host memory and CPU kernels. docs/reference/gpus.md lists what it can test.
site/sitecustomize.py installs it while torch is imported. These environment variables configure it:

    STANDIN_GPUS            number of emulated GPUs, up to 8; the emulator is off without it
    STANDIN_MIB             GPU memory; this and the next two take one value for all GPUs or a list such as 160,80
    STANDIN_NAMES           device name
    STANDIN_CAPABILITY      compute capability; 7.0 avoids bfloat16, which is slow on many CPUs
    STANDIN_LOG             file that logs each sync, race, oom, context, communicator, nccl and hang with its caller
    STANDIN_KERNEL_US       duration of a kernel, 1 µs by default; torch.cuda._sleep(n) adds n nanoseconds
    STANDIN_NCCL_MIB        memory of a NCCL communicator outside torch's caching allocator
    STANDIN_NCCL_FAILS_ON   index of a GPU on which NCCL cannot connect
    STANDIN_DRIVER_ERROR    error message with which CUDA initialization fails
    STANDIN_NO_PEERS        disables peer access
    STANDIN_NO_IPC          disables CUDA IPC
    STANDIN_NO_PAGE_LOCKS   disables pinned memory

In the log, consecutive CPU-GPU synchronizations appear as one event. FSDP and Lightning cause races even without gosgd,
so compare your log with one from torchrun.
"""
