title: Error on SVHN without REVE, with REVE on Y and with REVE
source: Thesis, table 5.2, section 5.4
claim: REVE lowers the error of every network; on Y it sometimes raises it.
like: table_5_1
job:
  data: {name: svhn, root: data, batch_size: 128, augment: {padding: 4, crop: 32, flip: false}}
paper:
  AlexNet: {none: 7.68, REVE on Y: 6.78, REVE: 6.55}
  Inception: {none: 3.78, REVE on Y: 3.52, REVE: 3.29}
  ResNet: {none: 3.27, REVE on Y: 3.43, REVE: 3.21}
