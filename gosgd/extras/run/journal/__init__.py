"""The small values that a script has seen, from which it replays its steps without their work.

`values`, `calls`, `batches` and `operations` say what is recorded, and share a `recorder`. `journal` keeps the entries
in order, and `store` and `frames` put them on the board.

Each value is keyed by its position in training, the text of the three innermost calling lines, and a counter. Edits to
other lines, or logging at timed intervals, therefore do not break a replay. For batches and large model outputs, only
the shapes are stored. Per-rank module state and up to 128 KiB of outputs are kept for the last three steps only.

Before a step is committed, the journal is flushed and copied to a backup host, so losing a host loses no step. Flushing
does not synchronize with the GPU.
"""
