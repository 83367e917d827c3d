# Measured by gosgd calibrate, for --cluster of gosgd compare and gosgd explain. Times are in seconds.
format_version: 1
job: sleeping
device: cpu
nodes: [vm, vm, vm, vm]
step_time: [0.342, 0.33, 0.339, 0.489]
jitter: 0.0473
backward_fraction: 0.649
bandwidth: [38.9Mbit/s, 39Mbit/s, 39Mbit/s, 39Mbit/s]
latency: 0.00196
workers_per_node: 1
gpus_per_worker: 1
model_size: 4202496B
model_shapes: {512x512: 4, 512x1: 4}
write_time: {none: 0.000148, float16: 0.000196, bfloat16: 0.000222, int8: 0.00364, int4: 0.0281, int2: 0.143, sign: 0.00195,
  topk: 0.109, modulo: 0.0684, async_diloco: 0.124}
merge_time: {none: 0.000144, float16: 0.000925, bfloat16: 0.000332, int8: 0.00168, int4: 0.000893, int2: 0.0335, sign: 0.000746,
  topk: 0.000711, modulo: 0.0484, async_diloco: 0.0133}
powersgd_time: {rank1: 0.031, rank4: 0.0328, rank16: 0.03, rank64: 0.0745, rank1_bfloat16: 0.00643, rank4_bfloat16: 0.0154,
  rank16_bfloat16: 0.0457, rank64_bfloat16: 0.174}
orthogonalize_time: 0.821
