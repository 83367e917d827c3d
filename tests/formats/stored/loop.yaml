name: loop
loop: {name: "stored_loop:main"}
exchange: {method: diloco, tau: 3, compress: int4, outer_lr: 1, outer_momentum: 0}
run: {allow: [low_precision_weights]}
