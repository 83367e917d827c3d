"""Transport between hosts over NIXL, NVIDIA's library for point-to-point transfers over TCP or RDMA."""
