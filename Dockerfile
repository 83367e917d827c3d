# An image for `gosgd launch kubernetes`; see docs/guide/clusters.md. Build it in a clone of gosgd:
#   docker build -t registry.example/team/train:1 .
# torch's wheels bring the libraries of CUDA, and the node provides the driver.
ARG BASE=python:3.14-slim-bookworm
FROM ${BASE}

# torch.compile and Triton need a compiler. Without the verbs libraries, NCCL and UCX silently use TCP on InfiniBand.
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ ibverbs-providers libibverbs1 librdmacm1 \
    && rm -rf /var/lib/apt/lists/*

# torch has a layer of its own, so that a change of gosgd does not download it again.
COPY constraints.txt /opt/gosgd/
# The default build needs a recent driver. For an older one, give the index of an older CUDA version. Such an index may
# lack the pinned versions of torch's dependencies, so only the next layer applies those.
ARG TORCH_INDEX_URL=
RUN grep '^torch==' /opt/gosgd/constraints.txt > /opt/torch.txt \
    && pip install --no-cache-dir ${TORCH_INDEX_URL:+--index-url "$TORCH_INDEX_URL"} -r /opt/torch.txt

ARG EXTRAS=cluster,data,demo,plots
COPY . /opt/gosgd
RUN pip install --no-cache-dir -c /opt/gosgd/constraints.txt "/opt/gosgd[${EXTRAS}]"

ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility PYTHONUNBUFFERED=1
WORKDIR /storage
CMD ["gosgd", "doctor"]
