# Simulated time gives the eight workers equal speeds, as on eight GPUs, however many cores they share.
title: PerSyn and GoSGD on CIFAR-10 with the full network and 20,000 steps per worker
source: Thesis, figures 2.4 and 2.6, section 2.5.2
claim: PerSyn has a slightly lower training loss. The accuracies are equivalent at rho = 0.01, and GoSGD's is higher at 0.4.
like: figure_2_4
job:
  simulate: {step_time: 0.01, jitter: 0.1}
arms:
  # Not in the thesis, whose learning rate is too high for a batch of 16. This one follows the linear scaling rule.
  one worker at lr 0.0125: {run: {workers: 1}, optimizer: {lr: 0.0125}}
scales:
  cpu:
    seeds: 1
    arms: [PerSyn 0.4, GoSGD 0.4, PerSyn 0.01, GoSGD 0.01, one worker, one worker at lr 0.0125]
    change: {model: {width: 1.0}, train: {steps: 20000}, run: {log_every: 500, eval_every: 1000}}
    less: ""
