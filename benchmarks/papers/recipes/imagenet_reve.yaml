# The thesis gives only the number of epochs. The optimizer is that of section 4.4.2, and REVE's weight that for CIFAR.
# The classifier has 1,000 x 2,048 weights, so it is decomposed only every 20 steps, as footnote 3 of section 5.4 allows.
title: Accuracy on ImageNet of ResNet-101 with WELDON, fine-tuned without and with REVE
source: Thesis, section 5.4.3
claim: One epoch with REVE raises the accuracy from 78.51 to 79.87 %, and the top-5 accuracy from 94.65 to 95.43 %.
like: imagenet_shade
job:
  train: {epochs: 1}
arms:
  REVE: {regularizers: [{name: reve, weight: 1.0e-4, refresh: 20}]}
paper:
  WELDON: {REVE: 79.87}
scales:
  smoke: {arms: [none, REVE]}
  cpu: {arms: [none, REVE]}
  paper: {arms: [none, REVE]}
