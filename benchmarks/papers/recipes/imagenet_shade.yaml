# The thesis gives neither the size of the images nor the weight of SHADE, which sums over about 50,000 channels here.
# It starts from torchvision's weights. The evaluation at step 0 is that of WELDON before fine-tuning.
title: Accuracy on ImageNet of ResNet-101 with WELDON, fine-tuned without and with SHADE
source: Thesis, section 4.4.2
claim: Fine-tuning with SHADE raises the accuracy from 78.51 to 80.14 %, and the top-5 accuracy from 94.65 to 95.35 %.
shows: table
across: network
job:
  data:
    name: image_folder
    root: imagenet
    test_root: imagenet/val
    test_labels: LOC_val_solution.csv
    size: 256
    batch_size: 16
    augment: {crop: 224, min_area: 0.08, flip: true}
  task: {name: classification, top_k: 5}
  model: {name: pretrained, path: microsoft/resnet-101, classifier: weldon}
  optimizer: {name: sgd, lr: 1.0e-5, momentum: 0.9}
  exchange: {method: none}
  train: {epochs: 8}
  run: {workers: 1, log_every: 20, eval_every: 20000, tensorboard: false}
rows:
  WELDON: {}
arms:
  none: {}
  SHADE: {regularizers: [{name: shade, weight: 1.0e-6}]}
control: none
paper:
  WELDON: {SHADE: 80.14}
scales:
  smoke: {over: {data: {batch_size: 4}, model: {path: small-resnet}, train: {steps: 3}}}
  cpu: {change: {train: {steps: 200}, run: {eval_at_start: false}}, less: 200 steps.}
  paper: {}
