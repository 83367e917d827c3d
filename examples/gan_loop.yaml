name: gan_loop
loop: {name: "examples.gan_loop:main"}
exchange: {method: gosgd, rho: auto}
train: {steps: 500}
run: {workers: 4, eval_every: 100}
simulate: {step_time: 100ms, jitter: 0.5, bandwidth: 4Mbit/s}
