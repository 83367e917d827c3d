"""The journal: a record of the small values that a script has seen, so that a replay can skip the work of each step.

`values`, `calls`, `batches` and `operations` decide what to record, and share a `recorder`. `journal` keeps the entries
in order, and `store` and `frames` write them to the board. In a replay, tensors that were not recorded are replaced by
*placeholders* of the right shape (`stand_ins`).

Each value is keyed by its position in training, the source text of the three innermost calling lines, and a counter.
Editing other lines, or logging at timed intervals, therefore does not break a replay. For batches and large model
outputs, only the shapes are stored. Per-rank module state and up to 128 KiB of outputs are kept for the last three
steps only.

Before a step is committed, the journal is flushed and copied to a backup host, so losing a host loses no step. Flushing
does not synchronize with the GPU.
"""
