# An image for `gosgd launch kubernetes`; see docs/clusters.md. Build it in a clone of gosgd:
#   docker build -t registry.example/team/train:1 .
# torch's wheels bring the libraries of CUDA, and the node provides the driver.
ARG BASE=python:3.11-slim-bookworm
FROM ${BASE}

# torch.compile and Triton need a compiler.
RUN apt-get update && apt-get install -y --no-install-recommends g++ && rm -rf /var/lib/apt/lists/*

# torch has a layer of its own, so that a change of gosgd does not download it again.
COPY constraints.txt /opt/gosgd/
RUN pip install --no-cache-dir -c /opt/gosgd/constraints.txt torch

ARG EXTRAS=cluster,data,demo,plots
COPY . /opt/gosgd
RUN pip install --no-cache-dir -c /opt/gosgd/constraints.txt "/opt/gosgd[${EXTRAS}]"

ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility PYTHONUNBUFFERED=1
WORKDIR /storage
CMD ["gosgd", "doctor"]
