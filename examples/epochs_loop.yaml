name: epochs_loop
loop: {name: "examples.epochs_loop:main"}
exchange: {method: gosgd}
train: {epochs: 12}
run: {workers: 4}
