"""The small values that a script has seen, from which it replays its steps without their work.

`values`, `calls`, `batches` and `operations` say what is recorded, and share a `recorder`. `journal` keeps the entries
in order, and `store` and `frames` put them on the board.
"""
