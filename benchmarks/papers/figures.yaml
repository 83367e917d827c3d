# Every figure and table of the papers, for the index of the results. See `Figure` in result_index.py.
- name: Thesis, figure 2.1
  recipe: figure_2_1
  paper: larger batches converge in fewer steps
- name: Thesis, figures 2.3 and A.1 to A.3
  recipe: figure_2_3
  results: {figure_2_3: "in the ranking, but our gap is larger"}
  compares: consensus error of GoSGD and PerSyn at ρ = 0.4
  arms: [GoSGD rho=0.4, PerSyn rho=0.4]
  key: level
  paper: equal on average (2.3); GoSGD's is higher (appendix)
- name: Thesis, figure 2.4
  recipe: figure_2_4
  results: {figure_2_4_full: "in the ranking, but PerSyn's lead is large", figure_2_4: "yes"}
  compares: training loss of PerSyn and GoSGD at ρ = 0.4, and of one worker
  arms: [PerSyn 0.4, GoSGD 0.4, one worker]
  key: training_loss
  paper: rises in this order
- name: Thesis, figure 2.5
  recipe: figure_2_5
  results: {figure_2_5: "in the ranking, but the gap is small"}
  compares: simulated seconds of GoSGD and synchronous EASGD for the same steps
  arms: [GoSGD, "EASGD, synchronous"]
  key: simulated_seconds
  paper: GoSGD is much faster
- name: Thesis, figure 2.6
  recipe: figure_2_6
  results: {figure_2_4_full: "no, PerSyn leads at both rates", figure_2_4: too short to tell}
  compares: accuracy of PerSyn and GoSGD at ρ = 0.01, and at 0.4
  arms: [PerSyn 0.01, GoSGD 0.01, PerSyn 0.4, GoSGD 0.4]
  key: accuracy
  paper: equivalent at 0.01; GoSGD's is higher at 0.4
- name: Thesis, figure 2.6b
  recipe: figure_2_6
  paper: accuracy of PerSyn and GoSGD at ρ = 0.1
- name: Thesis, figure 3.1
  paper: AlexNet's filters form pairs of opposite sign (from Shang et al.)
- name: Thesis, table 3.1
  recipe: table_3_1
  results: {table_3_1_full: "", table_3_1: in the ranking}
  compares: accuracy of ReLU and MaxMin, 30K parameters
  row: 30K
  arms: [Simple CNN, MaxMin CNN]
- name: Thesis, table 4.1; SHADE, table 1
  recipe: table_4_1
  results: {table_4_1_mlp: "SHADE leads, but by less, and `mean_square` gains as much"}
  compares: accuracy of the MLP without and with SHADE
  row: MLP
  arms: [none, SHADE]
- name: Thesis, section 4.4.2
  recipe: imagenet_shade
  compares: accuracy on ImageNet before and after SHADE
  paper: 78.51, 80.14
- name: Thesis, figure 4.2a; SHADE, figure 2a
  recipe: figure_4_2a
  results: {figure_4_2a: "yes, but `mean_square` gains almost as much"}
  compares: accuracy without and with SHADE, 250 images of MNIST-M
  row: "250"
  arms: [none, SHADE]
  paper: 10 to 15 points more
- name: Thesis, figure 4.2b; SHADE, figure 2b
  recipe: figure_4_2b
  compares: accuracy with SHADE on 4,000 images of CIFAR-10
  row: "4,000"
  arms: [none, SHADE]
  paper: 6 points more
- name: Thesis, table 4.2; SHADE, table 2
  recipe: table_4_2
  results: {table_4_1_mlp table_4_2: "in the trend, but ours loses more"}
  compares: accuracy of the MLP with ReLU and with a binary first layer
  row: MLP
  arms: [ReLU, layer 1]
- name: Thesis, figure 5.1; SHADE, figures 3 and 4
  recipe: figure_5_1
  results: {table_4_1_mlp figure_5_1: "not in the MLP, but in an accurate CNN"}
  paper: the inputs of the classifier have two modes
- name: Thesis, table 5.1, CIFAR-10
  recipe: table_5_1
  results: {table_5_1: in the ranking}
  compares: error of AlexNet without and with REVE
  row: AlexNet
  arms: [none, REVE]
- name: Thesis, table 5.1, CIFAR-100
  recipe: table_5_1_cifar100
  compares: error of AlexNet without and with REVE
  row: AlexNet
  arms: [none, REVE]
- name: Thesis, table 5.2, SVHN
  recipe: table_5_2
  compares: error of AlexNet without and with REVE
  row: AlexNet
  arms: [none, REVE]
- name: Thesis, figure 5.3
  recipe: figure_5_3
  results: {table_4_1_mlp figure_5_3: "no, in an MLP", figure_5_3: "no, in a short run"}
  compares: test loss without and with REVE
  row: MLP
  arms: [none, REVE]
  key: loss
  paper: lower with REVE
- name: Thesis, section 5.4.3
  recipe: imagenet_reve
  compares: accuracy on ImageNet before and after REVE
  paper: 78.51, 79.87
- name: VCL, figure 1
  paper: activations have several modes with VCL
- name: VCL, figure 2
  paper: one unit separates two clusters if each has over 21 % of the samples
- name: VCL, table 1
  recipe: vcl_table_1
  results: {vcl_table_1_cpu: "in the ranking, within the noise"}
  compares: seconds of 100 steps on a CPU, plain, with batch normalization and with VCL
  arms: [none, batch normalization, VCL]
- name: VCL, table 2, CIFAR-10
  recipe: vcl_table_2
  results: {vcl_table_2: "VCL helps, but less than batch normalization"}
  compares: error of the ELU network, plain, with batch normalization and with VCL
  row: ELU
  arms: [none, bn, vcl (n = 2)]
- name: VCL, table 2, CIFAR-100
  paper: the ReLU network has 32.8% error, 29.1% with batch normalization and 30.3% with VCL
- name: VCL, table 3, Tiny ImageNet
  recipe: vcl_table_3
  compares: error of the ELU network, plain, with batch normalization and with VCL
  row: ELU
  arms: [none, bn, vcl (n = 2)]
- name: VCL, tables 4 and 5, figure 3
  recipe: vcl_table_4
  section: regularizers.md#tabular-data
  compares: wins of no normalization, batch normalization and VCL with ELU on 44 data sets
  paper: 14, 16, 23
- name: Mutual information, abstract
  recipe: mutual_information
  paper: the test accuracy varies less
