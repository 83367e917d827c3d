# The order in which `python -m benchmarks.papers continue` trains, at the scale cpu. See `Stage` in plan.py.
- {recipe: table_4_1_mlp, seeds: 1}
- {recipe: figure_2_3_readings}
- {recipe: vcl_table_1_cpu}
- {recipe: figure_2_5}
- {recipe: figure_5_3}
- {recipe: table_4_1_mlp, arms: [none, weight decay, dropout, SHADE, mean_square]}
- {recipe: table_4_1_mlp}
- {recipe: figure_2_4_full}
- {recipe: table_3_1_full}
