name: gpt_loop
loop: {name: "examples.gpt_loop:main", lr: 0.003}
exchange: {method: gosgd, rho: auto}
train: {steps: 300}
run: {workers: 2, eval_every: 100}
