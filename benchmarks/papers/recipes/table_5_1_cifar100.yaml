title: Error on CIFAR-100 without REVE, with REVE on Y and with REVE
source: Thesis, table 5.1, section 5.4
claim: REVE lowers the error of every network; on Y it sometimes raises it.
like: table_5_1
job:
  data: {name: cifar100, root: data, batch_size: 128, augment: {padding: 4, crop: 32, flip: true}}
paper:
  AlexNet: {none: 48.29, REVE on Y: 48.56, REVE: 48.07}
  Inception: {none: 27.36, REVE on Y: 27.10, REVE: 26.94}
  ResNet: {none: 22.84, REVE on Y: 22.80, REVE: 22.63}
